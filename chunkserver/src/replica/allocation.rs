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

use super::{Effect, Mark, Reason, Replica, Role, Time, requests::PendingWrite, room};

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
    /// When a write first asked for an eviction, since every member last had room.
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
enum Verdict {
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

impl<P: Clone> Replica<P> {
    fn has_full_member(&self) -> bool {
        self.any_room(Room::is_low)
    }

    fn any_room(&self, matches: impl Fn(Room) -> bool) -> bool {
        self.rooms().any(|(_, room)| matches(room))
    }

    /// The room of each replica that commits require, including this one. Empty unless this replica serves.
    fn rooms(&self) -> impl Iterator<Item = (ReplicaId, Room)> {
        let serving = if let Role::Serving(s) = &self.role { Some(s) } else { None };
        serving.into_iter().flat_map(|s| {
            s.required().map(|(replica, peer)| (replica, peer.room)).chain([(self.id, self.room)])
        })
    }

    /// Returns the refusal of a write for which a member has no space. It is `Busy` while an eviction may make room.
    fn refuse_or_evict(&mut self, now: Time, out: &mut Vec<Effect<P>>) -> Refusal {
        let ample = self.rooms().filter(|&(_, room)| room::is_ample(room)).count();
        let is_another_filling = self.any_room(|room| !room.is_low() && !room::is_ample(room));
        let timeout = match ample {
            2.. if !is_another_filling => self.timing.crowded(),
            // The server may have nothing else to evict, so the refusal must not take long.
            1 if self.rooms().count() == 2 => self.timing.shortage_hold(),
            _ => return Refusal::NoSpace,
        };
        let full = self.rooms().find(|(_, room)| room.is_low());
        let (Some((full, _)), Role::Serving(s)) = (full, &mut self.role) else {
            return Refusal::NoSpace;
        };
        let asked_at = &mut s.new_chunks.eviction_asked_at;
        // After a request that had no effect, writes fail at once for a while. Then it is worth another.
        asked_at.take_if(|at| now.since(*at) >= timeout + self.timing.crowded());
        if now.since(*asked_at.get_or_insert(now)) >= timeout {
            return Refusal::NoSpace;
        }
        // This rate limit is separate, so that a stream of writes cannot delay the removal of a silent member.
        let repeated_at = &mut s.new_chunks.eviction_repeated_at;
        if repeated_at.is_none_or(|at| now.since(at) >= self.timing.repeat) {
            *repeated_at = Some(now);
            let reason = Reason::Full;
            out.push(Effect::Propose { epoch: s.epoch, change: reason.change(full), reason });
        }
        Refusal::Busy
    }

    /// Whether commits require more replicas than the replication factor.
    fn is_oversized(&self) -> bool {
        let Role::Serving(s) = &self.role else { return false };
        self.record.as_ref().is_some_and(|record| 1 + s.required().count() > record.replicas)
    }

    /// Whether writes are waiting for space, or the shortage timer needs a tick.
    pub(super) fn awaits_room(&self) -> bool {
        let Role::Serving(s) = &self.role else { return false };
        let is_short = self.has_full_member() && self.is_oversized();
        let steady = if is_short { Shortage::Lasting } else { Shortage::None };
        !s.new_chunks.crowded.is_empty() || s.new_chunks.shortage != steady
    }

    /// Advances the shortage timer, and refuses the waiting writes when it expires.
    pub(super) fn time_shortage(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        let is_short = self.has_full_member() && self.is_oversized();
        let Role::Serving(s) = &mut self.role else { return };
        s.new_chunks.shortage = match s.new_chunks.shortage {
            _ if !is_short => Shortage::None,
            Shortage::None => Shortage::Since(now),
            Shortage::Since(at) if now.since(at) < self.timing.shortage_hold() => {
                Shortage::Since(at)
            }
            Shortage::Since(_) | Shortage::Lasting => Shortage::Lasting,
        };
        self.resume_allocations(now, out);
    }

    fn room_for(&self, fresh: &[u32], uses_reserve: bool) -> Verdict {
        let Role::Serving(s) = &self.role else { return Verdict::Go };
        let known = &s.new_chunks.under_way;
        let new = fresh.iter().filter(|chunk| !known.contains_key(chunk)).count();
        if new == 0 {
            return Verdict::Go;
        }
        if self.any_room(|room| if uses_reserve { room == Room::NONE } else { room.is_low() }) {
            let may_pass = self.is_oversized() && s.new_chunks.shortage != Shortage::Lasting;
            return if may_pass { Verdict::Wait } else { Verdict::Refuse };
        }
        let crowds =
            |room: Room, under_way: usize| under_way > 0 && under_way + new > room::window(room);
        let crowded = s.required().any(|(_, p)| crowds(p.room, s.new_chunks.behind(p.received)));
        if crowded { Verdict::Wait } else { Verdict::Go }
    }

    /// Returns the write if there is room for it. Otherwise queues or refuses it.
    pub(super) fn find_room(
        &mut self,
        now: Time,
        write: PendingWrite<P>,
        out: &mut Vec<Effect<P>>,
    ) -> Option<PendingWrite<P>> {
        let refusal = match self.room_for(&write.fresh, write.id.has(Mark::UsesReserve)) {
            Verdict::Go => return Some(write),
            Verdict::Refuse => self.refuse_or_evict(now, out),
            Verdict::Wait => {
                let Role::Serving(s) = &mut self.role else { return None };
                if s.new_chunks.crowded.len() < CROWDED_MAX {
                    s.new_chunks.crowded.push_back(write);
                    return None;
                }
                Refusal::Busy
            }
        };
        out.push(Effect::Reply(write.id, Reply::Refused(refusal)));
        None
    }

    /// Returns the refusal for a compare-and-write that cannot allocate `fresh` now. These requests are never
    /// queued.
    pub(super) fn no_room(
        &mut self,
        now: Time,
        fresh: &[u32],
        out: &mut Vec<Effect<P>>,
    ) -> Option<Refusal> {
        match self.room_for(fresh, false) {
            Verdict::Go => None,
            Verdict::Wait => Some(Refusal::Busy),
            Verdict::Refuse => Some(self.refuse_or_evict(now, out)),
        }
    }

    /// Handles a change in the local server's allowance for new chunks.
    pub(super) fn take_room(&mut self, now: Time, room: Room, out: &mut Vec<Effect<P>>) {
        if std::mem::replace(&mut self.room, room) == room {
            return;
        }
        match &self.role {
            Role::Following(_) => self.announce_room(out),
            Role::Serving(_) => self.resume_allocations(now, out),
            Role::Idle | Role::Activating(_) => {}
        }
    }

    /// Resumes writes that were waiting for an allowance, in arrival order.
    pub(super) fn resume_allocations(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        if !self.has_full_member()
            && let Role::Serving(s) = &mut self.role
        {
            s.new_chunks.eviction_asked_at = None;
        }
        loop {
            let Role::Serving(s) = &self.role else { return };
            let Some(first) = s.new_chunks.crowded.front() else { return };
            if self.room_for(&first.fresh, first.id.has(Mark::UsesReserve)) == Verdict::Wait {
                return;
            }
            let Role::Serving(s) = &mut self.role else { return };
            let Some(write) = s.new_chunks.crowded.pop_front() else { return };
            self.write_again(now, write, out);
        }
    }
}
