//! Admission control: queues or refuses client writes when the journal is short of space.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use tidewater_proto::{
    entry::Payload,
    ids::{ReplicaId, Sequence},
    peer::{Action, Refusal, Request},
};

use super::Local;
use crate::{
    replica::{Replica, RequestId, Time},
    sharing::{Claimant, Holdings, SharedBudget},
    store::Backpressure,
};

/// Limit on the size of each queue (INV-BOUND).
const QUEUED_BYTES: SharedBudget =
    SharedBudget { common: 32 << 20, reserve: 8 << 20, modest: 512 << 10 };
/// The least that a queued write counts, which bounds their number.
const WRITE_BYTES_MIN: usize = 32 << 10;
/// A replica that commits nothing for this long may not use the remaining journal space.
const STUCK_AFTER: Duration = Duration::from_millis(250);

/// Backpressure state of one shard.
#[derive(Default)]
pub(super) struct Admission {
    /// Writes waiting for room in the store, oldest first.
    queue: Queue,
    /// Writes waiting for a slow device. Writes to other devices overtake them.
    slow: Queue,
    /// Each replica's oldest uncommitted entry and when it was first seen. Updated only while the journal is filling.
    oldest_uncommitted: BTreeMap<ReplicaId, (Sequence, Time)>,
}

#[derive(Default)]
struct Queue {
    writes: VecDeque<(RequestId, Request<Payload>)>,
    bytes: Holdings,
}

impl Queue {
    fn push(&mut self, id: RequestId, request: Request<Payload>) -> Result<(), Refusal> {
        let bytes = payload_bytes(&request).max(WRITE_BYTES_MIN);
        if !QUEUED_BYTES.admits(&self.bytes, request.segment.volume, bytes) {
            return Err(Refusal::Busy);
        }
        self.bytes.take(request.segment.volume, bytes);
        self.writes.push_back((id, request));
        Ok(())
    }

    fn pop_if(&mut self, ready: impl FnOnce() -> bool) -> Option<(RequestId, Request<Payload>)> {
        let (id, request) = self.writes.pop_front_if(|_| ready())?;
        self.bytes.release(request.segment.volume, payload_bytes(&request).max(WRITE_BYTES_MIN));
        Some((id, request))
    }
}

impl Admission {
    /// Whether to refuse writes to `replica` to save journal space for other segments: the journal is filling,
    /// and the replica has stopped committing or exceeds its share.
    pub(super) fn is_throttled(
        &mut self,
        replica: &Replica<Payload>,
        pressure: &Backpressure<'_>,
        local: &Local,
    ) -> bool {
        if pressure.has_room_to_spare() {
            return false;
        }
        let id = replica.id();
        let now = local.now();
        let first = replica.uncommitted().next().map(|entry| entry.position.sequence);
        let unchanged = self.oldest_uncommitted.remove(&id).filter(|(at, _)| Some(*at) == first);
        let oldest = unchanged.or(first.map(|first| (first, now)));
        self.oldest_uncommitted.extend(oldest.map(|oldest| (id, oldest)));
        oldest.is_some_and(|(_, since)| now.since(since) >= STUCK_AFTER)
            || claimant(replica, local).is_stalled
            || pressure.has_more_than_its_share(id)
    }

    /// Whether a new write must wait, either for room or behind earlier writes.
    pub(super) fn must_queue(&self, pressure: &Backpressure<'_>) -> bool {
        !pressure.room() || !self.queue.writes.is_empty()
    }

    /// Queues a write, or refuses it as busy if the queue is full.
    pub(super) fn enqueue(
        &mut self,
        id: RequestId,
        request: Request<Payload>,
        is_slow: bool,
    ) -> Result<(), Refusal> {
        let queue = if is_slow { &mut self.slow } else { &mut self.queue };
        queue.push(id, request)
    }

    /// Takes the oldest queued write if the store has room.
    pub(super) fn dequeue(
        &mut self,
        pressure: &Backpressure<'_>,
    ) -> Option<(RequestId, Request<Payload>)> {
        let slow = self.slow.pop_if(|| pressure.has_room_for_slow_writes());
        slow.or_else(|| self.queue.pop_if(|| pressure.room()))
    }

    /// Takes a queued write while the store waits for space. The caller refuses it, so that its client can give it up.
    pub(super) fn reject(&mut self, pressure: &Backpressure<'_>) -> Option<RequestId> {
        let waits = || pressure.waits_for_space();
        self.slow.pop_if(waits).or_else(|| self.queue.pop_if(waits)).map(|(id, _)| id)
    }

    /// Stops tracking a replica that the shard no longer runs.
    pub(super) fn forget(&mut self, id: ReplicaId) {
        self.oldest_uncommitted.remove(&id);
    }
}

/// Describes a replica to the shard's budgets.
pub(super) fn claimant(replica: &Replica<Payload>, local: &Local) -> Claimant {
    Claimant { volume: replica.segment().volume, is_stalled: replica.is_stalled(local.now()) }
}

pub(super) fn payload_bytes(request: &Request<Payload>) -> usize {
    match &request.action {
        Action::Write { data, .. } | Action::CopyUp { data, .. } => data.data.len(),
        Action::Compare { expect, data, .. } => expect.data.len() + data.data.len(),
        Action::Read { .. }
        | Action::Zero { .. }
        | Action::Flush { .. }
        | Action::ReadSnapshot { .. }
        | Action::Locate(_)
        | Action::Visits
        | Action::MapSnapshot { .. }
        | Action::Copy { .. }
        | Action::Extents { .. } => 0,
    }
}
