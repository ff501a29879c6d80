//! Full-chunk writes go directly to fresh slots, and the journal records only their location.
//!
//! The slot is reserved when the entry is appended. A destage round adopts it if the entry is locally durable
//! and is the chunk's last change. The chunk row is committed together with the base that covers the entry,
//! because until then recovery reads the payload from the slot. A slot that is not adopted is freed once the
//! base covers its entry and no in-flight journal record refers to it.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    entry::{Change, Entry, Payload},
    geometry::CHUNK_BYTES,
    ids::{Epoch, Position, ReplicaId, Sequence},
};

use super::{Record, ShardStore, Ticket};
use crate::store::{
    catalog::rows::Place,
    destage::spare_chunks,
    device::Device,
    directory::Store,
    placement::{DIRECT_UNITS, sole_unit},
};

/// Maximum number of reserved slots per shard.
const RESERVED_MAX: usize = 256;
/// A shard may reserve 1/N of a device's slots.
const DEVICE_SHARE: u32 = 8;
/// Reserved slots are adopted once their payloads take this much memory.
const ADOPTED_BYTES: u64 = 16 << 20;

/// A reserved slot that no catalog row refers to yet.
#[derive(Clone, Copy, Debug)]
struct Reserved {
    place: Place,
    ticket: Ticket,
}

/// Slots reserved by a shard.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    by_entry: BTreeMap<(ReplicaId, Sequence, Epoch), Reserved>,
    /// Obsolete slots. Each is held until its record is durable, because the writer may still write to it.
    leaving: BTreeSet<(Ticket, Place)>,
    /// Number of slots that stay allocated until a restart.
    forgotten: usize,
    #[cfg(test)]
    adopted: u64,
}

impl Reservations {
    pub(super) fn len(&self) -> usize {
        self.by_entry.len() + self.leaving.len()
    }

    /// Number of allocated slots that no catalog row accounts for.
    pub(super) fn slots(&self) -> usize {
        self.len() + self.forgotten
    }

    pub(super) fn add(&mut self, replica: ReplicaId, at: Position, place: Place, ticket: Ticket) {
        self.by_entry.insert((replica, at.sequence, at.epoch), Reserved { place, ticket });
    }

    /// Updates the ticket of a re-appended entry, whose payload is rewritten to the same slot.
    pub(super) fn again(&mut self, replica: ReplicaId, at: Position, ticket: Ticket) {
        if let Some(reserved) = self.by_entry.get_mut(&(replica, at.sequence, at.epoch)) {
            reserved.ticket = ticket;
        }
    }

    fn find(&self, replica: ReplicaId, at: Position) -> Option<&Reserved> {
        self.by_entry.get(&(replica, at.sequence, at.epoch))
    }

    /// Returns an entry's slot. Rewriting the payload there is safe because the bytes are identical.
    pub(super) fn place(&self, replica: ReplicaId, at: Position) -> Option<Place> {
        self.find(replica, at).map(|reserved| reserved.place)
    }

    /// Ends a reservation now that the row for change `changed` refers to `place`. Rows older than the
    /// reservation refer to a previous use of the slot and are ignored.
    pub(super) fn adopted(&mut self, replica: ReplicaId, changed: Sequence, place: Place) {
        let adopted = self.take(replica, changed, |reserved| reserved.place == place).count();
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
    fn leave(&mut self, replica: ReplicaId, last: Sequence) {
        let left: Vec<Reserved> = self.take(replica, last, |_| true).collect();
        self.leaving.extend(left.into_iter().map(|reserved| (reserved.ticket, reserved.place)));
    }

    /// Drops a replica's reservations without freeing their slots. Slots on working devices still count as
    /// used.
    pub(super) fn forget(&mut self, replica: ReplicaId, is_in_service: impl Fn(u16) -> bool) {
        let taken = self.take(replica, Sequence(u64::MAX), |_| true);
        self.forgotten += taken.filter(|reserved| is_in_service(reserved.place.device)).count();
    }
}

/// Returns the chunk number if the entry writes exactly one full chunk.
pub(super) fn whole_chunk(entry: &Entry<Payload>) -> Option<u32> {
    let Change::Write { extent, .. } = &entry.change else { return None };
    let whole = extent.len() == CHUNK_BYTES && extent.offset().is_multiple_of(CHUNK_BYTES);
    whole.then(|| extent.chunks().start)
}

/// Allocates a slot on the chunk's preferred device if it has ample free space. Slow devices are excluded because
/// they would stall the journal.
fn allocate_if_ample(
    store: &Store,
    replica: ReplicaId,
    current: Option<u16>,
    reserved: usize,
) -> Option<Place> {
    let device = store.candidates(replica, current).first().copied();
    let fits = |device: &&Device| {
        let (free, slots) = device.room();
        reserved < (slots / DEVICE_SHARE) as usize
            && free > DIRECT_UNITS * store.reserve_unit(device)
    };
    let usable = |device: &&Device| device.is_unlimited() && !store.is_slow(device);
    let device = device.filter(usable).filter(fits)?;
    let slot = device.try_allocate()?;
    Some(Place { device: device.id, slot })
}

impl ShardStore {
    #[cfg(test)]
    pub(crate) fn reserved_slots(&self) -> usize {
        self.reserved.len()
    }

