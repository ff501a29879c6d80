//! The metadata calls of a session that reads a clone's ancestor under the clone's own attachment.

use std::{rc::Rc, time::Duration};

use futures::future::ready;
use tidewater_proto::{
    meta_client::{MetaClient, News, RESPONSE_BYTES_MAX},
    rpc::{self, attachments_client::AttachmentsClient},
};

use super::environment::{ATTACH, Answer, CHECK, Control};

/// Stands in for the metadata cluster: attaching only describes the ancestor, and there is nothing to detach.
pub(super) struct Ancestor {
    pub(super) meta: Rc<MetaClient>,
    pub(super) request: rpc::AncestorRequest,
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

    /// An image rarely changes, and thousands of clones may watch it. Each restart costs the leader three calls.
    fn watch_quiet_max(&self) -> Duration {
        Duration::from_mins(1)
    }

    forward! {
        list_segments(ListSegmentsRequest) -> rpc::ListSegmentsReply;
        find_segment(SegmentRequest) -> rpc::FindSegmentReply;
        ensure_segment(SegmentRequest) -> rpc::Segment;
        watch(WatchRequest) -> News;
    }
}
