//! Space accounting for a shard: its claim on the [pool](crate::store::pool), and what is left for it.

use std::collections::BTreeSet;

use tidewater_proto::{
    entry::Change,
    feature_level::{RELEASE_0_2, SEGMENT_PLANNING},
    ids::ReplicaId,
};

use super::{Recovered, ShardStore, reservations::Target};
use crate::store::{
    Execution,
    destage::Job,
    overlay::Generation,
    pool::{Account, Claim},
};

/// How a shard draws on the pool.
#[derive(Debug)]
pub(super) struct Drawing {
    account: Account,
    /// Whether the shard must stay within an equal share of the devices.
    is_capped: bool,
    /// Whether all peers understand the announcement of a metadata reserve.
    has_reserve: bool,
    /// Slots charged for direct overwrites since the claim was last published.
    overwrites: u64,
    /// The destager waits for other shards or the file system to provide slots.
    pub(super) is_starved: bool,
}

impl Drawing {
    pub(super) fn new(account: Account) -> Self {
        Self { account, is_capped: false, has_reserve: false, overwrites: 0, is_starved: false }
    }

    /// Below level 2 the server may return to a release whose shards each count on an equal share. If another shard had
    /// taken that space, they would accept writes that they cannot destage.
    pub(super) fn set_feature_level(&mut self, level: u32) {
        self.is_capped = level < SEGMENT_PLANNING;
        self.has_reserve = level >= RELEASE_0_2;
    }

    /// Charges the second slot that a chunk holds until its overwrite is destaged.
    pub(super) fn charge_overwrite(&mut self) {
        self.overwrites += 1;
        self.account.charge();
    }

    /// Refunds the overwrites that must have ended, because the shard has only `reserved` slots.
    pub(super) fn limit_overwrites(&mut self, reserved: u64) {
        if self.overwrites > reserved {
            self.account.refund(self.overwrites - reserved);
            self.overwrites = reserved;
        }
    }
}

/// The space on which a shard draws, in chunks.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Budget {
    pub(crate) capacity: u64,
    /// Number of shards that draw on `capacity`.
    pub(crate) shards: u64,
    /// Number of replicas on those shards.
    pub(crate) replicas: u64,
    /// What this shard leaves free. With several `shards`, the others' claims must still be subtracted.
    pub(crate) free: u64,
    /// This shard's new chunks that have no slot yet, and which the devices therefore do not report as used.
    pub(crate) unstored: u64,
    /// Whether a destage round must empty mixed slots for the other shards.
    pub(crate) has_surplus: bool,
    /// Whether file system metadata may take new chunks after other writes are refused.
    pub(crate) has_reserve: bool,
    /// Configured capacity that is unused, and is not in `free` because the file systems cannot provide it.
    pub(crate) unavailable: u64,
}

impl ShardStore {
    /// The device capacity divided by the number of shards, in chunks.
    pub fn share_chunks(&self) -> u64 {
        self.store.share_chunks()
    }

    pub(crate) fn account(&self) -> Account {
        self.drawing.account.clone()
    }

    /// The capacity on which this shard draws, in chunks, and the number of shards that do so.
    pub(super) fn limit(&self) -> (u64, u64) {
        if self.drawing.is_capped {
            (self.share_chunks(), 1)
        } else {
            (self.store.capacity_chunks(), self.shards() as u64)
        }
    }

    /// Number of chunks that can still be stored: the capacity, less all shards' reserved slots and chunks with data
    /// on disk or in memory. Slots held temporarily by a destage round are not counted, because the round
    /// releases them before it would run out of space.
    pub fn free_chunks(&self) -> u64 {
        self.free_beside(self.used_slots().0)
    }

    fn free_beside(&self, used: u64) -> u64 {
        let unclaimed =
            self.store.capacity_chunks().saturating_sub(self.drawing.account.others().slots);
        unclaimed.min(self.limit().0).saturating_sub(used)
    }

