//! Space accounting for a shard: its claim on the [pool](crate::store::pool), and what is left for it.
//!
//! The table "Slot states" in docs/internals/protocol.md defines the terms.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidewater_proto::ids::{Position, ReplicaId, Sequence};

use super::{
    Contents, Destaging, Journal, Recovered, Ticket,
    reservations::{Reservations, Target},
};
use crate::store::{
    Execution, Store,
    destage::{Changed, ChunkCounts},
    overlay::Generation,
    placement::spared_from_mixing,
    pool::{Account, Claim},
};

/// Maximum extent slots per shard. Tracking each takes about 400 bytes of memory.
const EXTENT_SLOTS_MAX: usize = 65_536;

/// The space available to a shard, in chunks.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Budget {
    pub(crate) capacity: u64,
    /// Number of shards that share `capacity`.
    pub(crate) shards: u64,
    /// Number of replicas on those shards.
    pub(crate) replicas: u64,
    /// The capacity that this shard does not use. With several `shards`, the other shards' claims must still be subtracted.
    pub(crate) free: u64,
    /// The slots promised to this shard's applied entries. The devices do not report them as used.
    pub(crate) promised: u64,
    /// Whether a destage round must empty mixed slots for the other shards.
    pub(crate) has_surplus: bool,
    /// Configured capacity that is unused, and is not in `free` because the file systems cannot provide it.
    pub(crate) unavailable: u64,
}

/// A shard's slots in each state that counts towards its claim.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SlotCounts {
    /// Slots that new chunks will need when they are destaged. Excludes uncommitted entries, which the store does not track.
    pub(super) promised: u64,
    pub(super) reserved: u64,
    pub(super) stored: u64,
    pub(super) orphaned: u64,
}

impl SlotCounts {
    pub(super) fn total(self) -> u64 {
        let Self { promised, reserved, stored, orphaned } = self;
        promised + reserved + stored + orphaned
    }
}

/// A shard's claim on the pool, and its reserved and orphaned slots.
#[derive(Debug)]
pub(crate) struct Accounts {
    store: Arc<Store>,
    account: Account,
    /// Slots charged for direct overwrites since the claim was last published.
    overwrites: u64,
    reserved: Reservations,
    /// Number of slots that each out-of-service or deleted replica still occupies.
    orphaned: BTreeMap<ReplicaId, u64>,
    /// Number of slots on each device, for the replicas that are or were held.
    held: BTreeMap<ReplicaId, ChunkCounts>,
    extent_slots_max: usize,
}

impl Accounts {
    pub(super) fn new(
        store: &Arc<Store>,
        shard: usize,
        reserved: Reservations,
        orphaned: BTreeMap<ReplicaId, u64>,
    ) -> Self {
        Self {
            store: store.clone(),
            account: store.pool.account(shard),
            overwrites: 0,
            reserved,
            orphaned,
            held: BTreeMap::new(),
            extent_slots_max: 0,
        }
    }

    /// Adds one slot to the shard's claim, because an overwritten chunk occupies two slots until the overwrite is destaged.
    pub(super) fn charge_overwrite(&mut self) {
        self.overwrites += 1;
        self.account.charge();
    }

    pub(super) fn reserved(&self) -> &Reservations {
        &self.reserved
    }

    pub(crate) fn account(&self) -> Account {
        self.account.clone()
    }

    /// The capacity in chunks, and the number of shards that share it.
    pub(super) fn limit(&self) -> (u64, u64) {
        (self.store.capacity_chunks(), self.store.shards() as u64)
    }

    /// Number of chunks that can still be stored: the capacity, less all shards' reserved slots and chunks with data
    /// on disk or in memory. Slots held temporarily by a destage round are not counted, because the round
    /// releases them before it would run out of space.
    pub(crate) fn free_chunks(&self, contents: &Contents) -> u64 {
        self.free_beside(self.count_slots(contents).total())
    }

    fn free_beside(&self, used: u64) -> u64 {
        let unclaimed = self.store.capacity_chunks().saturating_sub(self.account.others().slots);
        unclaimed.saturating_sub(used)
    }

