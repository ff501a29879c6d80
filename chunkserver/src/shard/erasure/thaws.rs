//! Turns coded chunks back into replicated ones: fetches a chunk, and offers it to the replica as a write.
//!
//! The replica holds the requests that wait for a thaw, and drops a thaw whose reference is gone.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tidewater_proto::{
    entry::Payload,
    erasure::{BaseState, ChunkSet},
    geometry::Extent,
    ids::{BaseId, ReplicaId, VolumeId},
    peer::{Refusal, Reply},
};

use super::{Context, Erasure, Fetch, Task};
use crate::{
    budget::Work,
    replica::{CodingEvent, Event, RequestId},
    shard::{Events, ShardEvent, admission::claimant},
    sharing::{Claimant, Holdings, SharedBudget},
    store::{Backpressure, chunk_extent},
};

/// Thaws in progress per shard (INV-BOUND). Each holds one chunk from its fetch until its write is acknowledged.
const THAWS: SharedBudget = SharedBudget { common: 16, reserve: 16, modest: 1 };
/// A drain starts a thaw only while fewer than this many are in progress, which leaves the rest to clients.
const DRAIN_THAWS_MAX: usize = 8;
/// The shares of those limits that one segment may use, so that a base whose fetches time out delays no other.
const SEGMENT_THAWS_MAX: usize = THAWS.common / 2;
const SEGMENT_DRAIN_THAWS_MAX: usize = DRAIN_THAWS_MAX / 2;
/// Set in the request ids of thaws. The higher bit marks any request that the shard makes to its own replicas.
const THAW_ID: u64 = 0b11 << 62;

/// A chunk of a local replica.
type Target = (ReplicaId, u32);

/// A shard's thaws.
#[derive(Default)]
pub(in crate::shard) struct Thaws {
    /// The chunks that clients wait for and that have no thaw yet, oldest first.
    wanted: VecDeque<Target>,
    /// The chunks in `wanted`, and those with a thaw in progress.
    known: BTreeSet<Target>,
    /// Number of thaws in progress, for each replica that has any.
    started: BTreeMap<ReplicaId, usize>,
    /// The chunks of draining bases that have no thaw yet. No set is empty.
    drains: BTreeMap<ReplicaId, ChunkSet>,
    /// Fetched chunks that wait for journal space.
    fetched: VecDeque<(Target, BaseId, Payload)>,
    writing: BTreeMap<RequestId, Target>,
    last_request: u64,
    /// Replies are handled later, because they arrive in the middle of a step.
    replies: VecDeque<(RequestId, Reply)>,
}

impl Thaws {
    pub(in crate::shard) fn is_thaw(id: RequestId) -> bool {
        id.0 & THAW_ID == THAW_ID
    }

    pub(in crate::shard) fn replied(&mut self, id: RequestId, reply: Reply) {
        self.replies.push_back((id, reply));
    }

    /// Queues one attempt to write each fetched chunk.
    pub(in crate::shard) fn queue_writes(&self, events: &mut Events) {
        for _ in 0..self.fetched.len() {
            events.push(ShardEvent::Erasure(Task::WriteThaw));
        }
    }

    /// Whether no thaw waits to be started or ended.
    pub(super) fn is_idle(&self) -> bool {
        self.replies.is_empty() && self.wanted.is_empty() && self.drains.is_empty()
    }

    pub(super) fn want(&mut self, replica: ReplicaId, chunk: u32) {
        if self.known.insert((replica, chunk)) {
            self.wanted.push_back((replica, chunk));
        }
    }

    /// Replaces the chunks that are to be thawed in the background.
    pub(super) fn drain(&mut self, replica: ReplicaId, chunks: ChunkSet) {
        self.drains.insert(replica, chunks);
    }

    /// The thaws in progress. A stalled replica's writes do not count, because the journal's limits cover them.
    fn holdings(&self, claimant: impl Fn(ReplicaId) -> Claimant) -> Holdings {
        let mut held = Holdings::default();
        for (&replica, &started) in &self.started {
            held.take(claimant(replica).volume, started);
        }
        for writer in self.writing.values().map(|&(replica, _)| claimant(replica)) {
            held.release(writer.volume, usize::from(writer.is_stalled));
        }
        held
    }

    fn started_by(&self, replica: ReplicaId) -> usize {
        self.started.get(&replica).copied().unwrap_or(0)
    }