    /// Publishes the shard's claim and returns its budget. `claimed` is the number of chunks that uncommitted entries
    /// will allocate.
    pub(crate) fn measure(&mut self, claimed: u64, replicas: u64) -> Budget {
        self.replicas.settle();
        if self.store.execution == Execution::Inline {
            self.store.host.measure(&self.store);
        }
        let (used, unstored) = self.used_slots();
        let free = self.free_beside(used);
        let surplus = self.mixed_surplus(free);
        self.limit_extent_slots(free);
        self.drawing.overwrites = 0;
        self.drawing.account.publish(Claim { slots: used + claimed, replicas, surplus });
        let (capacity, shards) = self.limit();
        let (free, replicas) = if shards > 1 {
            (capacity.saturating_sub(used), replicas + self.drawing.account.others().replicas)
        } else {
            (free, replicas)
        };
        // A disk quota or the maximum file size does not show in the file system's free space.
        let denied = if self.drawing.is_starved && self.store.is_host_full() { free } else { 0 };
        let overdrawn = used.saturating_sub(capacity);
        Budget {
            capacity,
            shards,
            replicas,
            free: free - denied,
            unstored,
            has_surplus: surplus > 0,
            has_reserve: self.drawing.has_reserve,
            unavailable: (self.store.host.shortfall() + denied).saturating_sub(overdrawn),
        }
    }

    /// Publishes the first claim, so that no shard starts before the others' journals are accounted for.
    pub(super) fn publish_recovered(&mut self, recovered: &[Recovered]) {
        let mut new = BTreeSet::new();
        for &Recovered { replica, ref entries, .. } in recovered {
            for entry in entries {
                if let Change::Write { extent, .. } = &entry.change
                    && !matches!(
                        self.reserved.target(replica, entry.position),
                        Some(Target::Chunk(_))
                    )
                {
                    let chunks = extent.chunks().filter(|&chunk| !self.holds(replica, chunk));
                    new.extend(chunks.map(|chunk| (replica, chunk)));
                }
            }
        }
        self.measure(new.len() as u64, recovered.len() as u64);
    }

    /// Lets a destager that has run out of slots try again. Call this five times per second.
    pub(crate) fn resume_destaging(&mut self) {
        if std::mem::take(&mut self.drawing.is_starved) {
            self.destager.give(Job::Resume);
        }
    }

    /// The slots that this shard holds or has promised to applied entries, and how many of them are only promised.
    fn used_slots(&self) -> (u64, u64) {
        let leaving: u64 = self.leaving.values().sum();
        let stored = self.replicas.stored_chunks();
        let changed = self.layers().flat_map(Generation::iter);
        let is_stored = |replica: ReplicaId, chunk: u32| {
            let mapped = self.replicas.get(&replica).and_then(|r| r.chunks.get(chunk));
            mapped.is_some_and(|mapped| mapped.data)
        };
        // A chunk already in a reserved slot needs no second slot.
        let mut new: BTreeSet<(ReplicaId, u32)> = changed
            .filter(|&(replica, chunk, over)| {
                over.stored.is_none() && !is_stored(replica, chunk) && over.has_data()
            })
            .map(|(replica, chunk, _)| (replica, chunk))
            .collect();
        // Include the chunks that starting transfers have handed to the destager.
        let waiting = self
            .replicas
            .receiving()
            .flat_map(|(id, r)| r.transfer.flushing().map(move |c| (id, c)));
        new.extend(waiting.filter(|&(replica, chunk)| !is_stored(replica, chunk)));
        let new = new.len() as u64;
        (stored + leaving + new + self.reserved.slots() as u64, new)
    }

    /// Whether a chunk holds data after all applied changes, so that writing to it needs no new space.
    pub fn holds(&self, replica: ReplicaId, chunk: u32) -> bool {
        let mapped = self.replicas.get(&replica).and_then(|state| state.chunks.get(chunk));
        let below = mapped.is_some_and(|mapped| mapped.data);
        if below && !self.layers().any(Generation::zeroes) {
            return true;
        }
        self.layers()
            .filter_map(|layer| layer.chunk(replica, chunk))
            .fold(below, |held, over| over.has_data() || held && !over.zeroed)
    }

    /// Number of a replica's chunks that hold data, on a device or in memory. Unlike a chunk list, this is cheap.
    pub fn chunk_count(&self, replica: ReplicaId) -> u64 {
        let Some(state) = self.replicas.get(&replica) else { return 0 };
        let is_stored = |chunk| state.chunks.get(chunk).is_some_and(|mapped| mapped.data);
        let changed = self.layers().flat_map(|layer| layer.chunks(replica));
        let new = changed.filter(|(chunk, over)| over.has_data() && !is_stored(*chunk));
        state.chunks.stored + new.map(|(chunk, _)| chunk).collect::<BTreeSet<_>>().len() as u64
    }

    /// Whether a destage round is running.
    pub fn is_destaging(&self) -> bool {
        self.round.is_some()
    }
}
