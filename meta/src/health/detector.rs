#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Heartbeat-based failure detection. All times come from the leader's monotonic clock, so clock skew between
//! machines has no effect.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidewater_proto::{
    feature_level::OLDEST,
    ids::{RunId, SegmentId, ServerId},
    rpc,
};

use crate::{
    health::{
        clients::ClientReports,
        headroom::Headroom,
        instability::{Gap, Instability},
        latencies::{Latencies, Sample},
        load_map::LoadMap,
        paths::Paths,
        readers::Readers,
        restarts::Restarts,
        sides::Sides,
        slowness::Edge,
        space::SpaceMap,
    },
    state::rows::Device,
};

/// Milliseconds of the leader's monotonic clock.
pub(crate) type Millis = u64;

/// A server's liveness as judged by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Liveness {
    Alive,
    /// No heartbeat for half the failure timeout.
    Suspect,
    /// The server announced a shutdown and is treated as dead.
    Leaving,
    /// No heartbeat for the full failure timeout.
    Dead {
        /// Time of the last heartbeat, or the start of the grace period if later.
        since: Millis,
    },
}

impl Liveness {
    pub(crate) fn is_dead(self) -> bool {
        matches!(self, Self::Leaving | Self::Dead { .. })
    }
}

/// The contents of a chunkserver's heartbeat.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Heartbeat {
    pub(crate) run: RunId,
    pub(crate) devices: Vec<Device>,
    /// Peers from which the server recently received data-plane traffic.
    pub(crate) hears: BTreeSet<ServerId>,
    pub(crate) load: f64,
    /// The server is low on space and rejects new data.
    pub(crate) low: bool,
    /// The server is shutting down.
    pub(crate) leaving: bool,
    /// The highest feature level that the server supports, if this build supports a higher one.
    pub(crate) older_level: Option<u32>,
    /// Latencies observed since the previous heartbeat.
    pub(crate) latencies: Vec<Sample>,
    pub(crate) backpressure: rpc::Backpressure,
    pub(crate) health: rpc::ProcessHealth,
}

#[derive(Clone, Debug)]
struct Seen {
    at: Millis,
    beat: Heartbeat,
}

/// Tracks the latest heartbeat of each chunkserver.
#[derive(Clone, Debug)]
pub(crate) struct Detector {
    dead_after: Millis,
    /// Start of the grace period after an election or a local stall. Timeouts run from here at the earliest.
    grace_from: Millis,
    /// The deadline for servers to convert their data directories after an old cluster's feature level was raised.
    converted_by: Millis,
    last_tick: Millis,
    term: u64,
    seen: BTreeMap<ServerId, Seen>,
    restarts: Restarts,
    instability: Instability,
    pub(crate) clients: ClientReports,
    pub(crate) paths: Paths,
    pub(crate) sides: Sides,
    /// The full server for which a write to each segment waits, until the planner has taken the request.
    pub(crate) awaited_space: BTreeMap<SegmentId, ServerId>,
    /// The servers chosen for segments whose placement is being committed, the primary first.
    pub(crate) placing: BTreeMap<SegmentId, Vec<ServerId>>,
    /// The highest server id before the first join of this term. A server with a higher id is new, and counts as dead
    /// until its first heartbeat.
    joined_after: Option<ServerId>,
    latencies: Latencies,
    /// Every meta node computes this forecast and `space_map`, so both are already valid when this node becomes the leader.
    headroom: Headroom,
    space_map: Arc<SpaceMap>,
    /// Every meta node also tracks the readers.
    pub(crate) readers: Arc<Readers>,
    /// The Unix times at which operators chose primaries, within the planner's cooldown.
    pub(crate) moved_by_operator: BTreeMap<SegmentId, u64>,
    /// The space that jobs other than migrations have yet to fill.
    reserved: BTreeMap<ServerId, u64>,
}

