//! Schedules the compaction of mixed slots, which hold scattered blocks of many chunks, and the return of
//! free space to the host.

use super::ShardStore;
use crate::store::{destage::Job, device::Reclaim, placement::spared_from_mixing};

impl ShardStore {
    /// Maximum number of mixed slots: this shard's part of the free space that chunks are unlikely to need soon.
    pub(super) fn mixed_max(&self) -> usize {
        let (capacity, shards) = self.limit();
        let unneeded = self.free_chunks().saturating_sub(spared_from_mixing(capacity));
        (unneeded / shards).min(self.store.mixed_share()) as usize
    }

    /// Number of mixed slots that cannot wait for the shard's next round, with `free` chunks left. Other shards may
    /// fill the devices while this one is idle. The threshold is above [`mixed_max`](Self::mixed_max), so that a small
    /// change of the free space starts no round.
    pub(super) fn mixed_surplus(&self, free: u64) -> u64 {
        let (capacity, shards) = self.limit();
        let tolerated = free.saturating_sub(spared_from_mixing(capacity) / 2) / shards;
        if self.shards() > 1 { (self.mixed as u64).saturating_sub(tolerated) } else { 0 }
    }

    /// Whether any mixed slots are in use.
    pub fn is_scattered(&self) -> bool {
        self.mixed > 0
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
