//! The slots that journal records refer to, and when they are released.
//!
//! The slot of a full-chunk write is reserved when the entry is appended. A destage round adopts it if the entry is locally durable
//! and is the chunk's last change. The chunk row is committed together with the checkpoint that covers the entry,
//! because until then recovery reads the payload from the slot. A slot that is not adopted is freed once the
//! checkpoint covers its entry and no in-flight journal record refers to it.
//!
//! A smaller write pins part of an [extent slot](crate::store::extent_slots) until the same point, adopted or not.

use std::{collections::BTreeMap, sync::Arc};

use tidewater_proto::ids::{Epoch, Position, ReplicaId, Sequence};

use super::{Journal, Replicas, Ticket};
use crate::store::{
    Device, Store,
    catalog::rows::Place,
    extent_slots::{BlockPin, ExtentSlots},
    overlay::Generation,
};

/// Maximum number of reserved slots per shard.
pub(super) const RESERVED_MAX: usize = 256;
/// Reserved slots are adopted once their payloads take this much memory.
const ADOPTED_BYTES: u64 = 16 << 20;
/// Pinned extent slots at which a round starts. Later writes need room while it runs.
const ADOPTED_EXTENT_SLOTS: usize = RESERVED_MAX / 4;

/// Where the payload of an entry is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// A slot that no catalog row refers to yet.
    Chunk(Place),
    Extent(BlockPin),
}

impl Target {
    pub(super) fn place(self) -> Place {
        match self {
            Self::Chunk(place) | Self::Extent(BlockPin { place, .. }) => place,
        }
    }

    /// The payload's first block within the slot.
    pub(super) fn block(self) -> u8 {
        match self {
            Self::Chunk(_) => 0,
            Self::Extent(pin) => pin.block,
        }
    }

    pub(super) fn is_chunk(self) -> bool {
        matches!(self, Self::Chunk(_))
    }
}

#[derive(Clone, Copy, Debug)]
struct Reserved {
    target: Target,
    ticket: Ticket,
    /// The payload went to the journal instead, so the target's content is unknown.
    is_diverted: bool,
}

/// Slots reserved by a shard.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    extents: Arc<ExtentSlots>,
    by_entry: BTreeMap<(ReplicaId, Sequence, Epoch), Reserved>,
    /// Each reservation is kept until its record is durable, because the writer may still write to its target.
    obsolete: Vec<Reserved>,
    /// Number of full-chunk targets in `by_entry` and `obsolete`.
    chunks: usize,
    #[cfg(test)]
    pub(super) adopted: u64,
}

impl Reservations {
    pub(super) fn extents(&self) -> &Arc<ExtentSlots> {
        &self.extents
    }

    /// Number of reserved slots.
    pub(super) fn len(&self) -> usize {
        self.chunks + self.extents.pinned()
    }

    /// Compares the running count of reserved slots with the reservations. Takes linear time.
    pub(super) fn assert_count(&self) {
        let all = self.by_entry.values().chain(&self.obsolete);
        let chunks = all.filter(|reserved| reserved.target.is_chunk()).count();
        assert_eq!(self.chunks, chunks, "INV-SLOT: each reserved slot is counted once");
    }

    /// Reserves `target` for an entry that has no reservation.
    pub(super) fn add(&mut self, replica: ReplicaId, at: Position, target: Target, ticket: Ticket) {
        self.chunks += usize::from(target.is_chunk());
        let reserved = Reserved { target, ticket, is_diverted: false };
        let replaced = self.by_entry.insert((replica, at.sequence, at.epoch), reserved);
        assert!(replaced.is_none(), "INV-SLOT: entry {at} of {replica} has one reservation");
    }

    /// Prevents the adoption of an entry's target, because the journal writer gave up on writing it.
    pub(super) fn divert(&mut self, replica: ReplicaId, at: Position) {
        if let Some(reserved) = self.by_entry.get_mut(&(replica, at.sequence, at.epoch)) {
            reserved.is_diverted = true;
        }
    }

    /// Updates the ticket of a re-appended entry, whose payload is rewritten to the same slot.
    pub(super) fn reappended(&mut self, replica: ReplicaId, at: Position, ticket: Ticket) {
        if let Some(reserved) = self.by_entry.get_mut(&(replica, at.sequence, at.epoch)) {
            reserved.ticket = ticket;
        }
    }

