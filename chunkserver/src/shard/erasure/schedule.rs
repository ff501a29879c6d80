//! Decides when each replica's coding job runs. A job that has nothing to wait for has no timer.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tidewater_proto::ids::ReplicaId;

use crate::{clock::Clock, replica::Time};

/// A job runs this long after a commit, so continuous writes cost one run per interval.
const AFTER_COMMIT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Schedule {
    due: BTreeMap<ReplicaId, Time>,
    /// The entries of `due`, by time.
    timers: BTreeSet<(Time, ReplicaId)>,
    /// The replicas whose next commit must bring their job's timer forward.
    watched: BTreeSet<ReplicaId>,
}

impl Schedule {
    /// Runs the job no later than `at`.
    pub(super) fn wake(&mut self, replica: ReplicaId, at: Time) {
        let due = self.due.entry(replica).or_insert(at);
        self.timers.remove(&(*due, replica));
        *due = at.min(*due);
        self.timers.insert((*due, replica));
    }

    /// Runs the job at `until`, or soon after the replica's next commit.
    pub(super) fn sleep(&mut self, replica: ReplicaId, until: Option<Time>) {
        self.watched.insert(replica);
        if let Some(until) = until {
            self.wake(replica, until);
        }
    }

    pub(super) fn committed(&mut self, replica: ReplicaId, clock: &dyn Clock) {
        if self.watched.remove(&replica) {
            self.wake(replica, clock.now().after(AFTER_COMMIT));
        }
    }

    /// The job that has been due for longest.
    pub(super) fn due(&self, clock: &dyn Clock) -> Option<ReplicaId> {
        self.timers.first().filter(|(at, _)| *at <= clock.now()).map(|&(_, replica)| replica)
    }

    /// Takes the job that has been due for longest.
    pub(super) fn pop(&mut self, clock: &dyn Clock) -> Option<ReplicaId> {
        let replica = self.due(clock)?;
        self.timers.pop_first();
        self.due.remove(&replica);
        self.watched.remove(&replica);
        Some(replica)
    }
}
