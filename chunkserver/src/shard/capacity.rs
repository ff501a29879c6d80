//! Free-space accounting in chunks. Destaging must never run out of slots, so writes to new chunks are
//! throttled and then refused before the devices fill. All shards apply the same thresholds to the same pool, so
//! they stop taking new chunks together.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeSet;

use tidewater_proto::{
    entry::{Change, Payload},
    geometry::{CHUNK_BYTES, Extent, PAYLOAD_BYTES_MAX},
    ids::ReplicaId,
    peer::Room,
};

use crate::{
    replica::room,
    store::{Budget, Contents, pool::Account, spare_chunks},
};

/// About `1 / KEPT_SHARE` of the capacity is reserved for in-flight writes, on top of the destage reserve.
const KEPT_SHARE: u64 = 32;
/// Maximum new chunks in flight per replica while space is limited.
const WINDOW_MAX: u64 = 16;
/// Most chunks that one entry writes. Every shard may admit an entry at the same instant, against the same free space.
const ENTRY_CHUNKS_MAX: u64 = PAYLOAD_BYTES_MAX / CHUNK_BYTES + 1;
/// While space is limited, new chunks are destaged early once they amount to this fraction of the capacity and to
/// [`PROMISED_MIN`].
const PROMISED_SHARE: u64 = 64;
const PROMISED_MIN: u64 = 64;
/// Room is ample while `1 / AMPLE_SHARE` of the capacity is free for new data. Servers that fill up at the same rate
/// differ by less than this margin.
const AMPLE_SHARE: u64 = 16;

/// Free space at the last measurement, and the chunks claimed against it.
#[derive(Debug, Default)]
pub(super) struct Space {
    account: Account,
    /// Whether the other shards' claims count against `free`.
    is_shared: bool,
    free: u64,
    claimed: BTreeSet<(ReplicaId, u32)>,
    /// See [`Budget::unavailable`].
    unavailable: u64,
    /// Chunks reserved for destaging.
    slack: u64,
    /// File system metadata may take new chunks above this level. The space from here to `low` is the metadata reserve.
    reserve_end: u64,
    /// New chunks are refused at or below this level, so that in-flight writes still fit above `slack`.
    low: u64,
    /// At or above this level every replica could fill its segment, so no limit applies.
    plenty: u64,
    /// At or above this level, room is ample: a replica set may evict a full member and continue on this server.
    ample: u64,
    window: u32,
}

impl Space {
    pub(super) fn new(account: Account) -> Self {
        Self { account, ..Self::default() }
    }

    /// Resets the accounting from a measurement and the chunks that uncommitted entries will allocate.
    pub(super) fn look(
        &mut self,
        budget: Budget,
        segment_chunks: u64,
        claimed: BTreeSet<(ReplicaId, u32)>,
    ) {
        let Budget { capacity, shards, .. } = budget;
        let kept = capacity / KEPT_SHARE;
        let copies = budget.replicas.max(1);
        // The reserve is computed from the total before it is divided among the replicas, so that adding one never lowers it.
        let windows = kept.min(copies * WINDOW_MAX.min(segment_chunks)).max(copies);
        let window = windows / copies;
        self.is_shared = shards > 1;
        self.free = budget.free;
        self.claimed = claimed;
        self.unavailable = budget.unavailable;
        let spare = spare_chunks(capacity / shards);
        let slack = |divisor| shards * spare.div_ceil(divisor) + (shards - 1) * ENTRY_CHUNKS_MAX;
        self.low = slack(1) + windows;
        // Destaging can work with fewer spare slots by committing more often. File system metadata may therefore take
        // half of the spare slots, and in-flight writes another quarter.
        self.reserve_end = slack(2);
        self.slack = slack(4);
        self.plenty = self.low + copies * segment_chunks;
        self.ample = self.low + (capacity / AMPLE_SHARE).max(WINDOW_MAX);
        self.window = window as u32;
    }

    /// Reserves space for an unallocated chunk that is about to be written.
    pub(super) fn claim(&mut self, replica: ReplicaId, chunk: u32) {
        if self.claimed.insert((replica, chunk)) {
            self.account.charge();
        }
    }

    /// Whether space is already reserved for the chunk.
    pub(super) fn is_claimed(&self, replica: ReplicaId, chunk: u32) -> bool {
        self.claimed.contains(&(replica, chunk))
    }

    fn left(&self) -> u64 {
        self.left_of(self.free)
    }

    fn left_of(&self, free: u64) -> u64 {
        let others = if self.is_shared { self.account.others().slots } else { 0 };
        free.saturating_sub(self.claimed.len() as u64 + others)
    }

    /// Number of new chunks that each replica may have in flight.
    pub(super) fn room(&self) -> Room {
        match self.left() {
            left if left <= self.low => Room::NONE,
            left if left < self.plenty => Room(self.window),
            _ => Room::ANY,
        }
    }

    /// The [room](Self::room) for clients' writes, which alone may use the metadata reserve.
    pub(super) fn client_room(&self) -> Room {
        match self.room() {
            Room::NONE if self.left() > self.reserve_end => Room::RESERVE,
            room => room,
        }
    }

