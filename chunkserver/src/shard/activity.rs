//! Delivers timer ticks only to replicas with work in progress, so that a tick's cost does not depend on the
//! number of replicas stored.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Bound,
    time::Duration,
};

use tidewater_proto::{
    entry::Payload,
    ids::{ReplicaId, SegmentId},
};

use super::Shard;
use crate::replica::{Event, Replica, Time};

/// Work allowed per tick, in follower ticks. When a server failure wakes thousands of replicas, they take
/// turns instead of starving client I/O.
const TICK_BUDGET: usize = 2_048;
/// Relative cost of ticking a primary, which sends messages.
const PRIMARY_COST: usize = 8;
/// Replicas that the patrol visits per tick, on average.
const PATROL_STEP: usize = 2;
/// Pause between two patrols.
const PATROL_PAUSE: Duration = Duration::from_secs(2);

/// Tracks which replicas are awake, that is, not [quiescent](Replica::is_quiescent).
#[derive(Default)]
pub(super) struct Activity {
    awake: BTreeSet<ReplicaId>,
    /// The members of `awake` in the order of their next tick.
    queue: VecDeque<ReplicaId>,
    /// The last replica that the current patrol visited.
    patrolled: Option<ReplicaId>,
    patrol_due: Time,
    /// The primaries, awake or not.
    pub(super) primaries: BTreeSet<(SegmentId, ReplicaId)>,
    ticked_at: Time,
    /// Time of the last detected event-loop stall.
    stalled_at: Time,
}

impl Activity {
    pub(super) fn new(now: Time) -> Self {
        Self { ticked_at: now, ..Self::default() }
    }

    /// Must follow every change to a replica. `led` is whether it was a primary before the change.
    pub(super) fn observe(&mut self, replica: &Replica<Payload>, led: bool, now: Time) {
        if replica.leads() && !led {
            self.primaries.insert((replica.segment(), replica.id()));
        } else if led && !replica.leads() {
            self.primaries.remove(&(replica.segment(), replica.id()));
        }
        if !replica.is_quiescent(now) && self.awake.insert(replica.id()) {
            self.queue.push_back(replica.id());
        }
    }

    /// Every awake replica, and any that became quiescent or was deleted since its last turn.
    pub(super) fn awake(&self) -> impl Iterator<Item = ReplicaId> {
        self.awake.iter().copied()
    }
}

impl Shard {
    /// Detects an event-loop stall, such as blocking I/O or suspension, and extends peer timeouts so that
    /// queued replies are read first.
    pub(super) fn detect_stall(&mut self) {
        let now = self.local.now();
        let activity = &mut self.replicas.activity;
        let before = std::mem::replace(&mut activity.ticked_at, now);
        let silence = self.local.timing.silence;
        // Extend at most once per silence timeout, so that repeated stalls cannot hide a dead peer.
        if now.since(before) < silence / 4 || now.since(activity.stalled_at) < silence {
            return;
        }
        activity.stalled_at = now;
        let ids: Vec<_> = activity.awake().collect();
        for id in ids {
            self.step(id, Event::StoodStill);
        }
    }

    pub(super) fn tick_awake(&mut self) {
        let now = self.local.now();
        let mut spent = 0;
        for _ in 0..self.replicas.activity.queue.len() {
            let Some(id) = self.replicas.activity.queue.pop_front() else { break };
            let Some(replica) = self.replicas.get(id).filter(|r| !r.is_quiescent(now)) else {
                self.replicas.activity.awake.remove(&id);
                continue;
            };
            spent += if replica.leads() { PRIMARY_COST } else { 1 };
            self.replicas.activity.queue.push_back(id);
            self.tick_replica(id);
            if spent >= TICK_BUDGET {
                break;
            }
        }
    }

    /// Ticks quiescent replicas in turn at a fixed rate. This finds faults that no event announces, such as a
    /// partition between two servers that both reach the metadata cluster.
    pub(super) fn patrol(&mut self) {
        let now = self.local.now();
        if now < self.replicas.activity.patrol_due {
            return;
        }
        for _ in 0..PATROL_STEP * self.replicas.burst(self.ticks) {
            let after = self.replicas.activity.patrolled.map_or(Bound::Unbounded, Bound::Excluded);
            let next = self.replicas.owned.range((after, Bound::Unbounded)).next();
            self.replicas.activity.patrolled = next.map(|(&id, _)| id);
            let Some(id) = self.replicas.activity.patrolled else {
                self.replicas.activity.patrol_due = now.after(PATROL_PAUSE);
                return;
            };
            self.tick_replica(id);
        }
    }

    fn tick_replica(&mut self, id: ReplicaId) {
        // Skip retired replicas: their peers may already be deleted, which is not a failure.
        if self.replicas.retired.contains_key(&id) {
            return;
        }
        if self.peers.is_saturated(&self.local)
            && self.replicas.get(id).is_some_and(Replica::leads)
            && let Some(record) = self.replicas.record_of(id)
        {
            for (peer, progress_at) in self.peers.saturated(record) {
                self.events.step(id, Event::Saturated { peer, progress_at });
            }
            self.drain();
        }
        self.step(id, Event::Tick);
    }
}