    /// Publishes the shard's claim and returns its budget. `uncommitted` is the number of slots promised to
    /// uncommitted entries.
    pub(super) fn measure(
        &mut self,
        contents: &mut Contents,
        destaging: &Destaging,
        uncommitted: u64,
        replicas: u64,
    ) -> Budget {
        contents.prune_indexes();
        self.reserved.assert_count();
        if self.store.execution == Execution::Inline {
            self.store.host.measure(&self.store);
        }
        let counts = self.count_slots(contents);
        let used = counts.total();
        let free = self.free_beside(used);
        let surplus = self.mixed_surplus(destaging, free);
        self.limit_extent_slots(free);
        self.overwrites = 0;
        // Shards share the devices, so each publishes its claim for the others' next measurement.
        self.account.publish(Claim { slots: used + uncommitted, replicas, surplus });
        let (capacity, shards) = self.limit();
        let (free, replicas) = if shards > 1 {
            (capacity.saturating_sub(used), replicas + self.account.others().replicas)
        } else {
            (free, replicas)
        };
        // A disk quota or the maximum file size does not show in the file system's free space.
        let denied = if destaging.is_starved() && self.store.is_host_full() { free } else { 0 };
        let overdrawn = used.saturating_sub(capacity);
        Budget {
            capacity,
            shards,
            replicas,
            free: free - denied,
            promised: counts.promised,
            has_surplus: surplus > 0,
            unavailable: (self.store.host.shortfall() + denied).saturating_sub(overdrawn),
        }
    }

    /// Publishes the first claim, so that no shard starts before the others' journals are accounted for.
    pub(super) fn publish_recovered(
        &mut self,
        contents: &mut Contents,
        destaging: &Destaging,
        recovered: &[Recovered],
    ) {
        let mut new = BTreeSet::new();
        for &Recovered { replica, ref entries, .. } in recovered {
            for entry in entries {
                if let Some(extent) = entry.change.written()
                    && !matches!(
                        self.reserved.target(replica, entry.position),
                        Some(Target::Chunk(_))
                    )
                {
                    let chunks = extent.chunks().filter(|&chunk| !contents.holds(replica, chunk));
                    new.extend(chunks.map(|chunk| (replica, chunk)));
                }
            }
        }
        self.measure(contents, destaging, new.len() as u64, recovered.len() as u64);
    }

    pub(super) fn count_slots(&self, contents: &Contents) -> SlotCounts {
        let changed = contents.overlay().layers().flat_map(Generation::iter);
        // A chunk already in a reserved slot needs no second slot.
        let mut new: BTreeSet<(ReplicaId, u32)> = changed
            .filter(|&(replica, chunk, over)| {
                over.stored.is_none() && !contents.is_stored(replica, chunk) && over.has_data()
            })
            .map(|(replica, chunk, _)| (replica, chunk))
            .collect();
        // Include the chunks that starting transfers have handed to the destager.
        let waiting = contents
            .replicas()
            .receiving()
            .flat_map(|(id, r)| r.transfer.flushing().map(move |c| (id, c)));
        new.extend(waiting.filter(|&(replica, chunk)| !contents.is_stored(replica, chunk)));
        let held = self.held.values().flatten().filter(|(id, _)| self.store.is_in_service(**id));
        SlotCounts {
            promised: new.len() as u64,
            reserved: self.reserved.len() as u64,
            stored: contents.replicas().stored_chunks(),
            orphaned: self.orphaned.values().chain(held.map(|(_, slots)| slots)).sum(),
        }
    }

    /// Maximum number of mixed slots with `free` chunks left: this shard's part of the free space that chunks are
    /// unlikely to need soon.
    pub(super) fn mixed_max(&self, free: u64) -> usize {
        let (capacity, shards) = self.limit();
        let unneeded = free.saturating_sub(spared_from_mixing(capacity));
        (unneeded / shards).min(self.store.mixed_share()) as usize
    }

    /// Limits extent slots to three quarters of the mixed slots. The rest is for small writes, because compaction does not
    /// empty extent slots.
    pub(super) fn limit_extent_slots(&mut self, free: u64) {
        self.extent_slots_max = (self.mixed_max(free) / 4 * 3).min(EXTENT_SLOTS_MAX);
    }

    pub(super) fn extent_slots_max(&self) -> usize {
        self.extent_slots_max
    }

    /// Number of mixed slots that must be emptied now, given `free` chunks of space. They cannot wait for a regular round,
    /// because other shards may fill the devices while this shard is idle. The threshold is above
    /// [`mixed_max`](Self::mixed_max), so that a small change of the free space starts no round.
    fn mixed_surplus(&self, destaging: &Destaging, free: u64) -> u64 {
        let (capacity, shards) = self.limit();
        let tolerated = free.saturating_sub(spared_from_mixing(capacity) / 2) / shards;
        if self.store.shards() > 1 { destaging.mixed_slots().saturating_sub(tolerated) } else { 0 }
    }

