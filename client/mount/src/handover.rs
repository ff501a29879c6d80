//! A movable device's part in a lock handover, as in the live migration of a virtual machine.

use std::{convert::Infallible, future::pending, process::Stdio};

use tidewater_client::{Volume, rpc::HandoverStage};

use crate::{
    error::{Context as _, Result},
    exports::Exports,
    helper::Task,
    sys::ioctl,
    target::{Target, open},
};

/// From linux/fs.h.
const BLKFLSBUF: u32 = 0x1261;

/// Why the source's device is lost after a handover.
pub(crate) const HANDED_OVER: &str = "the volume was handed over to another host";

/// Whether another host has claimed the lock. The session flushes before it yields.
pub(crate) fn is_claimed(volume: &Volume) -> bool {
    *volume.handover_stage().borrow() == HandoverStage::Claimed
}

/// Drops the destination's page cache when the lock arrives, because the source may have written since it was filled.
pub(crate) async fn follow(exports: &Exports) -> Infallible {
    let Some(volume) = &exports.disks[0].volume else { return pending().await };
    let mut stage = volume.handover_stage();
    let is_incoming = |stage: &HandoverStage| *stage == HandoverStage::Incoming;
    let was_incoming = is_incoming(&stage.borrow());
    if was_incoming && stage.wait_for(|stage| !is_incoming(stage)).await.is_ok() {
        let task = Task::DropCache(exports.targets[0].clone());
        if let Err(error) = task.run(exports.helper, Stdio::null()).await {
            tracing::warn!(%error, "cannot drop the device's cache after a handover");
        }
    }
    pending().await
}

/// The work of [`Task::DropCache`]. Dirty pages are written first, and pages that a process has mapped stay.
pub(crate) fn drop_cache(target: &Target) -> Result<()> {
    let Some(device) = target.source.device() else { return Ok(()) };
    ioctl(&open(&device)?, BLKFLSBUF, 0).map(drop).context("drop the cache")
}
