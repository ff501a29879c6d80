//! Scrub iteration and requests to repair corrupt blocks.

use std::{ops::Bound, time::Duration};

use tidewater_proto::{
    entry::Payload,
    geometry::{CHUNK_BLOCKS, Extent},
    ids::{ReplicaId, Sequence},
};

use super::ShardStore;
use crate::store::{
    catalog::rows::{ScrubRow, scrub_key},
    destage::{BlockRepair, Job},
};

impl ShardStore {
    /// Returns the next chunk to scrub, ordered by replica and chunk number, or `None` at the end.
    pub fn chunk_after(&self, last: Option<(ReplicaId, u32)>) -> Option<(ReplicaId, u32)> {
        let start = last.map_or(Bound::Unbounded, |(replica, _)| Bound::Included(replica));
        self.replicas.storing(start).find_map(|(replica, state)| {
            let after = last.filter(|(of, _)| *of == replica);
            let from = after.map_or(0, |(_, chunk)| chunk.saturating_add(1));
            let mut chunks = state.chunks.starting_at(from);
            chunks.find(|(_, mapped)| mapped.data).map(|(chunk, _)| (replica, chunk))
        })
    }

    /// The number of chunks that [`chunk_after`](Self::chunk_after) has yet to return.
    pub(crate) fn chunks_after(&self, last: Option<(ReplicaId, u32)>) -> u64 {
        let start = last.map_or(Bound::Unbounded, |(replica, _)| Bound::Included(replica));
        let counts = self.replicas.range((start, Bound::Unbounded)).map(|(&replica, state)| {
            let Some((_, chunk)) = last.filter(|(of, _)| *of == replica) else {
                return state.chunks.stored;
            };
            let rest = state.chunks.starting_at(chunk.saturating_add(1));
            rest.filter(|(_, mapped)| mapped.data).count() as u64
        });
        counts.sum()
    }

    pub(crate) fn scrub_interval(&self) -> Duration {
        self.store.config.scrub_interval
    }

    /// Saves or deletes the position of a shard's scrub, in the background.
    pub(crate) fn save_scrub(&mut self, shard: usize, row: Option<ScrubRow>) {
        self.destager.give(Job::Write(vec![(scrub_key(shard), row.map(ScrubRow::encode))]));
    }

    /// Reads the position of a shard's scrub. It is advisory, so an unreadable row counts as absent.
    pub(crate) fn load_scrub(&self, shard: usize) -> Option<ScrubRow> {
        ScrubRow::decode(&self.store.catalog.get(&scrub_key(shard)).ok()??)
    }

    /// Whether every entry of the replica up to `sequence` has left the overlay for the device.
    pub fn is_destaged(&self, replica: ReplicaId, sequence: Sequence) -> bool {
        self.replicas.get(&replica).is_some_and(|state| state.released >= sequence)
    }

    /// Drops the cached blocks of `extent`, so that the next read goes to the device.
    pub fn evict(&mut self, replica: ReplicaId, extent: Extent) {
        for block in extent.blocks() {
            self.blocks.remove((replica, block));
        }
    }

    /// Sequence of the last applied entry that changed a chunk.
    pub fn last_change(&self, replica: ReplicaId, chunk: u32) -> Option<Sequence> {
        let mapped = self.replicas.get(&replica)?.chunks.get(chunk).map(|mapped| mapped.changed);
        self.layers()
            .filter_map(|layer| layer.chunk(replica, chunk))
            .map(|over| over.changed)
            .chain(mapped)
            .max()
    }

    /// Whether the replica exists and has neither a row nor an applied change for the chunk.
    pub fn is_hole(&self, replica: ReplicaId, chunk: u32) -> bool {
        self.replicas.contains_key(&replica) && self.last_change(replica, chunk).is_none()
    }

    /// Repairs corrupt blocks from a peer's `image` and reports `Completion::Mended`. `extent` must consist of full
    /// blocks within one chunk, and the image must match its own checksums.
    ///
    /// A block of the image is used if it matches the stored checksum, or if `of`, the image's last change,
    /// equals the local chunk's. That change may still be in the overlay, which takes precedence for reads.
    pub fn repair_blocks(
        &mut self,
        replica: ReplicaId,
        extent: Extent,
        image: Payload,
        of: Option<Sequence>,
        tag: u64,
    ) {
        let block = extent.blocks().start;
        let (chunk, first) = (block / CHUNK_BLOCKS as u32, (block % CHUNK_BLOCKS as u32) as u16);
        let same = of.is_some() && of == self.last_change(replica, chunk);
        if same {
            // In-flight reads could otherwise patch older overlay sectors over the newer, repaired block.
            self.retry_reads(replica, chunk);
        }
        let repair = BlockRepair { replica, chunk, first, image, same };
        self.destager.give(Job::Repair { repair, tag });
        self.destager.turn(&self.inbox);
    }
}