impl Detector {
    /// Creates a detector that declares a server dead after `dead_after` without a heartbeat.
    pub(crate) fn new(dead_after: Millis, now: Millis) -> Self {
        Self {
            dead_after,
            grace_from: now,
            converted_by: 0,
            last_tick: now,
            term: 0,
            seen: BTreeMap::new(),
            restarts: Restarts::default(),
            instability: Instability::default(),
            clients: ClientReports::default(),
            paths: Paths::default(),
            sides: Sides::default(),
            awaited_space: BTreeMap::new(),
            placing: BTreeMap::new(),
            joined_after: None,
            latencies: Latencies::default(),
            headroom: Headroom::default(),
            space_map: Arc::default(),
            readers: Arc::default(),
            moved_by_operator: BTreeMap::new(),
            reserved: BTreeMap::new(),
        }
    }

    pub(crate) fn set_reserved(&mut self, reserved: BTreeMap<ServerId, u64>) {
        self.reserved = reserved;
    }

    /// The bytes on `server` that jobs other than migrations have yet to fill.
    pub(crate) fn reserved(&self, server: ServerId) -> u64 {
        self.reserved.get(&server).copied().unwrap_or_default()
    }

    /// Starts leadership in `term` and gives every server a full failure timeout. Idempotent within a term,
    /// so both request handlers and the leader loop may call it.
    pub(crate) fn lead(&mut self, term: u64, now: Millis) {
        if term > self.term {
            self.term = term;
            self.grace_from = now;
            self.last_tick = now;
            self.seen.clear();
            self.restarts = Restarts::default();
            self.instability = Instability::default();
            self.clients = ClientReports::default();
            self.paths = Paths::default();
            self.sides = Sides::default();
            self.joined_after = None;
            self.latencies = Latencies::default();
        }
    }

    /// Must be called regularly. A long gap means that this process stalled and missed heartbeats, so the
    /// grace period restarts.
    pub(crate) fn tick(&mut self, now: Millis) {
        if now.saturating_sub(self.last_tick) > self.dead_after / 2 {
            self.grace_from = now;
        }
        self.last_tick = now;
    }

    /// Starts the failure timeout at `until` for the servers that have not reported with a current release.
    pub(crate) fn await_conversions(&mut self, until: Millis) {
        self.converted_by = until;
    }

    /// Counts every server after `newest` as dead until it reports that it is serving. Must precede the proposal that
    /// adds a server, or the grace period would cover the new row.
    pub(crate) fn expect_new_server(&mut self, term: u64, now: Millis, newest: ServerId) {
        self.lead(term, now);
        self.joined_after.get_or_insert(newest);
    }

    /// Records that a known server has registered a new run. Must precede that run's first [`Self::heard`].
    pub(crate) fn restarted(&mut self, server: ServerId, now: Millis) {
        self.restarts.started(server, now);
    }

    pub(crate) fn restarts(&self) -> &Restarts {
        &self.restarts
    }

    /// The servers that keep crashing or falling silent, as of the last tick.
    pub(crate) fn unstable(&self) -> BTreeSet<ServerId> {
        self.instability.servers(self.last_tick)
    }

    /// A subject and a message for each unstable server.
    pub(crate) fn unstable_findings(&self) -> Vec<(String, String)> {
        self.instability.findings(self.last_tick)
    }

    pub(crate) fn heard(&mut self, server: ServerId, now: Millis, beat: Heartbeat) {
        // Processing a heartbeat shows that this process is not stalled, even if the leader loop is busy.
        self.tick(now);
        self.latencies.heard(server, now, &beat.latencies, beat.backpressure);
        self.restarts.heard(server, now, beat.leaving);
        let is_new_run = self.beat(server).is_some_and(|last| last.run != beat.run);
        let gap = match self.beat(server) {
            None => Gap::Start,
            Some(last) if last.leaving => Gap::Start,
            Some(_) if is_new_run => Gap::Crash,
            Some(_) if self.judge(server, now).is_dead() => Gap::Silence,
            Some(_) => Gap::None,
        };
        self.instability.heard(server, now, gap);
        self.paths.heard(server, is_new_run || gap == Gap::Silence, now);
        self.clients.heard(server, &beat, is_new_run, now);
        self.seen.insert(server, Seen { at: now, beat });
    }

