//! The parts of a session that other threads can use.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use tidewater_proto::{
    ids::{SessionId, VolumeId},
    rpc::HandoverStage,
};
use tokio::sync::watch;

use super::{
    attach::{Announcement, Session},
    reports::Reports,
    volume::LocalVolume,
};
use crate::{device::DeviceInfo, keys::Access, offload::Offload};

pub(crate) struct SessionView {
    pub(crate) id: VolumeId,
    pub(crate) attachment: SessionId,
    /// The id of the volume's cluster.
    pub(crate) cluster: String,
    /// The volume's sizes and tenure when it was attached.
    pub(crate) sizes: Arc<[u64]>,
    pub(crate) tenure: u64,
    /// The attached snapshot's id, or zero for the live volume.
    pub(crate) snapshot: u64,
    /// Opens the volume's snapshots with the same key.
    pub(crate) access: Access,
    info: DeviceInfo,
    /// Latest known volume size, which grows when the volume is resized.
    size_bytes: Arc<AtomicU64>,
    /// Set once the attachment is known to have ended.
    pub(crate) fenced: Arc<AtomicBool>,
    /// The session's part in a lock handover.
    pub(crate) stage: watch::Receiver<HandoverStage>,
    pub(crate) announcement: Announcement,
    /// Set once flushes fail for good.
    pub(crate) loss: Arc<AtomicBool>,
    /// Set when a `Lost` error did not reach its caller.
    pub(crate) unreported_loss: Arc<AtomicBool>,
    pub(crate) offload: Arc<Offload>,
    pub(crate) reports: Arc<Reports>,
}

impl SessionView {
    pub(crate) fn of(volume: &LocalVolume) -> Self {
        let session @ Session { attached, lock, router, .. } = &*volume.session;
        Self {
            id: lock.volume,
            attachment: lock.session,
            cluster: lock.target.as_ref().map(|(id, _)| id.clone()).unwrap_or_default(),
            sizes: Arc::clone(&attached.sizes),
            tenure: attached.tenure,
            snapshot: volume.snapshot().map_or(0, |snapshot| snapshot.id),
            access: attached.access.clone(),
            info: session.info(),
            size_bytes: match volume.snapshot() {
                Some(snapshot) => Arc::new(AtomicU64::new(snapshot.size_bytes)),
                None => Arc::clone(&router.map.size_bytes),
            },
            fenced: Arc::clone(&lock.fenced),
            stage: lock.stage.subscribe(),
            announcement: attached.announcement.clone(),
            loss: session.loss.clone().unwrap_or_default(),
            unreported_loss: Arc::clone(&volume.unflushed.borrow().unreported_loss),
            offload: Arc::clone(&router.offload),
            reports: Arc::clone(&router.reports),
        }
    }

    pub(crate) fn info(&self) -> DeviceInfo {
        DeviceInfo { size_bytes: self.size_bytes.load(Ordering::Relaxed), ..self.info }
    }
}
