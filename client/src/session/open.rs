//! Opens a volume over the real network, with its resume file and the ancestors of a clone.

use std::{rc::Rc, sync::Arc, time::Duration};

use futures::future::{FutureExt as _, ready};
use tidewater_proto::{
    meta_client::{MetaCode, MetaError, News, RESPONSE_BYTES_MAX},
    rpc::{self, attachments_client::AttachmentsClient},
};

use super::{
    attach::OpenError,
    environment::{ATTACH, Answer, CHECK, Control, Environment},
    inherit::Parent,
    ownership::Exit,
    resume::ResumeFile,
    shared_meta::SharedMeta,
    volume::LocalVolume,
};
use crate::{
    device::LocalBlockDevice as _,
    event_loop::SHARED_MAX,
    keys::Access,
    offload::Offload,
    open::{Mode, Open},
    stats::VolumeStats,
};

impl LocalVolume {
    /// Attaches a volume over the real network. Must run in a `LocalSet` on a `current_thread` runtime.
    pub(crate) async fn open(
        endpoints: &[String],
        volume: &str,
        options: &Open,
        stats: Arc<VolumeStats>,
    ) -> Result<Self, OpenError> {
        let failed = |source| OpenError::Meta { volume: volume.to_owned(), source };
        let meta = super::shared_meta::client(endpoints).map_err(failed)?;
        let offload = Offload::new(options.io.threads);
        let offload =
            Arc::new(if options.io.shares_thread { offload.at_most(SHARED_MAX) } else { offload });
        let environment =
            Environment::real(Rc::<SharedMeta>::clone(&meta), Some(endpoints.to_vec()), offload);
        let unusable = |error: std::io::Error| {
            let message = format!("cannot use the state file: {error}");
            failed(MetaError::new(MetaCode::Internal, message))
        };
        let file =
            options.resume_file.clone().map(ResumeFile::open).transpose().map_err(unusable)?;
        let intent = file.as_ref().map_or_else(|| options.intent.clone(), ResumeFile::intent);
        let mut options = options.clone().intending(intent);
        options.holder.process = Some(super::process::own());
        let former = Box::pin(super::former_name::find(&meta, volume, &options));
        let former = options.given_up.run_until_cancelled(former).await;
        if let Some(holder) = former.unwrap_or(Ok(None)).map_err(failed)? {
            options.holder = holder;
        }
        let access = Box::pin(options.access.clone().resolve(&meta, ATTACH, volume));
        // If the caller cancels, continue anyway: the attach below reports the cancellation.
        let access = options.given_up.run_until_cancelled(access).await;
        options.access = access.unwrap_or(Ok(Access::Plain)).map_err(failed)?;
        let mut opened = Self::open_in(environment, volume, &options, stats).await?;
        opened.open_ancestors(&meta, volume, &options).await?;
        if let Some(file) = file {
            // No successor could resume an attachment whose key is not in the file.
            if !file.resumes()
                && let Err(error) = file.attached()
            {
                drop(opened.detach().await);
                return Err(unusable(error));
            }
            // The first flush must cover the writes that were acknowledged to the previous process.
            for (segment, at) in file.unflushed() {
                opened.unflushed.borrow_mut().acknowledged(segment, at);
            }
            opened.resume_file = Some(Rc::new(file.into()));
        }
        // Any exclusive holder can become a source, including one that starts as a destination.
        if options.mode == Mode::Exclusive {
            opened.follow_handovers(options.io);
        }
        Ok(opened)
    }

    /// Ends the session if its volume is a clone whose ancestors cannot be opened.
    async fn open_ancestors(
        &mut self,
        meta: &Rc<SharedMeta>,
        name: &str,
        options: &Open,
    ) -> Result<(), OpenError> {
        let Some(link) = &self.session.attached.parent else { return Ok(()) };
        match Box::pin(self.open_parent(meta, name, options, link)).await {
            Ok(parent) => {
                let is_alone = self.snapshot().is_some() || options.mode == Mode::Exclusive;
                let layer = parent.layer.clone();
                let submit = Box::new(move |io| parent.submit(io).boxed_local());
                self.layer.parent = Some(Rc::new(Parent::new(layer, submit, is_alone)));
            }
            // The clone was flattened after it was attached.
            Err(OpenError::Meta { source, .. })
                if source.code == MetaCode::NotFound && self.session.is_standalone().await => {}
            Err(error) => {
                let exit = if options.intent.resumes() { Exit::Leave } else { Exit::Unflushed };
                drop(self.end(exit).await);
                return Err(error);
            }
        }
        Ok(())
    }

    async fn open_parent(
        &self,
        meta: &Rc<SharedMeta>,
        clone: &str,
        options: &Open,
        link: &rpc::Snapshot,
    ) -> Result<Self, OpenError> {
        let name = &link.volume;
        let options = options.for_parent(self.session.lock.volume, &link.name);
        let offload = Arc::clone(self.offload());
        let request = rpc::AncestorRequest { session: self.session_id().0, volume: link.volume_id };
        let control = Rc::new(Ancestor { meta: Rc::clone(meta), request });
        let reports = Arc::clone(&self.router().reports);
        let environment = Environment { reports, ..Environment::real(control, None, offload) };
        let mut parent = Self::open_in(environment, name, &options, Arc::default()).await?;
        if parent.snapshot().is_none_or(|own| (own.volume_id, own.id) != (link.volume_id, link.id))
        {
            // Reading another snapshot than the clone's parent would return the wrong data.
            drop(parent.detach().await);
            let volume = clone.to_owned();
            let what = "the clone's parent";
            return Err(OpenError::Malformed { volume, what });
        }
        parent.open_ancestors(meta, name, &options).await?;
        Ok(parent)
    }
}

/// The meta calls of an ancestor under its clone's attachment. Attaching only describes it, and detaching does nothing.
struct Ancestor {
    meta: Rc<SharedMeta>,
    request: rpc::AncestorRequest,
}

macro_rules! forward {
    ($($name:ident($request:ident) -> $reply:ty;)*) => {
        $(fn $name(&self, request: rpc::$request) -> Answer<'_, $reply> {
            Control::$name(&*self.meta, request)
        })*
    };
}

impl Control for Ancestor {
    fn status(&self) -> Answer<'_, rpc::StatusReply> {
        Control::status(&*self.meta)
    }

    fn attach(&self, _: rpc::AttachRequest) -> Answer<'_, rpc::AttachReply> {
        let request = self.request;
        Box::pin(self.meta.call_service(ATTACH, move |channel| async move {
            let mut client =
                AttachmentsClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
            client.open_ancestor(request).await
        }))
    }

    fn detach(&self, _: rpc::DetachRequest) -> Answer<'_, rpc::Empty> {
        Box::pin(ready(Ok(rpc::Empty {})))
    }

    fn attachment(&self, _: rpc::AttachmentRequest) -> Answer<'_, rpc::Attachment> {
        let request = self.request;
        Box::pin(self.meta.call_service(CHECK, move |channel| async move {
            AttachmentsClient::new(channel).get_ancestor(request).await
        }))
    }

    /// Long, because a parent image rarely changes and thousands of clones may watch it. Each restart of a watch costs
    /// the leader three calls.
    fn watch_quiet_max(&self) -> Duration {
        Duration::from_mins(1)
    }

    fn node(&self) -> Option<String> {
        self.meta.node()
    }

    forward! {
        list_segments(ListSegmentsRequest) -> rpc::ListSegmentsReply;
        find_segment(SegmentRequest) -> rpc::FindSegmentReply;
        ensure_segment(SegmentRequest) -> rpc::Segment;
        watch(WatchRequest) -> News;
    }
}