    /// Number of reserved slots adopted by catalog rows so far.
    #[cfg(test)]
    pub(crate) fn adopted_slots(&self) -> u64 {
        self.reserved.adopted
    }

    /// Directs the record's payload to a reserved slot if it writes a full chunk.
    pub(super) fn reserve(&mut self, record: &mut Record) {
        let Record::Entry { replica, entry, slot, .. } = record else { return };
        let (Some(chunk), Some(state)) = (whole_chunk(entry), self.replicas.get(replica)) else {
            return;
        };
        let known = self.reserved.find(*replica, entry.position).is_some();
        // A transfer may modify slots while recovery still needs the entries, so keep payloads in the
        // journal.
        if known || state.transfer.is_active() || state.transfer.origin().is_some() {
            return;
        }
        let reserved = self.reserved.len();
        if reserved >= RESERVED_MAX || self.failed || self.lacks_unpromised_slots() {
            return;
        }
        let mapped = state.chunks.get(chunk);
        let preferred = mapped.and_then(|mapped| mapped.device);
        if mapped.is_some_and(|mapped| mapped.data) && preferred.is_none() {
            return;
        }
        *slot = allocate_if_ample(&self.store, *replica, preferred, reserved);
        if let Some(place) = *slot {
            let ticket = self.retention.next();
            self.reserved.add(*replica, entry.position, place, ticket);
            // The shard has already claimed the slot of a new chunk.
            if self.holds(*replica, chunk) {
                self.drawing.charge_overwrite();
            }
        }
    }

    /// Whether another reservation might take a slot that a new chunk in the overlay needs. The device counts such
    /// slots as free. The exact count is slow, and unnecessary while the destage spare covers the reservations.
    fn lacks_unpromised_slots(&self) -> bool {
        self.reserved.len() as u64 + 1 >= spare_chunks(self.share_chunks())
            && self.free_chunks() <= u64::from(DIRECT_UNITS) * sole_unit(self.limit().0)
    }

    /// Notes in the overlay that an applied entry is durable in its slot, so destaging can adopt the slot.
    pub(super) fn note_stored(&mut self, replica: ReplicaId, entry: &Entry<Payload>) {
        let Some(reserved) = self.reserved.find(replica, entry.position) else { return };
        if self.retention.is_durable(reserved.ticket)
            && let Some(chunk) = whole_chunk(entry)
        {
            self.active.store(replica, chunk, entry.position.sequence, reserved.place);
        }
    }

    /// Whether the overlay holds enough payloads of reserved slots, and few small writes. Delaying the round then
    /// saves nothing, and ties up memory and free slots. On a nearly full device, later chunks would go to the journal.
    pub(super) fn has_slots_to_adopt(&self) -> bool {
        let large = self.active.large_bytes();
        self.active.stored_bytes() >= ADOPTED_BYTES && self.active.bytes() <= large + large / 8
    }

    /// Whether a destage round would free or adopt any reserved slot.
    pub fn has_slots_to_settle(&self) -> bool {
        let settles = |(replica, sequence, _): &(ReplicaId, Sequence, Epoch)| {
            let state = self.replicas.get(replica);
            state.is_some_and(|state| !state.transfer.is_active() && *sequence <= state.applied)
        };
        self.reserved.by_entry.keys().any(settles)
    }

    /// Whether an applied entry's payload is on a failed device. A destage round rewrites it elsewhere.
    pub(super) fn has_stranded_slots(&self) -> bool {
        let failed = self.store.failed_devices();
        let is_stranded = |(&(replica, sequence, _), reserved): (&(_, _, _), &Reserved)| {
            let state = self.replicas.get(&replica);
            failed.contains(&reserved.place.device)
                && state
                    .is_some_and(|state| !state.transfer.is_active() && sequence <= state.applied)
        };
        self.reserved.by_entry.iter().any(is_stranded)
    }

    /// Frees slots that neither a row nor recovery needs.
    pub(super) fn release_slots(&mut self) {
        let holders = self.reserved.by_entry.keys().map(|&(id, ..)| id);
        let bases: BTreeMap<_, _> =
            holders.filter_map(|id| Some((id, self.replicas.get(&id)?.base.sequence))).collect();
        for (replica, base) in bases {
            self.reserved.leave(replica, base);
        }
        self.free_slots();
    }

    /// Releases all of a replica's reserved slots.
    pub(super) fn release_slots_of(&mut self, replica: ReplicaId) {
        self.reserved.leave(replica, Sequence(u64::MAX));
        self.free_slots();
    }