    fn find(&self, replica: ReplicaId, at: Position) -> Option<&Reserved> {
        self.by_entry.get(&(replica, at.sequence, at.epoch))
    }

    /// Returns an entry's target. Rewriting the payload there is safe because the bytes are identical.
    pub(super) fn target(&self, replica: ReplicaId, at: Position) -> Option<Target> {
        self.find(replica, at).map(|reserved| reserved.target)
    }

    /// Ends a reservation now that the row for change `changed` refers to `place`. Rows older than the
    /// reservation refer to a previous use of the slot and are ignored.
    pub(super) fn adopted(&mut self, replica: ReplicaId, changed: Sequence, place: Place) {
        if self.chunks == 0 {
            return;
        }
        let is_adopted = |reserved: &Reserved| reserved.target == Target::Chunk(place);
        let adopted = self.take(replica, changed, is_adopted).count();
        self.chunks -= adopted;
        #[cfg(test)]
        {
            self.adopted += adopted as u64;
        }
        debug_assert!(adopted < 2, "a slot is reserved once");
    }

    /// Removes the replica's reservations up to `last` that match `which`.
    fn take(
        &mut self,
        replica: ReplicaId,
        last: Sequence,
        which: impl Fn(&Reserved) -> bool,
    ) -> impl Iterator<Item = Reserved> {
        let range = (replica, Sequence(0), Epoch(0))..=(replica, last, Epoch(u64::MAX));
        self.by_entry.extract_if(range, move |_, reserved| which(reserved)).map(|(_, r)| r)
    }

    /// Marks the replica's reservations up to `last` as obsolete.
    pub(super) fn release(&mut self, replica: ReplicaId, last: Sequence) {
        let mut taken = self.take(replica, last, |_| true).collect();
        self.obsolete.append(&mut taken);
    }

    /// Returns an entry's target if the payload is durable there.
    pub(super) fn adoptable(
        &self,
        journal: &Journal,
        replica: ReplicaId,
        at: Position,
    ) -> Option<Target> {
        let reserved = self.find(replica, at)?;
        (journal.is_durable(reserved.ticket) && !reserved.is_diverted).then_some(reserved.target)
    }

    /// Whether the overlay holds enough payloads of reserved slots, and few small writes. Delaying the round then
    /// saves nothing, and ties up memory and free slots. On a nearly full device, later chunks would go to the journal.
    pub(super) fn has_slots_to_adopt(&self, active: &Generation) -> bool {
        let large = active.large_bytes();
        let stored = active.stored_bytes();
        stored >= ADOPTED_BYTES && active.bytes() <= large + large / 8 && !active.awaits_overwrite()
            || stored >= ADOPTED_BYTES / 8 && self.extents.pinned() >= ADOPTED_EXTENT_SLOTS
    }

    /// The targets of the applied entries that the next destage round would cover.
    pub(super) fn applied(&self, replicas: &Replicas) -> impl Iterator<Item = Target> {
        self.by_entry.iter().filter_map(|((replica, sequence, _), reserved)| {
            let state = replicas.get(replica)?;
            (!state.transfer.is_active() && *sequence <= state.applied).then_some(reserved.target)
        })
    }

    /// Marks the reservations that their replica's checkpoint covers as obsolete.
    pub(super) fn release_destaged(&mut self, replicas: &Replicas) {
        let holders = self.by_entry.keys().map(|&(id, ..)| id);
        let checkpoints: BTreeMap<_, _> =
            holders.filter_map(|id| Some((id, replicas.get(&id)?.checkpoint.sequence))).collect();
        for (replica, checkpoint) in checkpoints {
            self.release(replica, checkpoint);
        }
    }