    /// Whether a destage round would free or adopt any reserved slot. Extent slots count only when space is short: some are
    /// nearly always reserved, and frequent rounds would make small writes more expensive.
    pub(crate) fn has_slots_to_settle(&self, contents: &Contents) -> bool {
        let mut settled = self.reserved.applied(contents.replicas()).peekable();
        settled.peek().is_some()
            && (settled.any(Target::is_chunk)
                || self.free_chunks(contents) <= spared_from_mixing(self.limit().0))
    }

    /// Whether an applied entry's payload is on a device that is out of service. A destage round rewrites it elsewhere.
    pub(super) fn has_unreachable_payload(&self, contents: &Contents) -> bool {
        self.reserved
            .applied(contents.replicas())
            .any(|target| !self.store.is_in_service(target.place().device))
    }

    #[cfg(test)]
    pub(crate) fn reserved_slots(&self) -> usize {
        self.reserved.len()
    }

    /// Number of reserved slots adopted by catalog rows so far.
    #[cfg(test)]
    pub(crate) fn adopted_slots(&self) -> u64 {
        self.reserved.adopted
    }
}

/// The transitions between the states of a slot.
impl Accounts {
    /// Reserves `target` for an entry that has no reservation, and whose record will receive `ticket`.
    pub(super) fn reserve(
        &mut self,
        replica: ReplicaId,
        at: Position,
        target: Target,
        ticket: Ticket,
    ) {
        self.reserved.add(replica, at, target, ticket);
    }

    /// Gives the reservation of a re-appended entry its new ticket.
    pub(super) fn reappended(&mut self, replica: ReplicaId, at: Position, ticket: Ticket) {
        self.reserved.reappended(replica, at, ticket);
    }

    /// Frees the slots that waited for a journal batch. The payloads of `diverted` went to the journal instead.
    pub(super) fn batch_written(&mut self, journal: &Journal, diverted: &[(ReplicaId, Position)]) {
        for &(replica, at) in diverted {
            self.reserved.divert(replica, at);
        }
        self.free_slots(journal);
    }

    /// Turns a reserved slot into a stored one, if the new row has adopted it.
    pub(super) fn row_written(&mut self, change: &Changed) {
        if let Some(place) = change.row.as_ref().and_then(|row| row.place) {
            self.reserved.adopted(change.replica, change.at, place);
        }
    }

    /// Frees the reserved slots that neither a row nor recovery needs.
    pub(super) fn release_destaged(&mut self, contents: &Contents, journal: &Journal) {
        self.reserved.release_destaged(contents.replicas());
        self.free_slots(journal);
    }

    /// Counts the `stored` slots of a replica that has left the [`Contents`] as orphaned.
    pub(super) fn orphan(&mut self, replica: ReplicaId, stored: u64) {
        self.orphaned.insert(replica, stored);
    }

    /// Counts the stored slots of a held replica as orphaned, but only while their device adds to the capacity.
    pub(super) fn hold(&mut self, replica: ReplicaId, chunks: ChunkCounts) {
        self.orphaned.remove(&replica);
        self.held.insert(replica, chunks);
    }

    /// Stops counting the slots of a replica that returns to the [`Contents`] with its log, and so with its reservations.
    pub(super) fn end_hold(&mut self, replica: ReplicaId) {
        self.held.remove(&replica);
    }

    /// Releases the reserved slots of a deleted or reinstated replica, and stops counting its orphaned ones.
    pub(super) fn release_replica(&mut self, journal: &Journal, replica: ReplicaId) {
        self.orphaned.remove(&replica);
        self.held.remove(&replica);
        self.reserved.release(replica, Sequence(u64::MAX));
        self.free_slots(journal);
    }

    /// Frees the obsolete slots that no in-flight journal record refers to.
    fn free_slots(&mut self, journal: &Journal) {
        self.reserved.free(&self.store, journal);
        // Each overwrite in progress has a reserved slot, so refund the charges that exceed the number of reserved slots.
        let reserved = self.reserved.len() as u64;
        if self.overwrites > reserved {
            self.account.refund(self.overwrites - reserved);
            self.overwrites = reserved;
        }
    }
}