    fn begin(&mut self, target: Target) {
        self.known.insert(target);
        *self.started.entry(target.0).or_default() += 1;
    }

    fn end(&mut self, target: Target) {
        self.known.remove(&target);
        self.started.entry(target.0).and_modify(|started| *started -= 1);
        self.started.retain(|_, started| *started > 0);
    }

    /// Begins the oldest wanted thaw that the limits allow.
    fn next_wanted(&mut self, claimant: impl Fn(ReplicaId) -> Claimant) -> Option<Target> {
        let held = self.holdings(&claimant);
        let may_start = |&(replica, _): &Target| {
            self.started_by(replica) < SEGMENT_THAWS_MAX
                && THAWS.admits(&held, claimant(replica), 1)
        };
        let place = self.wanted.iter().position(may_start)?;
        let target = self.wanted.remove(place)?;
        self.begin(target);
        Some(target)
    }

    /// The next chunk of a draining base, if the limits allow another thaw.
    fn next_drained(&self, claimant: impl Fn(ReplicaId) -> Claimant) -> Option<Target> {
        if self.holdings(claimant).total() >= DRAIN_THAWS_MAX {
            return None;
        }
        let mut drains = self.drains.iter();
        let (&replica, chunks) =
            drains.find(|(id, _)| self.started_by(**id) < SEGMENT_DRAIN_THAWS_MAX)?;
        Some((replica, chunks.iter().next()?))
    }

    fn leave_drain(&mut self, (replica, chunk): Target) {
        let Some(chunks) = self.drains.get_mut(&replica) else { return };
        chunks.remove(chunk);
        if chunks.is_empty() {
            self.drains.remove(&replica);
        }
    }
}

impl Context<'_> {
    /// The thaws of a removed replica count for volume 0 until they end. No volume has that id.
    fn claimant(&self, replica: ReplicaId) -> Claimant {
        self.replicas.get(replica).map_or(VolumeId(0).into(), |owned| claimant(owned, self.local))
    }

    fn base_at_tail(&self, (replica, chunk): Target) -> Option<BaseId> {
        self.replicas.get(replica)?.coded_tail()?.base_of(chunk)
    }

    fn is_draining(&self, replica: ReplicaId, base: BaseId) -> bool {
        let record = self.replicas.record_of(replica);
        record.and_then(|r| r.coding.base(base)).is_some_and(|b| b.state == BaseState::Draining)
    }

    fn thawed_extent(&self, chunk: u32) -> Extent {
        chunk_extent(chunk, self.local.segment_bytes).expect("a coded chunk lies in its segment")
    }
}

impl Erasure {
    /// Ends or starts one thaw and queues itself again. When there is none, starts the thaws of drains.
    pub(super) fn advance_thaws(&mut self, cx: &mut Context<'_>) {
        if let Some((id, reply)) = self.thaws.replies.pop_front() {
            let refusal = if let Reply::Refused(refusal) = reply { Some(refusal) } else { None };
            if let Some(target) = self.thaws.writing.remove(&id) {
                self.end_thaw(cx, target, refusal);
            }
        } else if let Some(target) = self.thaws.next_wanted(|id| cx.claimant(id)) {
            match cx.base_at_tail(target) {
                Some(base) => self.start_thaw(cx, target, base),
                None => self.end_thaw(cx, target, None),
            }
        } else {
            return self.advance_drains(cx);
        }
        cx.queue(Task::Thaws);
    }

    fn advance_drains(&mut self, cx: &mut Context<'_>) {
        while let Some(target @ (replica, chunk)) = self.thaws.next_drained(|id| cx.claimant(id)) {
            let base = cx.base_at_tail(target).filter(|base| cx.is_draining(replica, *base));
            if let Some(base) = base.filter(|_| !self.thaws.known.contains(&target)) {
                if !cx.pace.admit(
                    cx.contents.device_for(replica, chunk),
                    cx.local.now(),
                    Work::Code,
                ) {
                    return;
                }
                self.thaws.begin(target);
                self.start_thaw(cx, target, base);
            }
            self.thaws.leave_drain(target);
        }
    }

    fn start_thaw(&mut self, cx: &mut Context<'_>, (replica, chunk): Target, base: BaseId) {
        self.fetch(cx, Fetch { replica, base, extent: cx.thawed_extent(chunk), read: None });
    }

