//! Schedules the compaction of mixed slots, which hold scattered blocks of many chunks, and the return of
//! free space to the host.

use super::ShardStore;
use crate::store::{destage::Job, device::Reclaim, placement::spared_from_mixing};

impl ShardStore {
    /// Maximum number of mixed slots: the free space that chunks are unlikely to need soon.
    pub(super) fn mixed_max(&self) -> usize {
        let spared = spared_from_mixing(self.share_chunks());
        self.free_chunks().saturating_sub(spared).min(self.store.mixed_share()) as usize
    }

    /// Whether any mixed slots are in use.
    pub fn is_strewn(&self) -> bool {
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
        if self.is_strewn() && is_free && self.replicas.values().all(|r| !r.transfer.is_active()) {
            self.tidying = true;
            self.destager.give(Job::Tidy);
        }
    }
}