    /// Frees the obsolete slots that no in-flight journal record refers to.
    pub(super) fn free_slots(&mut self) {
        while let Some(&(ticket, place)) = self.reserved.leaving.first()
            && self.retention.is_durable(ticket)
        {
            self.reserved.leaving.pop_first();
            self.store.release(place);
        }
        self.drawing.limit_overwrites(self.reserved.slots() as u64);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tidewater_proto::{
        geometry::Extent,
        ids::{SegmentId, Token},
    };

    use super::*;
    use crate::store::tests::World;

    const ONE: ReplicaId = ReplicaId(1);

    fn whole_chunk() -> Entry<Payload> {
        let extent = Extent::new(0, CHUNK_BYTES, CHUNK_BYTES).expect("valid");
        let data = Payload::new(extent, Bytes::from(vec![1; CHUNK_BYTES as usize]));
        let position = Position { epoch: Epoch(1), sequence: Sequence(1) };
        let change = Change::Write { extent, data };
        Entry { position, token: Token(1), op: None, lowest_open: 0, change }
    }

    fn append(shard: &mut ShardStore, entry: Entry<Payload>) {
        let (segment, commit) = (SegmentId::default(), Sequence(0));
        shard.append(Record::Entry { replica: ONE, segment, entry, commit, slot: None });
    }

    #[test]
    fn a_slot_is_free_only_when_nothing_on_its_way_is_written_there() {
        let store = World::new().store().expect("opens");
        let (mut shard, _) = ShardStore::open(&store, 0).expect("opens");
        shard.create(ONE, SegmentId::default()).expect("created");
        let free = store.devices()[0].room().0;
        append(&mut shard, whole_chunk());
        shard.release_slots_of(ONE);
        assert_eq!((shard.reserved_slots(), store.devices()[0].room().0), (1, free - 1));
        shard.poll(&mut Vec::new());
        assert_eq!((shard.reserved_slots(), store.devices()[0].room().0), (0, free));
    }

    #[test]
    fn a_round_is_wanted_for_a_payload_that_lies_on_a_failed_device() {
        let world = World::new();
        let store = world.store().expect("opens");
        let (mut shard, _) = ShardStore::open(&store, 0).expect("opens");
        shard.create(ONE, SegmentId::default()).expect("created");
        append(&mut shard, whole_chunk());
        shard.poll(&mut Vec::new());
        world.device.fail(5);
        assert!(shard.fail_a_device());
        assert!(!shard.has_stranded_slots(), "the entry is not applied yet");
        shard.apply(ONE, &whole_chunk());
        assert!(shard.has_stranded_slots());
    }

    #[test]
    fn all_slots_are_free_that_recovery_found_reserved_and_nobody_needs_now() {
        let store = World::new().store().expect("opens");
        let (mut shard, _) = ShardStore::open(&store, 0).expect("opens");
        let free = store.devices()[0].room().0;
        for sequence in 1..4 {
            let slot = store.devices()[0].allocate().expect("room");
            let at = Position { epoch: Epoch(1), sequence: Sequence(sequence) };
            shard.reserved.add(ONE, at, Place { device: store.devices()[0].id, slot }, Ticket(0));
        }
        shard.release_slots_of(ONE);
        assert_eq!((shard.reserved_slots(), store.devices()[0].room().0), (0, free));
    }

    #[test]
    fn a_row_from_before_a_slot_was_reserved_does_not_take_it() {
        let place = Place { device: 1, slot: 5 };
        let at = Position { epoch: Epoch(1), sequence: Sequence(10) };
        let mut reserved = Reservations::default();
        reserved.add(ONE, at, place, Ticket(1));
        reserved.adopted(ONE, Sequence(9), place);
        assert_eq!(reserved.place(ONE, at), Some(place));
        reserved.adopted(ONE, Sequence(10), place);
        assert_eq!(reserved.place(ONE, at), None);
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
            assert!(!shard.has_slots_to_adopt());
            append(&mut shard, entry(sequence));
            shard.poll(&mut Vec::new());
            shard.apply(ONE, &entry(sequence));
        }
        assert!(shard.has_slots_to_adopt() && shard.freeze_wanted());
        (17..20).for_each(|unreserved| shard.apply(ONE, &entry(unreserved)));
        assert!(shard.has_slots_to_adopt(), "journalled chunks do not delay the round");
        let extent = Extent::new(0, CHUNK_BYTES / 2, CHUNK_BYTES).expect("valid");
        let data = Payload::new(extent, Bytes::from(vec![1; extent.len() as usize]));
        let change = Change::Write { extent, data };
        (20..26).for_each(|n| shard.apply(ONE, &Entry { change: change.clone(), ..entry(n) }));
        assert!(!shard.has_slots_to_adopt());
    }

    #[test]
    fn a_device_that_is_four_fifths_full_still_takes_chunks_directly() {
        let world = World { capacity_bytes: 1_280 << 20, ..World::new() };
        let store = world.store().expect("opens");
        let take = |slots| (0..slots).all(|_| store.devices()[0].allocate().is_ok());
        assert!(take(1_024) && allocate_if_ample(&store, ONE, None, 0).is_some());
        assert!(take(127) && allocate_if_ample(&store, ONE, None, 0).is_none());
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
        assert_eq!(shard.reserved_slots(), 7);
    }
}
