//! Schedules the compaction of mixed slots, which hold scattered blocks of many chunks, and the return of
//! free space to the host.

use tidewater_proto::geometry::BLOCK_BYTES;

use super::ShardStore;
use crate::store::{
    catalog::rows::ChunkRow,
    destage::{Fragmented, Job},
    device::{Device, Reclaim},
    extent_slots::EXTENT_BLOCKS_MIN,
    placement::spared_from_mixing,
    read::reader::{self, Run},
};

const BLOCK: usize = BLOCK_BYTES as usize;
/// Maximum extent slots per shard. Tracking each takes about 400 bytes of memory.
const EXTENT_SLOTS_MAX: usize = 65_536;
/// A read defragments its range if it needed an extra disk operation per this many blocks, and at least two.
const BLOCKS_PER_FRAGMENT: usize = 64;
/// Maximum reads whose blocks wait for the destager. Each keeps up to 1 MiB of memory.
const DEFRAGMENTING_MAX: usize = 16;

impl ShardStore {
    /// Maximum number of mixed slots with `free` chunks left: this shard's part of the free space that chunks are
    /// unlikely to need soon.
    pub(super) fn mixed_max(&self, free: u64) -> usize {
        let (capacity, shards) = self.limit();
        let unneeded = free.saturating_sub(spared_from_mixing(capacity));
        (unneeded / shards).min(self.store.mixed_share()) as usize
    }

    /// Leaves a quarter of the mixed slots to small writes, because compaction does not empty extent slots.
    pub(super) fn limit_extent_slots(&mut self, free: u64) {
        self.extent_slots_max = (self.mixed_max(free) / 4 * 3).min(EXTENT_SLOTS_MAX);
    }

    /// Number of mixed slots that cannot wait for the shard's next round, with `free` chunks left. Other shards may
    /// fill the devices while this one is idle. The threshold is above [`mixed_max`](Self::mixed_max), so that a small
    /// change of the free space starts no round.
    pub(super) fn mixed_surplus(&self, free: u64) -> u64 {
        let (capacity, shards) = self.limit();
        let tolerated = free.saturating_sub(spared_from_mixing(capacity) / 2) / shards;
        if self.shards() > 1 { (self.mixed.slots as u64).saturating_sub(tolerated) } else { 0 }
    }

    /// Whether [`tidy`](Self::tidy) has work.
    pub fn is_scattered(&self) -> bool {
        self.mixed.loose > 0 || self.reserved.extents.has_waiting()
    }

    /// Returns some free space to the host in the background, and more of it if `idle`. Call this only once all
    /// shards are open: until then, a slot that a journal refers to may appear free.
    pub fn reclaim(&mut self, idle: bool) {
        let step = if idle { Reclaim::IDLE } else { Reclaim::BUSY };
        if !self.reclaiming
            && !self.failed
            && self.devices().iter().any(|device| device.can_reclaim(step))
        {
            self.reclaiming = true;
            self.destager.give(Job::Reclaim(step));
        }
    }

    /// Moves the scattered blocks that a large client read has just fetched back to their chunk's own slot. Idle
    /// compaction never reaches a busy volume, and each such block would cost every later scan a disk operation.
    pub(super) fn defragment(&mut self, job: &reader::Job, row: &ChunkRow, runs: &[Run]) {
        let device = row.place.and_then(|place| self.store.device(place.device));
        if job.blocks.len() < EXTENT_BLOCKS_MIN
            || self.defragmenting >= DEFRAGMENTING_MAX
            || self.failed
            || !device.is_some_and(Device::is_quick)
        {
            return;
        }
        let short = row.away_runs().filter(|run| run.len() < EXTENT_BLOCKS_MIN);
        let short: Vec<u16> = short.flatten().map(|&(block, _)| block.into()).collect();
        let scattered = runs.iter().filter(|run| short.binary_search(&run.first).is_ok());
        if scattered.clone().count() < (job.blocks.len() / BLOCKS_PER_FRAGMENT).max(2) {
            return;
        }
        let blocks = scattered.flat_map(|run| {
            let data = run.data.chunks(BLOCK).map(|block| run.data.slice_ref(block));
            (run.first..).map(|block| block as u8).zip(data)
        });
        let chunk = Fragmented { replica: job.replica, chunk: job.chunk, blocks: blocks.collect() };
        self.defragmenting += 1;
        self.destager.give(Job::Defragment(vec![chunk]));
    }

    /// Number of chunks updated by `tidy` so far.
    #[cfg(test)]
    pub(crate) fn tidied(&self) -> usize {
        self.tidied
    }

    /// Moves the blocks of one mixed slot back to their chunks, unless a destage round or transfer is
    /// running.
    pub fn tidy(&mut self) {
        let is_free = !self.tidying && self.round.is_none() && !self.failed;
        let is_receiving = || self.replicas.receiving().any(|(_, r)| r.transfer.is_active());
        if self.is_scattered() && is_free && !is_receiving() {
            self.tidying = true;
            self.destager.give(Job::Tidy);
        }
    }
}
