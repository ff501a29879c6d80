//! Flow control for chunk allocation. Writing to an unallocated chunk uses space on every member, so each
//! acknowledgement states how many new chunks may be in flight. The primary queues writes beyond that
//! allowance, and refuses them while any member's allowance is zero. File system metadata is still admitted while
//! every such member has some of its reserve left.
//!
//! A set with more members than its replication factor is about to shrink, and a migration to a full server
//! is rolled back. Such a set therefore holds the writes for a limited time before it refuses them.
//!
//! If the other members have ample room, the primary asks meta to evict the full replica, and answers `Busy` meanwhile.
//! Meta may instead make room by evicting other segments' replicas, which is all that it can do for a set of two.
//!
//! A learner's allowance is ignored until its promotion begins. A learner without space falls behind.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::{BTreeMap, VecDeque};

use tidewater_proto::{
    ids::{ReplicaId, Sequence},
    peer::{Refusal, Reply, Room},
};

use super::{
    Effect, Mark, Reason, RecordView, Time,
    requests::{PendingWrite, RequestHandler},
    room,
    serving::Serving,
};

/// Maximum writes waiting for an allocation allowance.
const CROWDED_MAX: usize = 256;

/// Chunk allocations in flight, and the writes waiting to allocate.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct NewChunks<P> {
    /// The last uncommitted entry that writes to each new chunk.
    under_way: BTreeMap<u32, Sequence>,
    /// Writes waiting for an allowance, oldest first.
    crowded: VecDeque<PendingWrite<P>>,
    shortage: Shortage,
    /// When the primary first asked meta to evict a full replica. Cleared once every member has room again.
    eviction_asked_at: Option<Time>,
    eviction_repeated_at: Option<Time>,
}

/// How long an oversized set has had a member without space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Shortage {
    None,
    Since(Time),
    /// The set did not shrink in time, so writes to new chunks are refused.
    Lasting,
}

impl<P> Default for NewChunks<P> {
    fn default() -> Self {
        Self {
            under_way: BTreeMap::new(),
            crowded: VecDeque::new(),
            shortage: Shortage::None,
            eviction_asked_at: None,
            eviction_repeated_at: None,
        }
    }
}

/// Whether there is room for a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SpaceCheck {
    /// Every member has room.
    Go,
    /// Wait until a member acknowledges earlier allocations, or an oversized set shrinks.
    Wait,
    /// A member is out of space.
    Refuse,
}

impl<P> NewChunks<P> {
    /// Records that the entry at `at` allocates `chunks`.
    pub(super) fn sequenced(&mut self, chunks: &[u32], at: Sequence) {
        self.under_way.extend(chunks.iter().map(|&chunk| (chunk, at)));
    }

    /// Stops tracking the allocations that are now committed.
    pub(super) fn committed(&mut self, commit: Sequence) {
        if !self.under_way.is_empty() {
            self.under_way.retain(|_, at| *at > commit);
        }
    }

    /// Number of new chunks written by entries after `received`.
    pub(super) fn behind(&self, received: Sequence) -> usize {
        self.under_way.values().filter(|at| **at > received).count()
    }

    pub(super) fn drain_crowded(&mut self) -> impl Iterator<Item = PendingWrite<P>> {
        self.crowded.drain(..)
    }
}

impl<P> Serving<P> {
    /// Whether `matches` accepts the primary's `own` room, or the room of any peer that commits require.
    fn any_room(&self, own: Room, matches: impl Fn(Room) -> bool) -> bool {
        self.required().any(|(_, peer)| matches(peer.room)) || matches(own)
    }

    /// Whether commits require more replicas than the replication factor.
    fn is_oversized(&self, record: &RecordView) -> bool {
        1 + self.required().count() > record.replicas
    }

    /// Whether the set is oversized and has a member without space.
    fn is_short(&self, own: Room, record: &RecordView) -> bool {
        self.any_room(own, Room::is_low) && self.is_oversized(record)
    }

    /// Whether writes are waiting for space, or the shortage timer needs a tick.
    pub(super) fn awaits_room(&self, own: Room, record: &RecordView) -> bool {
        let steady = if self.is_short(own, record) { Shortage::Lasting } else { Shortage::None };
        !self.new_chunks.crowded.is_empty() || self.new_chunks.shortage != steady
    }
}