    /// The [room for clients](Self::client_room), marked if it is ample.
    pub(super) fn announcement(&self) -> Room {
        let room = self.client_room();
        let is_ample = !room.is_low() && self.left() >= self.ample;
        if is_ample { room::ample(room) } else { room }
    }

    /// Whether new chunks should be destaged now. Until they have slots, the devices under-report their usage, which
    /// misleads placement and the space forecast.
    pub(super) fn hides_use(&self, budget: Budget) -> bool {
        match self.room() {
            Room::ANY => false,
            Room::NONE => budget.promised > 0,
            _ => {
                budget.promised
                    >= (budget.capacity / budget.shards / PROMISED_SHARE).max(PROMISED_MIN)
            }
        }
    }

    /// Whether only the destage reserve is left, so that even in-flight writes cannot allocate.
    ///
    /// A full file system does not count. It fills without warning, and dropping an entry that is already in flight
    /// would stall its segment, whereas an accepted entry can wait in the journal.
    pub(super) fn is_full(&self) -> bool {
        self.left_of(self.free + self.unavailable) <= self.slack
    }
}

/// The unallocated chunks that `change` writes to.
pub(super) fn unallocated(
    contents: &Contents,
    id: ReplicaId,
    change: &Change<Payload>,
) -> impl Iterator<Item = u32> {
    let chunks = change.written().map_or(0..0, Extent::chunks);
    chunks.filter(move |&chunk| !contents.holds(id, chunk))
}

#[cfg(test)]
mod tests {
    use super::*;

    const COPIES: u64 = 10;

    fn budget(free: u64, capacity: u64, replicas: u64) -> Budget {
        Budget { capacity, shards: 1, replicas, free, ..Budget::default() }
    }

    fn look(free: u64) -> Budget {
        budget(free, 16_384, COPIES)
    }

    #[test]
    fn advertised_room_shrinks_and_grows_with_free_space() {
        let mut space = Space::default();
        let mut room = |free| {
            space.look(look(free), 1_024, BTreeSet::new());
            (space.room(), space.is_full())
        };
        assert_eq!(room(16_384), (Room::ANY, false));
        assert_eq!(room(10_000), (Room(16), false));
        assert_eq!(room(256 + 160), (Room::NONE, false));
        assert_eq!(room(64), (Room::NONE, true));
        assert_eq!(room(256 + 161), (Room(16), false));
    }

    #[test]
    fn the_metadata_reserve_opens_when_data_is_refused_and_closes_before_entries_are_dropped() {
        let mut space = Space::default();
        let mut room = |free| {
            space.look(look(free), 1_024, BTreeSet::new());
            (space.client_room(), space.is_full())
        };
        assert_eq!(room(256 + 161), (Room(16), false));
        assert_eq!(room(256 + 160), (Room::RESERVE, false));
        assert_eq!(room(128), (Room::NONE, false));
        assert_eq!(room(64), (Room::NONE, true));
    }

    /// INV-BOUND: when space runs low, all permitted in-flight writes fit without using the destage reserve.
    #[test]
    fn writes_in_flight_still_fit_when_space_runs_out() {
        for share in [4, 64, 200, 1 << 10, 1 << 14, 1 << 22] {
            for copies in [1, 3, 100, 1_000] {
                let mut space = Space::default();
                let mut free = share;
                let at = |free| budget(free, share, copies);
                space.look(at(free), 1_024, BTreeSet::new());
                while space.room() != Room::NONE {
                    free -= 1;
                    space.look(at(free), 1_024, BTreeSet::new());
                }
                let under_way = copies * u64::from(space.window);
                let fits = free >= under_way + spare_chunks(share) || free == share;
                assert!(fits, "{share} {copies}: {space:?}");
            }
        }
    }

    #[test]
    fn room_is_ample_only_well_above_the_reserve() {
        let mut space = Space::default();
        let mut is_ample = |free| {
            space.look(look(free), 1_024, BTreeSet::new());
            room::is_ample(space.announcement())
        };
        assert!(is_ample(16_384));
        assert!(is_ample(256 + 160 + 1_024));
        assert!(!is_ample(256 + 160 + 1_023));
    }

    #[test]
    fn a_new_replica_does_not_reopen_a_full_server() {
        let mut space = Space::default();
        for replicas in 1..40 {
            space.look(budget(32, 512, replicas), 16, BTreeSet::new());
            assert_eq!(space.room(), Room::NONE, "{replicas}");
        }
    }

    #[test]
    fn a_chunk_claim_reduces_room_immediately_and_only_once() {
        let mut space = Space::default();
        space.look(look(256 + 160 + 2), 1_024, BTreeSet::from([(ReplicaId(1), 7)]));
        assert_eq!(space.room(), Room(16));
        space.claim(ReplicaId(1), 7);
        assert_eq!(space.room(), Room(16), "it was claimed before");
        space.claim(ReplicaId(2), 7);
        assert_eq!(space.room(), Room::NONE);
        assert!(space.is_claimed(ReplicaId(2), 7) && !space.is_claimed(ReplicaId(2), 8));
    }

    #[test]
    fn an_empty_device_accepts_its_first_chunks() {
        let mut space = Space::default();
        for share in [8, 64, 128] {
            space.look(budget(share, share, 2), 1, BTreeSet::new());
            assert_ne!(space.room(), Room::NONE, "{share}: {space:?}");
        }
    }
}
