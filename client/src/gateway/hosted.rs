//! An attached volume whose session runs on one of the gateway's event loops.
//!
//! Each export exists twice. The export of a [`Hosted`] volume is on the first loop, where it is offered in
//! handshakes and later withdrawn. The export at its [`Home`] owns the session and the range lock, and runs the
//! requests of all its connections.

use std::{
    rc::Rc,
    sync::{Arc, atomic::Ordering},
};

use tidewater_proto::{ids::VolumeId, meta_client::MetaError};

use super::{
    ExportConfig,
    export::Export,
    loops::{Assignment, Loops, Remote},
    roster::Contents,
};
use crate::{
    device::{DeviceInfo, Io, IoDone, LocalBlockDevice},
    error::{BlockError, Kind},
    open::{Mode, Open},
    session::{CloseError, LocalVolume, OpenError, SessionView},
    stats::VolumeStats,
};

/// The export that runs requests, on its own loop.
pub(super) type Home = Remote<Rc<Export<LocalVolume>>>;

/// The first loop's view of a volume.
pub(super) struct Hosted {
    home: Home,
    session: SessionView,
    contents: Contents,
    stats: Arc<VolumeStats>,
    _assignment: Assignment,
}

/// Attaches the volume of `config` on one of `loops`, and returns the export to offer.
pub(super) async fn open(
    loops: &Loops,
    endpoints: Vec<String>,
    config: &ExportConfig,
    options: Open,
) -> Result<Export<Hosted>, OpenError> {
    let ((remote, assignment), stats) = (loops.assign(), Arc::new(VolumeStats::default()));
    let (own_config, own_stats) = (config.clone(), Arc::clone(&stats));
    let attached = remote.call(move |()| async move {
        let volume = LocalVolume::open(&endpoints, &own_config.volume, &options, own_stats).await?;
        let (session, handover) = (SessionView::of(&volume), volume.handover());
        let export = export_of(&own_config, session.id, volume);
        Ok::<_, OpenError>((session, export.link(handover), Remote::here(Rc::new(export))))
    });
    let (session, link, home) = attached.await.ok_or(OpenError::Thread)??;
    let is_exclusive = config.mode == Mode::Exclusive && !session.info().read_only;
    let tenure = if is_exclusive { session.tenure } else { 0 };
    let (cluster, snapshot) = (session.cluster.clone(), session.snapshot);
    let contents = Contents { cluster, volume: session.id.0, tenure, snapshot };
    let hosted = Hosted { home: home.clone(), session, contents, stats, _assignment: assignment };
    Ok(export_of(config, hosted.id(), hosted).served_at(home, link))
}

fn export_of<D: LocalBlockDevice>(config: &ExportConfig, id: VolumeId, device: D) -> Export<D> {
    let description = format!("Tidewater volume {}", config.volume);
    let export = Export::new(config.name(), description, device).of_volume(id);
    let export = export.used_by(&*config.volume, &*config.program);
    if config.mode == Mode::Shared { export.shared() } else { export }
}

impl Hosted {
    pub(super) fn id(&self) -> VolumeId {
        self.session.id
    }

    pub(super) fn stats(&self) -> &Arc<VolumeStats> {
        &self.stats
    }

    /// Whether the attachment is known to have ended.
    pub(super) fn is_fenced(&self) -> bool {
        self.session.fenced.load(Ordering::Relaxed)
    }

    /// Whether a flush has found that acknowledged writes were lost.
    pub(super) fn has_lost_writes(&self) -> bool {
        self.session.loss.load(Ordering::Relaxed)
    }

    pub(super) fn contents(&self) -> &Contents {
        &self.contents
    }

    /// Whether a heartbeat has confirmed the attachment since the last call.
    pub(super) fn take_confirmation(&self) -> bool {
        self.session.reports.take_confirmation()
    }

    /// See [`LocalVolume::check_attachment`].
    pub(super) async fn check_attachment(&self) {
        self.home.call(|export| async move { export.device().check_attachment().await }).await;
    }

    /// See [`LocalVolume::close`], or [`LocalVolume::leave`] if it `keeps` the attachment.
    pub(super) async fn close(&self, keeps: bool) -> Result<(), CloseError> {
        let closed = self.home.call(move |export| async move {
            if keeps { export.device().leave().await } else { export.device().close().await }
        });
        closed
            .await
            .unwrap_or_else(|| Err(CloseError::Flush(BlockError::in_doubt(Kind::Closed, 0, 0))))
    }

    /// See [`LocalVolume::detach`]. Returns `None` if the volume's loop has stopped.
    pub(super) async fn detach(&self) -> Option<Result<(), MetaError>> {
        self.home.call(|export| async move { export.device().detach().await }).await
    }
}

impl LocalBlockDevice for Hosted {
    fn info(&self) -> DeviceInfo {
        self.session.info()
    }

    /// Costs two thread hops, which is why connections move to the [`Home`] instead.
    fn submit(&self, io: Io) -> impl Future<Output = Result<IoDone, BlockError>> + 'static {
        let (home, (offset, len)) = (self.home.clone(), io.range().unwrap_or_default());
        async move {
            let done = home.call(|export| async move { export.device().submit(io).await }).await;
            done.unwrap_or_else(|| Err(BlockError::in_doubt(Kind::Closed, offset, len)))
        }
    }
}