impl<P: Clone> RequestHandler<'_, P> {
    /// The room of each replica that commits require, including this one.
    fn rooms(&self) -> impl Iterator<Item = (ReplicaId, Room)> {
        let peers = self.serving.required().map(|(replica, peer)| (replica, peer.room));
        peers.chain([(self.log.id, self.room)])
    }

    /// Returns the refusal of a write for which a member has no space. It is `Busy` while an eviction may make room.
    fn refuse_or_evict(&mut self) -> Refusal {
        let ample = self.rooms().filter(|&(_, room)| room::is_ample(room)).count();
        let is_another_filling =
            self.serving.any_room(self.room, |room| !room.is_low() && !room::is_ample(room));
        let timeout = match ample {
            2.. if !is_another_filling => self.timing.crowded(),
            // In a set of two, meta can only evict other segments' replicas. There may be none, so the timeout is short.
            1 if self.rooms().count() == 2 => self.timing.shortage_hold(),
            _ => return Refusal::NoSpace,
        };
        let Some((full, _)) = self.rooms().find(|(_, room)| room.is_low()) else {
            return Refusal::NoSpace;
        };
        let asked_at = &mut self.serving.new_chunks.eviction_asked_at;
        // If an eviction request had no effect, writes fail at once for a while. Then the primary requests another eviction.
        asked_at.take_if(|at| self.now.since(*at) >= timeout + self.timing.crowded());
        if self.now.since(*asked_at.get_or_insert(self.now)) >= timeout {
            return Refusal::NoSpace;
        }
        // Evictions have their own rate limit, so that a stream of writes cannot delay the removal of a silent member.
        let repeated_at = &mut self.serving.new_chunks.eviction_repeated_at;
        if repeated_at.is_none_or(|at| self.now.since(at) >= self.timing.repeat) {
            *repeated_at = Some(self.now);
            let reason = Reason::Full;
            let epoch = self.serving.epoch;
            self.out.push(Effect::Propose { epoch, change: reason.change(full), reason });
        }
        Refusal::Busy
    }

    /// Advances the shortage timer, and refuses the waiting writes when it expires.
    pub(super) fn time_shortage(&mut self) {
        let is_short = self.serving.is_short(self.room, self.record);
        self.serving.new_chunks.shortage = match self.serving.new_chunks.shortage {
            _ if !is_short => Shortage::None,
            Shortage::None => Shortage::Since(self.now),
            Shortage::Since(at) if self.now.since(at) < self.timing.shortage_hold() => {
                Shortage::Since(at)
            }
            Shortage::Since(_) | Shortage::Lasting => Shortage::Lasting,
        };
        self.resume_allocations();
    }

    fn room_for(&self, fresh: &[u32], uses_reserve: bool) -> SpaceCheck {
        let s = &*self.serving;
        let known = &s.new_chunks.under_way;
        let new = fresh.iter().filter(|chunk| !known.contains_key(chunk)).count();
        if new == 0 {
            return SpaceCheck::Go;
        }
        let is_full = |room: Room| if uses_reserve { room == Room::NONE } else { room.is_low() };
        if s.any_room(self.room, is_full) {
            let may_pass =
                s.is_oversized(self.record) && s.new_chunks.shortage != Shortage::Lasting;
            return if may_pass { SpaceCheck::Wait } else { SpaceCheck::Refuse };
        }
        let crowds =
            |room: Room, under_way: usize| under_way > 0 && under_way + new > room::window(room);
        let crowded = s.required().any(|(_, p)| crowds(p.room, s.new_chunks.behind(p.received)));
        if crowded { SpaceCheck::Wait } else { SpaceCheck::Go }
    }

    /// Returns the write if there is room for it. Otherwise queues or refuses it.
    pub(super) fn find_room(&mut self, write: PendingWrite<P>) -> Option<PendingWrite<P>> {
        let refusal = match self.room_for(&write.fresh, write.id.has(Mark::UsesReserve)) {
            SpaceCheck::Go => return Some(write),
            SpaceCheck::Refuse => self.refuse_or_evict(),
            SpaceCheck::Wait => {
                if self.serving.new_chunks.crowded.len() < CROWDED_MAX {
                    self.serving.new_chunks.crowded.push_back(write);
                    return None;
                }
                Refusal::Busy
            }
        };
        self.out.push(Effect::Reply(write.id, Reply::Refused(refusal)));
        None
    }

    /// Returns the refusal for a compare-and-write that cannot allocate `fresh` now. These requests are never
    /// queued.
    pub(super) fn no_room(&mut self, fresh: &[u32]) -> Option<Refusal> {
        match self.room_for(fresh, false) {
            SpaceCheck::Go => None,
            SpaceCheck::Wait => Some(Refusal::Busy),
            SpaceCheck::Refuse => Some(self.refuse_or_evict()),
        }
    }

    /// Resumes writes that were waiting for an allowance, in arrival order.
    pub(super) fn resume_allocations(&mut self) {
        if !self.serving.any_room(self.room, Room::is_low) {
            self.serving.new_chunks.eviction_asked_at = None;
        }
        while let Some(first) = self.serving.new_chunks.crowded.front() {
            if self.room_for(&first.fresh, first.id.has(Mark::UsesReserve)) == SpaceCheck::Wait {
                return;
            }
            let Some(write) = self.serving.new_chunks.crowded.pop_front() else { return };
            self.write_again(write);
        }
    }
}