    /// Returns obsolete targets to their devices once their records are durable, and no overdue write can reach them.
    pub(super) fn free(&mut self, store: &Store, journal: &Journal) {
        let is_unused = |&mut Reserved { ticket, target, .. }: &mut Reserved| {
            journal.is_durable(ticket)
                && !store.device(target.place().device).is_some_and(Device::has_overdue_writes)
        };
        for Reserved { target, .. } in self.obsolete.extract_if(.., is_unused) {
            match target {
                Target::Chunk(place) => {
                    self.chunks -= 1;
                    store.release(place);
                }
                Target::Extent(pin) => {
                    if let Some(unused) = self.extents.release(pin) {
                        store.release_mixed(unused);
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tidewater_proto::{
        entry::{Change, Entry, Payload},
        geometry::{CHUNK_BYTES, Extent},
        ids::{SegmentId, Token},
        peer::Past,
    };

    use super::*;
    use crate::store::{
        Freeze, Record, ShardStore,
        engine::{accounts::SlotCounts, direct::is_ample},
        tests::World,
    };

    const ONE: ReplicaId = ReplicaId(1);

    fn whole_chunk() -> Entry<Payload> {
        let extent = Extent::new(0, CHUNK_BYTES, CHUNK_BYTES).expect("valid");
        let data = Payload::new(extent, Bytes::from(vec![1; CHUNK_BYTES as usize]));
        let position = Position { epoch: Epoch(1), sequence: Sequence(1) };
        let change = Change::Write { extent, data };
        Entry { position, token: Token(1), op: None, lowest_open: 0, change }
    }

    fn has_slots_to_adopt(shard: &ShardStore) -> bool {
        shard.accounts.reserved().has_slots_to_adopt(&shard.contents.overlay().active)
    }

    fn append(shard: &mut ShardStore, entry: Entry<Payload>) {
        let segment = SegmentId::default();
        let commit = Sequence(0);
        shard.append(Record::Entry { replica: ONE, segment, entry, commit, slot: None, block: 0 });
    }

    #[test]
    fn slot_states_add_up_to_the_allocated_slots() {
        let store = World::new().store().expect("opens");
        let (mut shard, _) = ShardStore::open(&store, 0).expect("opens");
        shard.create(ONE, SegmentId::default()).expect("created");
        let check = |shard: &ShardStore, expected: SlotCounts| {
            assert_eq!(shard.accounts.count_slots(&shard.contents), expected);
            let allocated = u64::from(store.devices()[0].used_slots());
            assert_eq!(allocated, expected.total() - expected.promised, "INV-SLOT: {expected:?}");
        };
        let none = SlotCounts::default();
        let position = |sequence| Position { epoch: Epoch(1), sequence: Sequence(sequence) };

        append(&mut shard, whole_chunk());
        shard.poll(&mut Vec::new());
        shard.apply(ONE, &whole_chunk());
        check(&shard, SlotCounts { reserved: 1, ..none });

        let extent = Extent::new(CHUNK_BYTES, 4096, 1 << 30).expect("valid");
        let change = Change::Write { extent, data: Payload::new(extent, vec![1; 4096].into()) };
        shard.apply(ONE, &Entry { position: position(2), change, ..whole_chunk() });
        check(&shard, SlotCounts { reserved: 1, promised: 1, ..none });

        let at = position(2);
        let applied = Past::default();
        shard.freeze(vec![Freeze { replica: ONE, at, applied, committed: at.sequence }]);
        shard.poll(&mut Vec::new());
        check(&shard, SlotCounts { stored: 2, ..none });

        append(&mut shard, Entry { position: position(3), ..whole_chunk() });
        shard.hold(vec![(ONE, [(store.devices()[0].id, 2)].into())], &mut Vec::new());
        check(&shard, SlotCounts { orphaned: 2, reserved: 1, ..none });

        shard.delete(ONE);
        shard.poll(&mut Vec::new());
        check(&shard, none);
    }

    #[test]
    fn a_slot_is_freed_only_when_no_write_to_it_is_in_flight() {
        let store = World::new().store().expect("opens");
        let (mut shard, _) = ShardStore::open(&store, 0).expect("opens");
        shard.create(ONE, SegmentId::default()).expect("created");
        let free = store.devices()[0].room().0;
        append(&mut shard, whole_chunk());
        shard.accounts.release_replica(&shard.journal, ONE);
        assert_eq!((shard.accounts.reserved_slots(), store.devices()[0].room().0), (1, free - 1));
        shard.poll(&mut Vec::new());
        assert_eq!((shard.accounts.reserved_slots(), store.devices()[0].room().0), (0, free));
    }

    #[test]
    fn a_payload_on_a_failed_device_triggers_a_destage_round() {
        let world = World::new();
        let store = world.store().expect("opens");
        let (mut shard, _) = ShardStore::open(&store, 0).expect("opens");
        shard.create(ONE, SegmentId::default()).expect("created");
        append(&mut shard, whole_chunk());
        shard.poll(&mut Vec::new());
        world.device.fail(5);
        assert!(shard.fail_a_device());
        assert!(
            !shard.accounts.has_unreachable_payload(&shard.contents),
            "the entry is not applied yet"
        );
        shard.apply(ONE, &whole_chunk());
        assert!(shard.accounts.has_unreachable_payload(&shard.contents));
    }

    #[test]
    fn slots_reserved_by_recovery_are_freed_when_no_longer_needed() {
        let store = World::new().store().expect("opens");
        let (mut shard, _) = ShardStore::open(&store, 0).expect("opens");
        let free = store.devices()[0].room().0;
        for sequence in 1..4 {
            let slot = store.devices()[0].allocate().expect("room");
            let at = Position { epoch: Epoch(1), sequence: Sequence(sequence) };
            let place = Place { device: store.devices()[0].id, slot };
            shard.accounts.reserve(ONE, at, Target::Chunk(place), Ticket(0));
        }
        shard.accounts.release_replica(&shard.journal, ONE);
        assert_eq!((shard.accounts.reserved_slots(), store.devices()[0].room().0), (0, free));
    }

    #[test]
    fn a_row_older_than_a_slot_reservation_does_not_adopt_the_slot() {
        let place = Place { device: 1, slot: 5 };
        let at = Position { epoch: Epoch(1), sequence: Sequence(10) };
        let mut reserved = Reservations::default();
        reserved.add(ONE, at, Target::Chunk(place), Ticket(1));
        reserved.adopted(ONE, Sequence(9), place);
        assert_eq!(reserved.target(ONE, at), Some(Target::Chunk(place)));
        reserved.adopted(ONE, Sequence(10), place);
        assert_eq!(reserved.target(ONE, at), None);
    }

    #[test]
    fn a_round_starts_early_if_it_has_only_slots_to_adopt() {
        let world = World { overlay_bytes: 128 << 20, ..World::new() };
        let (mut shard, _) = ShardStore::open(&world.store().expect("opens"), 0).expect("opens");
        shard.create(ONE, SegmentId::default()).expect("created");
        let entry = |sequence| {
            let position = Position { epoch: Epoch(1), sequence: Sequence(sequence) };
            Entry { position, ..whole_chunk() }
        };
        for sequence in 1..=16 {
            assert!(!has_slots_to_adopt(&shard));
            append(&mut shard, entry(sequence));
            shard.poll(&mut Vec::new());
            shard.apply(ONE, &entry(sequence));
        }
        assert!(has_slots_to_adopt(&shard) && shard.freeze_wanted());
        (17..20).for_each(|unreserved| shard.apply(ONE, &entry(unreserved)));
        assert!(has_slots_to_adopt(&shard), "journalled chunks do not delay the round");
        let extent = Extent::new(0, CHUNK_BYTES / 32, CHUNK_BYTES).expect("valid");
        let data = Payload::new(extent, Bytes::from(vec![1; extent.len() as usize]));
        let change = Change::Write { extent, data };
        (20..116).for_each(|n| shard.apply(ONE, &Entry { change: change.clone(), ..entry(n) }));
        assert!(!has_slots_to_adopt(&shard));
    }

    #[test]
    fn a_device_that_is_four_fifths_full_still_takes_chunks_directly() {
        let world = World { capacity_bytes: 1_280 << 20, ..World::new() };
        let store = world.store().expect("opens");
        let take = |slots| (0..slots).all(|_| store.devices()[0].allocate().is_ok());
        assert!(take(1_024) && is_ample(&store, &store.devices()[0], 0));
        assert!(take(128) && !is_ample(&store, &store.devices()[0], 0));
    }

    #[test]
    fn reservations_leave_the_slots_that_new_chunks_in_the_overlay_need() {
        let store = World::new().store().expect("opens");
        let (mut shard, _) = ShardStore::open(&store, 0).expect("opens");
        shard.create(ONE, SegmentId::default()).expect("created");
        let position = |sequence| Position { epoch: Epoch(1), sequence: Sequence(sequence) };
        // Of 256 slots, 8 are the destage spare.
        for chunk in 1..=240 {
            let extent = Extent::new(chunk * CHUNK_BYTES, 4096, 1 << 30).expect("valid");
            let data = Payload::new(extent, Bytes::from(vec![1; 4096]));
            let change = Change::Write { extent, data };
            shard.apply(ONE, &Entry { position: position(chunk), change, ..whole_chunk() });
        }
        for sequence in 241..261 {
            append(&mut shard, Entry { position: position(sequence), ..whole_chunk() });
        }
        assert_eq!(shard.accounts.reserved_slots(), 7);
    }
}
