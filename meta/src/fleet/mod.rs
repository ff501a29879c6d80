#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The leader's view of the chunkservers. The [`Detector`] collects evidence, and [`assess`] turns it into a
//! [`ServerStatus`]. Repair, placement and findings judge a server only by that status and by the picture of paths.
//!
//! All times come from the leader's monotonic clock, so clock skew between machines has no effect.

mod heartbeats;
pub(crate) mod latencies;
pub(crate) mod paths;
pub(crate) mod probation;
pub(crate) mod restarts;
pub(crate) mod slowness;
mod status;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::ids::{ReplicaId, ServerId};

use self::{
    heartbeats::{Gap, Heartbeats},
    latencies::Latencies,
    paths::{Paths, clients::ClientReports, sides::Sides},
    probation::{Probation, Standing},
    slowness::{Edge, Limits, Tiers},
};
pub(crate) use self::{
    heartbeats::{Heartbeat, Liveness, SLOW_TIMEOUTS},
    status::{ServerStatus, Statuses, assess},
};
use crate::state::ClusterState;

/// Milliseconds of the leader's monotonic clock.
pub(crate) type Millis = u64;

/// The evidence about the chunkservers that this node has collected in its latest term as the leader.
#[derive(Clone, Debug, Default)]
pub(crate) struct Detector {
    term: u64,
    pub(crate) heartbeats: Heartbeats,
    pub(crate) paths: Paths,
    pub(crate) clients: ClientReports,
    pub(crate) sides: Sides,
    latencies: Latencies,
    slowness: Tiers,
    /// Since when each replica on a live server has been waiting for its device.
    paused: BTreeMap<(ServerId, ReplicaId), Millis>,
    /// The returns from a crash or a silence since the last review.
    returns: Vec<(ServerId, Millis)>,
    /// The servers on probation as of the last review.
    standings: BTreeMap<ServerId, Standing>,
}

impl Detector {
    /// Creates a detector that declares a server dead after `dead_after` without a heartbeat.
    pub(crate) fn new(dead_after: Millis, now: Millis) -> Self {
        Self { heartbeats: Heartbeats::new(dead_after, now), ..Self::default() }
    }

    /// Starts leadership in `term` and gives every server a full failure timeout. Idempotent within a term,
    /// so both request handlers and the leader loop may call it.
    pub(crate) fn lead(&mut self, term: u64, now: Millis) {
        if term > self.term {
            *self = Self { term, heartbeats: self.heartbeats.next_term(now), ..Self::default() };
        }
    }

    pub(crate) fn heard(&mut self, server: ServerId, now: Millis, beat: Heartbeat) {
        let is_new_run = self.beat(server).is_some_and(|last| last.run != beat.run);
        self.latencies.heard(server, now, &beat.latencies, beat.backpressure);
        self.clients.heard(server, &beat, is_new_run, now);
        let gap = self.heartbeats.heard(server, now, beat);
        self.paths.heard(server, gap != Gap::None, now);
        if gap == Gap::Failure {
            self.returns.push((server, now));
        }
    }

    pub(crate) fn forget(&mut self, server: ServerId) {
        self.heartbeats.forget(server);
        self.latencies.forget(server);
        self.paths.forget(server);
    }

    /// The server's liveness, for a request handler that needs no other part of its status.
    pub(crate) fn judge(&self, server: ServerId, now: Millis) -> Liveness {
        self.heartbeats.judge(server, now)
    }

    /// The server's latest heartbeat in this term, if any.
    pub(crate) fn beat(&self, server: ServerId) -> Option<&Heartbeat> {
        self.heartbeats.beat(server)
    }

    /// Updates everything that depends on the passage of time. The planner calls this before each plan.
    ///
    /// The planner holds `probation`, because repair records its attempts there while heartbeats need the detector.
    pub(crate) fn review(&mut self, state: &ClusterState, probation: &mut Probation, now: Millis) {
        self.heartbeats.tick(now);
        let live = state.servers.keys().copied().filter(|&id| !self.judge(id, now).is_dead());
        let live: BTreeSet<_> = live.collect();
        self.paths.review(state, &live, now);
        for server in self.paths.refusing() {
            self.heartbeats.note_exit(server);
        }
        self.sides.review(state, !self.paths.picture().is_clear(), now);
        self.clients.review(state, now);

        let beats = live.iter().filter_map(|&server| Some((server, self.beat(server)?)));
        let paused = beats.flat_map(|(server, beat)| {
            beat.health.paused_replicas.iter().map(move |&replica| (server, ReplicaId(replica)))
        });
        self.paused = paused.map(|key| (key, *self.paused.get(&key).unwrap_or(&now))).collect();

        for (server, at) in self.returns.drain(..) {
            probation.returned(server, at);
        }
        let is_excused = |id| {
            !live.contains(&id) || self.beat(id).is_some_and(|beat| beat.low || beat.is_starved())
        };
        probation.prune(state, is_excused, now);
        self.standings = probation.standings(self.heartbeats.servers_heard(), now);
    }

    /// Returns the slow marks to change, as `(server, is_slow)`.
    pub(crate) fn compare_speeds(
        &mut self,
        state: &ClusterState,
        servers: &Statuses,
        limits: &Limits,
        now: Millis,
    ) -> Vec<(ServerId, bool)> {
        let edges = self.edges(now, limits.factor);
        self.slowness.judge(state, servers, &edges, limits, now)
    }

    fn edges(&mut self, now: Millis, factor: u64) -> Vec<Edge> {
        let mut edges = self.latencies.edges(now, factor);
        // Lost packets look like latency, but only the probes can show which end loses them.
        edges.retain(|edge| !self.paths.has_failed_lately(edge.observer, edge.subject));
        for edge in &mut edges {
            edge.is_observer_starved = self.beat(edge.observer).is_some_and(Heartbeat::is_starved);
        }
        edges
    }
}
