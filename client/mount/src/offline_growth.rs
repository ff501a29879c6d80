//! Grows an ext4 before it is mounted, for a process that may not grow a mounted one.
//!
//! resize2fs has no journal, so a snapshot protects the attempt. The snapshot alone does not prove an interruption,
//! because its deletion may have failed, or an operator may have repaired and used the file system since. The proof is
//! in the superblock: resize2fs marks the file system as having errors before its first change, and removes that mark
//! with its last write. A rollback restores the superblock last too, so it can itself be interrupted.

use std::ops::Range;

use bytes::Bytes;
use tidewater_client::{
    BlockDevice as _, BlockDeviceExt as _, BlockError, Cluster, SnapshotError, Volume, rpc,
};
use tidewater_proto::geometry::{BLOCK_BYTES, CHUNK_BYTES};

use crate::{
    disk::Disk,
    error::{Error, Result},
    exports::Exports,
    file_system::{FileSystem, Superblock},
    grow::can_grow_mounted_ext4,
    helper::Task,
    nbd,
    options::Options,
    target::{Target, Usage, run as run_tool, tool},
};

const SNAPSHOT_PREFIX: &str = "tidewater-before-growth-";
const BLOCK: usize = BLOCK_BYTES as usize;
/// Fields of the ext4 superblock, as ranges of the volume's first block.
const MOUNT_TIME: Range<usize> = 1068..1072;
const MOUNTS_SINCE_CHECK: Range<usize> = 1076..1078;
const UUID: Range<usize> = 1128..1144;
/// The exit code of e2fsck for errors that it may not repair unasked. Lower codes mean that no errors are left.
const UNCORRECTED: i32 = 4;

/// The growth of one attached volume.
pub(crate) struct OfflineGrowth<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) name: &'a str,
    pub(crate) volume: &'a Volume,
}