    pub(crate) fn set_load_map(&mut self, map: Arc<LoadMap>) {
        self.headroom.set_map(map);
    }

    /// The latest forecast, which is empty until the predictor has published one.
    pub(crate) fn load_map(&self) -> &Arc<LoadMap> {
        self.headroom.map()
    }

    pub(crate) fn headroom(&self) -> &Headroom {
        &self.headroom
    }

    pub(crate) fn headroom_mut(&mut self) -> &mut Headroom {
        &mut self.headroom
    }

    pub(crate) fn set_space_map(&mut self, map: Arc<SpaceMap>) {
        self.space_map = map;
    }

    pub(crate) fn space_map(&self) -> &Arc<SpaceMap> {
        &self.space_map
    }

    pub(crate) fn forget(&mut self, server: ServerId) {
        self.seen.remove(&server);
        self.restarts.forget(server);
        self.instability.forget(server);
        self.latencies.forget(server);
        self.paths.forget(server);
    }

    /// See [`Latencies::edges`].
    pub(crate) fn edges(&mut self, now: Millis, factor: u64) -> Vec<Edge> {
        let mut edges = self.latencies.edges(now, factor);
        // Lost packets look like latency, but only the probes can show which end loses them.
        edges.retain(|edge| !self.paths.has_failed_lately(edge.observer, edge.subject));
        edges
    }

    pub(crate) fn judge(&self, server: ServerId, now: Millis) -> Liveness {
        let is_older = |beat: &Heartbeat| beat.older_level.is_some_and(|level| level < OLDEST);
        let may_be_converting = self.beat(server).is_none_or(is_older);
        let converted_by = if may_be_converting { self.converted_by } else { 0 };
        self.judge_from(self.grace_from.max(converted_by), server, now)
    }

    /// Like [`Self::judge`], but without the grace period for converting a directory. Shows whether the server's last run
    /// has ended.
    pub(crate) fn judge_last_run(&self, server: ServerId, now: Millis) -> Liveness {
        self.judge_from(self.grace_from, server, now)
    }

    fn judge_from(&self, grace_from: Millis, server: ServerId, now: Millis) -> Liveness {
        let heard = self.seen.get(&server).map_or(0, |seen| seen.at);
        let since = heard.max(grace_from);
        if self.beat(server).is_none() && self.joined_after.is_some_and(|newest| server > newest) {
            return Liveness::Dead { since };
        }
        let silent = now.saturating_sub(since);
        if silent >= self.dead_after {
            Liveness::Dead { since }
        } else if self.beat(server).is_some_and(|beat| beat.leaving) {
            Liveness::Leaving
        } else if silent >= self.dead_after / 2 {
            Liveness::Suspect
        } else {
            Liveness::Alive
        }
    }

    /// The time of the server's last heartbeat in this term, and the length of its silence, counted from `grace_from` at
    /// the earliest.
    pub(crate) fn last_heard(&self, server: ServerId, now: Millis) -> (Option<Millis>, Millis) {
        let heard = self.seen.get(&server).map(|seen| seen.at);
        (heard, now.saturating_sub(heard.unwrap_or(0).max(self.grace_from)))
    }

