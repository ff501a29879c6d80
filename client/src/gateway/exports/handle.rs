//! The main loop's handle to an exported volume.

use std::{
    rc::Rc,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tidewater_proto::{
    ids::{SessionId, VolumeId},
    rpc::HandoverStage,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    export::Export,
    loops::{Assignment, Loops, Remote},
};
use crate::{
    device::DeviceInfo,
    error::{BlockError, Kind},
    gateway::{config::ExportConfig, metrics::ExportCounters, state::ContentVersion},
    open::{Mode, Open},
    session::{CloseError, LocalVolume, OpenError, SessionView},
    stats::VolumeStats,
};

/// One attachment of an export's volume. The [`Export`], with the session, stays on its assigned loop.
pub(crate) struct ExportHandle {
    pub(crate) config: ExportConfig,
    pub(crate) counters: Arc<ExportCounters>,
    /// Closes the export's connections once their requests are answered, and any that select it later.
    pub(crate) disconnect: CancellationToken,
    pub(crate) remote: Remote<Rc<Export<LocalVolume>>>,
    pub(super) version: ContentVersion,
    pub(crate) stats: Arc<VolumeStats>,
    session: SessionView,
    handover: watch::Receiver<HandoverStage>,
    _assignment: Assignment,
}

impl ExportHandle {
    /// Attaches the volume of `config` on one of `loops`.
    pub(super) async fn open(
        loops: &Loops,
        endpoints: Vec<String>,
        config: &ExportConfig,
        options: Open,
    ) -> Result<Self, OpenError> {
        let (assigned, assignment) = loops.assign();
        let stats = Arc::new(VolumeStats::default());
        let own_config = config.clone();
        let own_stats = Arc::clone(&stats);
        let attached = assigned.call(move |()| async move {
            let volume =
                LocalVolume::open(&endpoints, &own_config.volume, &options, own_stats).await?;
            let session = SessionView::of(&volume);
            let handover = volume.handover();
            let export = Export::new(own_config.name(), "", volume);
            let export = if own_config.mode == Mode::Shared { export.shared() } else { export };
            let counters = Arc::clone(&export.counters);
            Ok::<_, OpenError>((session, handover, counters, Remote::here(Rc::new(export))))
        });
        let (session, handover, counters, remote) = attached.await.ok_or(OpenError::Thread)??;
        let is_exclusive = config.mode == Mode::Exclusive && !session.info().read_only;
        let version = ContentVersion {
            cluster: session.cluster.clone(),
            volume: session.id.0,
            lock_generation: if is_exclusive { session.tenure } else { 0 },
            snapshot: session.snapshot,
        };
        Ok(Self {
            config: config.clone(),
            counters,
            disconnect: CancellationToken::new(),
            remote,
            version,
            stats,
            session,
            handover,
            _assignment: assignment,
        })
    }

    pub(crate) fn name(&self) -> &str {
        self.config.name()
    }

    pub(crate) fn volume_id(&self) -> VolumeId {
        self.session.id
    }

    pub(super) fn session_id(&self) -> SessionId {
        self.session.attachment
    }

    pub(crate) fn info(&self) -> DeviceInfo {
        self.session.info()
    }

    /// The last stage that the session has received. It may lag behind the leader's, and outlasts the attachment.
    pub(crate) fn handover(&self) -> HandoverStage {
        *self.handover.borrow()
    }

    /// For the destination of a handover, the time that the announcement had left at the attach.
    pub(super) fn announced_for(&self) -> Duration {
        self.session.announcement.remaining
    }

    /// For the destination of a handover, the program that holds the volume on the source.
    pub(crate) fn source_program(&self) -> &str {
        &self.session.announcement.source_program
    }

    /// Whether both hosts of a handover are attached, or were when this attachment ended.
    pub(crate) fn is_in_handover(&self) -> bool {
        !matches!(self.handover(), HandoverStage::None | HandoverStage::Announced)
    }

    /// Whether the attachment is known to have ended: by a take-over, a handover or the gateway's own close.
    pub(super) fn is_fenced(&self) -> bool {
        self.session.fenced.load(Ordering::Relaxed)
    }

    /// Whether a flush has found that acknowledged writes were lost.
    pub(super) fn has_lost_writes(&self) -> bool {
        self.session.loss.load(Ordering::Relaxed)
    }

    /// Whether a heartbeat has confirmed the attachment since the last call.
    pub(super) fn take_confirmation(&self) -> bool {
        self.session.reports.take_confirmation()
    }

    /// Asks meta whether the attachment has ended, which an idle session would not notice.
    pub(super) async fn check_attachment(&self) {
        self.remote.call(|export| async move { export.device().check_attachment().await }).await;
    }

    /// See [`LocalVolume::close`], or [`LocalVolume::leave`] if the volume `stays_attached`.
    pub(super) async fn close(&self, stays_attached: bool) -> Result<(), CloseError> {
        let closed = self.remote.call(move |export| async move {
            if stays_attached {
                export.device().leave().await
            } else {
                export.device().close().await
            }
        });
        closed
            .await
            .unwrap_or_else(|| Err(CloseError::Flush(BlockError::in_doubt(Kind::Closed, 0, 0))))
    }

    /// Tries to detach without a flush. See [`LocalVolume::detach`].
    pub(crate) async fn detach(&self) {
        self.remote.call(|export| async move { drop(export.device().detach().await) }).await;
    }
}