impl OfflineGrowth<'_> {
    /// Rolls back an interrupted growth, and deletes the snapshots that earlier attempts have left.
    pub(crate) async fn recover(&self) -> Result<()> {
        if self.volume.info().read_only {
            return Ok(());
        }
        let head = first_block(self.volume).await?;
        if Superblock::parse(&head).is_none_or(|found| found.kind != FileSystem::Ext4) {
            return Ok(());
        }
        let may_be_unfinished = is_marked_unfinished(&head);
        let snapshots = match self.snapshots().await {
            Err(error) if may_be_unfinished => return Err(Error::GrowthNotUndone(error)),
            listed => listed.unwrap_or_default(),
        };
        let newest = snapshots.iter().rfind(|own| own.state() == rpc::SnapshotState::Ready);
        if let Some(snapshot) = newest.filter(|_| may_be_unfinished) {
            let is_unused_since = |before: &[u8]| {
                [MOUNT_TIME, UUID].into_iter().all(|at| before[at.clone()] == head[at])
            };
            self.roll_back(snapshot, is_unused_since).await.map_err(Error::GrowthNotUndone)?;
        }
        // A clone or a restored backup of an interrupted growth lacks the snapshot.
        if may_be_unfinished && is_marked_unfinished(&first_block(self.volume).await?) {
            return Err(Error::NeedsRepair);
        }
        for snapshot in snapshots {
            self.delete(snapshot).await;
        }
        Ok(())
    }

    /// Grows the file system if it needs to grow and this process cannot grow it while it is mounted. Fails only if the file
    /// system is unfit for mounting. After any other failure, the file system keeps its size, which the mount reports.
    pub(crate) async fn attempt(&self, usage: &Usage, options: &Options) -> Result<()> {
        if !usage.can_grow || usage.kind != Some(FileSystem::Ext4) || can_grow_mounted_ext4() {
            return Ok(());
        }
        match self.take_snapshot().await {
            Ok(snapshot) => {
                if let Err(error) = self.resize(usage, options).await {
                    tracing::warn!("cannot grow the file system: {}", error.with_causes());
                    self.roll_back(&snapshot, |_| true).await.map_err(Error::GrowthNotUndone)?;
                }
                self.delete(snapshot).await;
            }
            Err(error) => tracing::warn!(%error, "cannot take a snapshot to grow the file system"),
        }
        match Superblock::parse(&first_block(self.volume).await?) {
            Some(found) if !found.has_errors => Ok(()),
            _ => Err(Error::NeedsRepair),
        }
    }

    /// Runs the tools on a block device of their own, so that none of their writes can follow a rollback.
    async fn resize(&self, usage: &Usage, options: &Options) -> Result<()> {
        let disk = Disk::new(Some(self.volume.clone()));
        let mut exports = Exports::serve(vec![(disk, usage.clone())], options).await?;
        let task = Task::GrowOffline(exports.targets[0].clone());
        let resized = task.run(options.helper, exports.take_root()).await;
        exports.unused().await;
        // Stop the guards, which could otherwise disconnect a later NBD device that gets the same index.
        exports.devices.iter_mut().for_each(nbd::Device::dismiss_guard);
        resized?;
        Ok(self.volume.flush().await?)
    }

    async fn take_snapshot(&self) -> Result<rpc::Snapshot, SnapshotError> {
        let request = rpc::CreateSnapshotRequest {
            volumes: vec![self.name.to_owned()],
            name: format!("{SNAPSHOT_PREFIX}{:016x}", rand::random::<u64>()),
            request: 0,
        };
        let created = self.cluster.create_snapshot(request).await?.snapshots;
        // Another volume may have taken the name.
        created.into_iter().find(|own| self.is_own(own)).ok_or(SnapshotError::Cancelled)
    }

    fn is_own(&self, snapshot: &rpc::Snapshot) -> bool {
        snapshot.volume_id == self.volume.id() && snapshot.name.starts_with(SNAPSHOT_PREFIX)
    }

    /// The snapshots of earlier attempts, oldest first.
    async fn snapshots(&self) -> Result<Vec<rpc::Snapshot>, SnapshotError> {
        let request = rpc::ListSnapshotsRequest { volume: self.name.to_owned() };
        let mut snapshots = self.cluster.list_snapshots(request).await?.snapshots;
        snapshots.retain(|own| self.is_own(own));
        Ok(snapshots)
    }

    /// Only logs a failure. A program may not delete a snapshot that another program created, but must still be able to mount.
    async fn delete(&self, snapshot: rpc::Snapshot) {
        if let Err(error) = self.cluster.delete_snapshot((&snapshot).into()).await {
            let rpc::Snapshot { volume, name, .. } = snapshot;
            tracing::warn!(%error, "cannot delete the obsolete snapshot {volume}@{name}");
        }
    }

    /// Restores `snapshot` if `applies` accepts its first block. The cluster's own rollback needs a detached volume.
    async fn roll_back(
        &self,
        snapshot: &rpc::Snapshot,
        applies: impl Fn(&[u8]) -> bool,
    ) -> Result<(), SnapshotError> {
        let before = self.cluster.open_snapshot_of(self.volume, snapshot).await?;
        let restore = async {
            let head = first_block(&before).await?;
            if !applies(&head) {
                return Ok(());
            }
            for changed in self.cluster.snapshot_diff(self.name, &snapshot.name, None).await? {
                // The volume may have grown since, but the file system has not reached that space.
                let end = changed.end.min(snapshot.size_bytes);
                for start in (changed.start..end).step_by(CHUNK_BYTES as usize) {
                    let range = start.max(BLOCK_BYTES)..end.min(start + CHUNK_BYTES);
                    restore_blocks(&before, self.volume, range).await?;
                }
            }
            self.volume.flush().await?;
            restore_blocks(&before, self.volume, 0..BLOCK_BYTES).await?;
            Ok(self.volume.flush().await?)
        };
        let restored = restore.await;
        drop(before.close().await);
        restored
    }
}

/// Whether an ext4 has been marked as having errors since its last check, without having been mounted.
fn is_marked_unfinished(head: &[u8]) -> bool {
    Superblock::parse(head).is_some_and(|found| found.has_errors)
        && head[MOUNTS_SINCE_CHECK] == [0, 0]
}

async fn first_block(volume: &Volume) -> Result<Bytes, BlockError> {
    volume.read_at(0, BLOCK as u32).await
}

/// Writes only the blocks that differ. The snapshot shares the others, so writing them would need space.
async fn restore_blocks(from: &Volume, to: &Volume, range: Range<u64>) -> Result<(), BlockError> {
    let len = (range.end - range.start) as u32;
    let wanted = from.read_at(range.start, len).await?;
    let found = to.read_at(range.start, len).await?;
    let blocks = wanted.chunks(BLOCK).zip(found.chunks(BLOCK)).zip(range.step_by(BLOCK));
    let changed = blocks.filter(|((wanted, found), _)| wanted != found);
    let writes = changed.map(|((wanted, _), offset)| to.write_at(offset, wanted.to_vec()));
    futures::future::try_join_all(writes).await.map(drop)
}

/// The work of [`Task::GrowOffline`]. A file system that needs a repair keeps its size, and e2fsck marks it.
pub(crate) fn run(target: &Target) -> Result<()> {
    let (_held, device) = target.attach(false)?;
    let checked = tool("e2fsck")
        .args(["-f", "-p"])
        .arg(&device)
        .output()
        .map_err(Error::running("e2fsck"))?;
    match checked.status.code() {
        Some(..UNCORRECTED) => run_tool(tool("resize2fs").arg(&device)),
        Some(UNCORRECTED) => Ok(()),
        _ => Err(Error::Helper(format!("e2fsck ended with {}", checked.status))),
    }
}