    /// The server's latest heartbeat in this term, if any.
    pub(crate) fn beat(&self, server: ServerId) -> Option<&Heartbeat> {
        self.seen.get(&server).map(|seen| &seen.beat)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: ServerId = ServerId(1);

    #[test]
    fn a_silent_server_becomes_suspect_then_dead_and_a_heartbeat_revives_it() {
        let mut detector = Detector::new(1000, 0);
        detector.heard(S, 100, Heartbeat::default());
        let table = [
            (100, Liveness::Alive),
            (599, Liveness::Alive),
            (600, Liveness::Suspect),
            (1099, Liveness::Suspect),
            (1100, Liveness::Dead { since: 100 }),
            (9000, Liveness::Dead { since: 100 }),
        ];
        for (now, liveness) in table {
            assert_eq!(detector.judge(S, now), liveness, "at {now}");
        }
        detector.heard(S, 9000, Heartbeat::default());
        assert_eq!(detector.judge(S, 9001), Liveness::Alive);
    }

    #[test]
    fn a_stopped_server_counts_as_dead_until_it_restarts() {
        let mut detector = Detector::new(1000, 0);
        detector.heard(S, 100, Heartbeat { leaving: true, ..Heartbeat::default() });
        assert_eq!(detector.judge(S, 101), Liveness::Leaving);
        assert_eq!(detector.judge(S, 1100), Liveness::Dead { since: 100 });
        detector.heard(S, 1200, Heartbeat::default());
        assert_eq!(detector.judge(S, 1201), Liveness::Alive);
    }

    #[test]
    fn a_new_server_counts_as_dead_until_its_first_heartbeat() {
        let mut detector = Detector::new(1000, 0);
        detector.expect_new_server(1, 0, ServerId(0));
        detector.expect_new_server(1, 0, S);
        // A later `lead` call for the same term must not mark the new server alive.
        detector.lead(1, 1);
        assert!(detector.judge(S, 1).is_dead());
        detector.heard(S, 2, Heartbeat::default());
        assert_eq!(detector.judge(S, 3), Liveness::Alive);
    }

    #[test]
    fn a_server_that_joined_under_another_leader_is_not_taken_for_dead() {
        let mut detector = Detector::new(1000, 0);
        detector.expect_new_server(1, 0, ServerId(0));
        detector.lead(3, 5000);
        assert_eq!(detector.judge(S, 5001), Liveness::Alive);
    }

    #[test]
    fn a_new_leader_gives_every_server_a_full_detection_timeout() {
        let mut detector = Detector::new(1000, 0);
        detector.heard(S, 10, Heartbeat::default());
        detector.lead(1, 5000);
        assert!(!detector.judge(S, 5999).is_dead());
        assert!(!detector.judge(ServerId(2), 5999).is_dead());
        assert_eq!(detector.judge(S, 6000), Liveness::Dead { since: 5000 });
    }

    #[test]
    fn repeated_leadership_notices_keep_the_heartbeats_of_the_term() {
        let mut detector = Detector::new(1000, 0);
        detector.lead(1, 0);
        detector.heard(S, 500, Heartbeat { load: 0.5, ..Heartbeat::default() });
        detector.lead(1, 600);
        assert_eq!(detector.beat(S).map(|beat| beat.load), Some(0.5));
        assert!(detector.judge(S, 1500).is_dead(), "no second grace");
        detector.lead(2, 2000);
        assert_eq!(detector.beat(S), None, "a new term clears heartbeats");
    }

    /// Planning can delay the leader's ticks during a large repair.
    #[test]
    fn a_leader_receiving_heartbeats_detects_dead_servers_despite_rare_checks() {
        let mut detector = Detector::new(1000, 0);
        for now in (0..=1000).step_by(100) {
            detector.heard(ServerId(2), now, Heartbeat::default());
        }
        detector.tick(1050);
        assert!(detector.judge(S, 1050).is_dead());
    }

    #[test]
    fn a_stalled_leader_marks_no_server_dead() {
        let mut detector = Detector::new(1000, 0);
        detector.heard(S, 0, Heartbeat::default());
        detector.tick(100);
        detector.tick(4000);
        assert!(!detector.judge(S, 4000).is_dead());
        detector.tick(4100);
        assert!(detector.judge(S, 5000).is_dead());
    }

    #[test]
    fn only_a_server_that_may_be_converting_gets_more_time() {
        let mut detector = Detector::new(1000, 0);
        let (older, current) = (ServerId(2), ServerId(3));
        detector.heard(
            older,
            0,
            Heartbeat { older_level: Some(OLDEST - 1), ..Heartbeat::default() },
        );
        detector.heard(current, 0, Heartbeat::default());
        detector.await_conversions(9000);
        assert!(detector.judge(current, 1000).is_dead());
        for server in [S, older] {
            assert_eq!(detector.judge(server, 9000), Liveness::Alive);
            assert!(detector.judge(server, 10_000).is_dead());
            assert!(detector.judge_last_run(server, 1000).is_dead(), "a new run may register");
        }
    }
}