    pub(super) fn thaw_fetched(
        &mut self,
        cx: &mut Context<'_>,
        target: Target,
        base: BaseId,
        result: Result<Payload, Refusal>,
    ) {
        match result {
            _ if cx.base_at_tail(target) != Some(base) => self.end_thaw(cx, target, None),
            Ok(data) => {
                self.thaws.fetched.push_back((target, base, data));
                self.thaws.queue_writes(cx.events);
            }
            Err(refusal) => self.end_thaw(cx, target, Some(refusal)),
        }
    }

    /// Offers the oldest fetched chunk to its replica, under the same admission control as a client's writes.
    pub(super) fn write_thaw(&mut self, cx: &mut Context<'_>) {
        let fetched = self.thaws.fetched.pop_front_if(|_| cx.backpressure().room());
        let Some((target @ (replica, chunk), base, data)) = fetched else { return };
        let owned = cx.replicas.get(replica);
        let pressure = Backpressure::new(cx.contents, cx.journal, cx.destaging);
        if owned.is_none_or(|owned| cx.admission.is_throttled(owned, &pressure, cx.local)) {
            self.end_thaw(cx, target, Some(Refusal::Busy));
        } else if cx.contents.delays_write(replica, cx.thawed_extent(chunk)) {
            self.thaws.fetched.push_back((target, base, data));
        } else {
            self.thaws.last_request += 1;
            let id = RequestId(THAW_ID | self.thaws.last_request);
            self.thaws.writing.insert(id, target);
            cx.events.push(ShardEvent::AnnounceRoom);
            cx.events.step(replica, Event::Coding(CodingEvent::Thaw { id, chunk, base, data }));
        }
    }

    fn end_thaw(&mut self, cx: &mut Context<'_>, target: Target, refusal: Option<Refusal>) {
        let (replica, chunk) = target;
        let thaws = &mut self.thaws;
        thaws.end(target);
        match refusal {
            Some(Refusal::Corrupt) => self.note_unreadable(cx, replica, chunk),
            // The other chunks would probably fail too. The job resumes the drain after a pause.
            Some(_) => drop(thaws.drains.remove(&replica)),
            None if !thaws.drains.contains_key(&replica) && thaws.started_by(replica) == 0 => {
                self.wake_drained(cx, replica);
            }
            None => {}
        }
        cx.events.step(replica, Event::Coding(CodingEvent::ThawEnded { chunk, refusal }));
        cx.local.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one_volume(_: ReplicaId) -> Claimant {
        VolumeId(1).into()
    }

    #[test]
    fn thaws_that_cannot_commit_leave_room_for_another_volume() {
        let sound = ReplicaId(100);
        let claimant = |id: ReplicaId| Claimant { volume: VolumeId(id.0), is_stalled: id != sound };
        let mut thaws = Thaws::default();
        for id in 1..=THAWS.limit() as u64 {
            thaws.begin((ReplicaId(id), 0));
        }
        thaws.want(sound, 0);
        assert_eq!(thaws.next_wanted(claimant), None);
        thaws.writing.insert(RequestId(1), (ReplicaId(1), 0));
        assert_eq!(thaws.next_wanted(claimant), Some((sound, 0)));
    }

    /// INV-BOUND.
    #[test]
    fn thaws_are_bounded_and_one_segment_cannot_take_them_all() {
        let mut thaws = Thaws::default();
        for replica in (1..=3).map(ReplicaId) {
            (0..100).chain(0..100).for_each(|chunk| thaws.want(replica, chunk));
        }
        thaws.drain(ReplicaId(4), (0..100).collect());
        assert_eq!(thaws.next_drained(one_volume), Some((ReplicaId(4), 0)));
        let started: Vec<_> = std::iter::from_fn(|| thaws.next_wanted(one_volume)).collect();
        let first_of =
            |replica| (0..SEGMENT_THAWS_MAX as u32).map(move |c| (ReplicaId(replica), c));
        assert_eq!(started, first_of(1).chain(first_of(2)).collect::<Vec<_>>());
        assert_eq!(thaws.next_drained(one_volume), None, "clients come first");
        thaws.end((ReplicaId(2), 0));
        assert_eq!(
            [thaws.next_wanted(one_volume), thaws.next_wanted(one_volume)],
            [Some((ReplicaId(2), 8)), None]
        );
    }
}
