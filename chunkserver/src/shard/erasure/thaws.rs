//! Turns coded chunks back into replicated ones: fetches a chunk, and offers it to the replica as a write.
//!
//! The replica holds the requests that wait for a thaw, and drops a thaw whose reference is gone.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tidewater_proto::{
    entry::Payload,
    erasure::{BaseState, ChunkSet},
    geometry::Extent,
    ids::{BaseId, ReplicaId},
    peer::{Refusal, Reply},
};

use super::Fetch;
use crate::{
    replica::{CodingEvent, Event, RequestId},
    shard::Shard,
    store::chunk_extent,
};

/// Thaws in progress per shard (INV-BOUND). Each holds one chunk from its fetch until its write is acknowledged.
const THAWS_MAX: usize = 16;
/// A drain starts a thaw only while fewer than this many are in progress, which leaves the rest to clients.
const DRAIN_THAWS_MAX: usize = 8;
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
    /// The chunks of draining bases that have no thaw yet.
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

    pub(super) fn want(&mut self, replica: ReplicaId, chunk: u32) {
        if self.known.insert((replica, chunk)) {
            self.wanted.push_back((replica, chunk));
        }
    }

    /// Replaces the chunks that are to be thawed in the background.
    pub(super) fn drain(&mut self, replica: ReplicaId, chunks: ChunkSet) {
        self.drains.insert(replica, chunks);
    }

    fn in_progress(&self) -> usize {
        self.known.len() - self.wanted.len()
    }

    fn has_started(&self, replica: ReplicaId) -> bool {
        self.known.range((replica, 0)..=(replica, u32::MAX)).next().is_some()
    }
}

impl Shard {
    pub(super) fn advance_thaws(&mut self) {
        while let Some((id, reply)) = self.erasure.thaws.replies.pop_front() {
            let Some(target) = self.erasure.thaws.writing.remove(&id) else { continue };
            let refusal = if let Reply::Refused(refusal) = reply { Some(refusal) } else { None };
            self.end_thaw(target, refusal);
        }
        while self.erasure.thaws.in_progress() < THAWS_MAX
            && let Some(target) = self.erasure.thaws.wanted.pop_front()
        {
            match self.base_at_tail(target) {
                Some(base) => self.start_thaw(target, base),
                None => self.end_thaw(target, None),
            }
        }
        self.advance_drains();
    }

    fn advance_drains(&mut self) {
        while self.erasure.thaws.in_progress() < DRAIN_THAWS_MAX
            && let Some((&replica, chunks)) = self.erasure.thaws.drains.first_key_value()
        {
            let Some(chunk) = chunks.iter().next() else {
                self.erasure.thaws.drains.remove(&replica);
                continue;
            };
            let target = (replica, chunk);
            let base = self.base_at_tail(target).filter(|base| self.is_draining(replica, *base));
            if let Some(base) = base.filter(|_| !self.erasure.thaws.known.contains(&target)) {
                if !self.pace.admit(self.now()) {
                    return;
                }
                self.erasure.thaws.known.insert(target);
                self.start_thaw(target, base);
            }
            self.erasure.thaws.drains.entry(replica).and_modify(|chunks| chunks.remove(chunk));
        }
    }

    fn base_at_tail(&self, (replica, chunk): Target) -> Option<BaseId> {
        self.owned.get(&replica)?.replica.coded_tail()?.base_of(chunk)
    }

    fn is_draining(&self, replica: ReplicaId, base: BaseId) -> bool {
        let record = self.owned.get(&replica).and_then(|o| self.records.get(&o.replica.segment()));
        record.and_then(|r| r.coding.base(base)).is_some_and(|b| b.state == BaseState::Draining)
    }

    fn thawed_extent(&self, chunk: u32) -> Extent {
        chunk_extent(chunk, self.segment_bytes).expect("a coded chunk lies in its segment")
    }

    fn start_thaw(&mut self, (replica, chunk): Target, base: BaseId) {
        self.fetch(replica, base, self.thawed_extent(chunk), Fetch::Thaw(replica, chunk));
    }

    pub(super) fn thaw_fetched(
        &mut self,
        target: Target,
        base: BaseId,
        result: Result<Payload, Refusal>,
    ) {
        match result {
            _ if self.base_at_tail(target) != Some(base) => self.end_thaw(target, None),
            Ok(data) => {
                self.erasure.thaws.fetched.push_back((target, base, data));
                self.write_thaws();
            }
            Err(refusal) => self.end_thaw(target, Some(refusal)),
        }
    }

    /// Offers fetched chunks to their replicas, under the same admission control as a client's writes.
    pub(in crate::shard) fn write_thaws(&mut self) {
        for _ in 0..self.erasure.thaws.fetched.len() {
            if !self.store.room() {
                return;
            }
            let Some((target, base, data)) = self.erasure.thaws.fetched.pop_front() else { return };
            let (replica, chunk) = target;
            let is_throttled = self.owned.get(&replica).is_none_or(|owned| {
                self.admission.is_throttled(&owned.replica, &self.store, &*self.clock)
            });
            if is_throttled {
                self.end_thaw(target, Some(Refusal::Busy));
            } else if self.store.delays_write(replica, self.thawed_extent(chunk)) {
                self.erasure.thaws.fetched.push_back((target, base, data));
            } else {
                let thaws = &mut self.erasure.thaws;
                thaws.last_request += 1;
                let id = RequestId(THAW_ID | thaws.last_request);
                thaws.writing.insert(id, target);
                self.announce_room();
                self.step(replica, Event::Coding(CodingEvent::Thaw { id, chunk, base, data }));
            }
        }
    }

    fn end_thaw(&mut self, target: Target, refusal: Option<Refusal>) {
        let (replica, chunk) = target;
        let thaws = &mut self.erasure.thaws;
        thaws.known.remove(&target);
        match refusal {
            Some(Refusal::Corrupt) => self.note_unreadable(replica, chunk),
            // The other chunks would probably fail too. The job resumes the drain after a pause.
            Some(_) => drop(thaws.drains.remove(&replica)),
            None if !thaws.drains.contains_key(&replica) && !thaws.has_started(replica) => {
                self.wake_drained(replica);
            }
            None => {}
        }
        self.step(replica, Event::Coding(CodingEvent::ThawEnded { chunk, refusal }));
        self.turn.notify_one();
    }
}
