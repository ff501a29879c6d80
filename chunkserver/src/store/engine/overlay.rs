//! The applied changes that a shard holds in memory until a destage round has written them to slots.

use std::{collections::BTreeMap, sync::Arc};

use tidewater_proto::ids::ReplicaId;

use super::{Replicas, disk_time::DiskTime};
use crate::store::{
    destage::End,
    overlay::{ChunkOverlay, Generation},
};

/// Writes to each slow device per destage round. Rounds are shared by all devices, so they must stay short.
const SLOW_WRITES_MAX: u32 = 256;

/// The two generations of changes. Reads see `active` over `frozen` over the slots.
#[derive(Debug, Default)]
pub(super) struct Overlay {
    /// Receives applied entries.
    pub(super) active: Generation,
    /// The changes that the running destage round writes.
    pub(super) frozen: Option<Arc<Generation>>,
    /// Bytes that the last destage round left behind, because their chunks await images.
    pub(super) incomplete_bytes: u64,
    /// Writes to each slow device applied since the last destage round began.
    slow_writes: BTreeMap<u16, u32>,
    pub(super) disk_time: DiskTime,
}

impl Overlay {
    /// The overlay generations, oldest first.
    pub(super) fn layers(&self) -> impl Iterator<Item = &Generation> {
        self.frozen.as_deref().into_iter().chain([&self.active])
    }

    /// Returns a chunk's overlays, newest first.
    pub(super) fn of_chunk(&self, replica: ReplicaId, chunk: u32) -> [Option<&ChunkOverlay>; 2] {
        let frozen = self.frozen.as_ref().and_then(|frozen| frozen.chunk(replica, chunk));
        [self.active.chunk(replica, chunk), frozen]
    }

    /// Returns the overlays through which a read sees a chunk, newest first, and the stored chunk below them. That is
    /// the source, if the chunk is a copy that has not been destaged.
    pub(super) fn resolve(
        &self,
        replica: ReplicaId,
        chunk: u32,
    ) -> ([Option<&ChunkOverlay>; 2], u32) {
        let active = self.active.chunk(replica, chunk);
        let chunk = active.and_then(|over| over.source).unwrap_or(chunk);
        let frozen = self.frozen.as_ref().and_then(|frozen| frozen.chunk(replica, chunk));
        let chunk = frozen.and_then(|over| over.source).unwrap_or(chunk);
        ([active, frozen], chunk)
    }

    /// Freezes the active generation, except for the incomplete chunks of transfers. Returns the frozen generation and
    /// the transfers that end with it.
    pub(super) fn freeze(&mut self, replicas: &mut Replicas) -> (Arc<Generation>, Vec<End>) {
        let mut frozen = std::mem::take(&mut self.active);
        self.slow_writes.clear();
        self.disk_time.freeze();
        let mut ends = Vec::new();
        let receiving = replicas.receiving().filter(|(_, r)| r.transfer.is_active());
        for id in receiving.map(|(id, _)| id).collect::<Vec<_>>() {
            let Some(replica) = replicas.get_mut(&id) else { continue };
            if let Some(end) = replica.transfer.take_end(replica.applied) {
                ends.push(end);
            } else {
                frozen.split(id, &mut self.active, |chunk| !replica.transfer.is_complete(chunk));
            }
        }
        self.incomplete_bytes = self.active.bytes();
        (Arc::clone(self.frozen.insert(Arc::new(frozen))), ends)
    }

    pub(super) fn count_slow_write(&mut self, device: u16) {
        *self.slow_writes.entry(device).or_default() += 1;
    }

    /// Whether the next destage round has reached `SLOW_WRITES_MAX` on any device.
    pub(super) fn is_backlogged(&self) -> bool {
        self.slow_writes.values().any(|&writes| writes >= SLOW_WRITES_MAX)
    }

    pub(super) fn is_nearly_backlogged(&self) -> bool {
        self.slow_writes.values().any(|&writes| writes >= SLOW_WRITES_MAX / 4 * 3)
    }
}
