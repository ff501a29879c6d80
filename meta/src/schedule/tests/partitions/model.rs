//! A cluster in which the leader is real, and chunkservers and a client act as far as their paths allow.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::{ReplicaId, RunId, ServerId, SessionId, VolumeId},
    record::{Member, SegmentRecord, SetChange},
    rpc::{self, PathFault},
};

use super::super::TIMEOUTS;
use crate::{
    diagnosis::checks::network,
    fleet::{Heartbeat, Millis},
    schedule::{Overview, Planner, connected, plan::plan, roster},
    state::{
        apply::recovery,
        command::{Active, Attach, ChangeSet, Command, CreateSegment, CreateVolume, Terms},
        outcome::Applied,
        rows::{AttachMode, Holder, Liveness},
    },
    testing::{World as Log, empty_logs, segment, volume},
};

/// The client's place in [`Cluster::broken`].
pub(super) const CLIENT: u64 = 0;
const STEP: Millis = 200;
const PROBE_TIMEOUT: Millis = 900;
const SILENCE: Millis = 600;
const VOLUME: VolumeId = VolumeId(1);

pub(super) struct Cluster {
    pub(super) log: Log,
    pub(super) overview: Overview,
    pub(super) planner: Planner,
    pub(super) now: Millis,
    /// The paths on which the first host cannot dial the second.
    pub(super) broken: BTreeSet<(u64, u64)>,
    pub(super) dead: BTreeSet<u64>,
    /// The servers that take no orders, like those of an earlier release.
    pub(super) older: BTreeSet<u64>,
    /// Every change of a replica set.
    pub(super) changes: Vec<(Millis, SegmentRecord, SetChange)>,
    pub(super) probes: usize,
    /// The session of each client, by its place in [`Cluster::broken`].
    pub(super) clients: BTreeMap<u64, SessionId>,
    /// When each running probe ends, by its origin and its target.
    running: BTreeMap<(u64, u64), Millis>,
    /// Since when a primary on the first server has been waiting for the second.
    waiting: BTreeMap<(u64, u64), Millis>,
}

impl Cluster {
    /// A cluster of `servers` whose volume has a writer, and a segment on each of `sets`.
    pub(super) fn new(servers: u64, sets: &[&[u64]]) -> Self {
        Self::with(Log::new(servers), volume("v", sets[0].len() as u8), sets)
    }

    pub(super) fn with(mut log: Log, volume: CreateVolume, sets: &[&[u64]]) -> Self {
        log.run(Command::CreateVolume(volume)).expect("created");
        let attach = Attach {
            volume: "v".to_owned(),
            mode: AttachMode::Shared,
            holder: Holder::default(),
            take_over: false,
            take_over_own: false,
            terms: Terms::default(),
            request: String::new(),
            liveness: Liveness::Unmonitored,
        };
        let Ok(Applied::Session(session)) = log.run(Command::Attach(attach)) else { panic!() };
        for (index, set) in (0..).zip(sets) {
            let servers = set.iter().copied().map(ServerId).collect();
            let create = CreateSegment { segment: segment(index), servers };
            log.run(Command::CreateSegment(create)).expect("placed");
        }
        let mut cluster = Self {
            log,
            overview: Overview::new(TIMEOUTS.dead_after, 0),
            planner: Planner::default(),
            now: 0,
            broken: BTreeSet::new(),
            dead: BTreeSet::new(),
            older: BTreeSet::new(),
            changes: Vec::new(),
            probes: 0,
            clients: [(CLIENT, session)].into(),
            running: BTreeMap::new(),
            waiting: BTreeMap::new(),
        };
        cluster.run(1_000);
        cluster
    }

    pub(super) fn records(&self) -> Vec<SegmentRecord> {
        self.log.state.segments_of(VOLUME, 0).map(|record| record.as_ref().clone()).collect()
    }

    /// Breaks every path between the two groups.
    pub(super) fn split(&mut self, near: &[u64], far: &[u64]) {
        for &a in near {
            self.broken.extend(far.iter().flat_map(|&b| [(a, b), (b, a)]));
        }
    }

    pub(super) fn dials(&self, from: u64, to: u64) -> bool {
        !self.broken.contains(&(from, to)) && !self.dead.contains(&from) && !self.dead.contains(&to)
    }

    pub(super) fn works(&self, a: u64, b: u64) -> bool {
        self.dials(a, b) && self.dials(b, a)
    }

    /// Whether the client's requests to the segment succeed.
    pub(super) fn serves(&self, record: &SegmentRecord) -> bool {
        let primary = record.primary_member().server.0;
        record.is_active()
            && !record.is_recovering()
            && self.dials(CLIENT, primary)
            && record.members.iter().all(|member| self.works(primary, member.server.0))
    }

    pub(super) fn is_serving(&self) -> bool {
        self.records().iter().all(|record| self.serves(record))
    }

    /// Runs until every segment serves, and returns how long that took.
    pub(super) fn run_until_serving(&mut self, limit: Millis) -> Option<Millis> {
        let began = self.now;
        while !self.is_serving() {
            if self.now >= began + limit {
                return None;
            }
            self.step();
        }
        Some(self.now - began)
    }

    pub(super) fn run(&mut self, time: Millis) {
        (0..time / STEP).for_each(|_| self.step());
    }

    pub(super) fn findings(&self) -> Vec<String> {
        let found = network::of_chunkservers(&self.log.state, &self.overview.detector, self.now);
        found.into_iter().map(|(subject, message)| format!("{subject}: {message}")).collect()
    }

    /// Chooses the servers of a new segment, as the leader does for a first write.
    pub(super) fn place(&mut self, index: u32) -> Vec<u64> {
        while !connected::prepare(&self.log.state, &mut self.overview.detector, VOLUME, self.now) {
            self.step();
        }
        let state = &self.log.state;
        let row = state.volumes.get(&VOLUME).expect("created");
        let place =
            |full| roster::place_for(state, &self.overview, self.now, row, index, full, true);
        let servers = place(true).or_else(|_| place(false)).expect("placed");
        self.overview.reservations.placing.insert(segment(index), servers.clone());
        servers.into_iter().map(|server| server.0).collect()
    }

    fn step(&mut self) {
        self.now += STEP;
        let records = self.records();
        self.update_waits(&records);
        let servers: Vec<_> = self.log.state.servers.keys().map(|id| id.0).collect();
        for server in servers {
            if !self.dead.contains(&server) {
                self.heartbeat(server, &records);
            }
        }
        for (client, session) in self.clients.clone() {
            self.client_heartbeat(client, session.0, &records);
        }
        for record in &records {
            self.lead(record);
        }
        let state = &self.log.state;
        for command in
            plan(&mut self.planner, state, &mut self.overview, self.now, TIMEOUTS, &|_| None)
        {
            self.apply(command);
        }
    }

    fn apply(&mut self, command: Command) {
        if let Command::Batch(commands) = command {
            return commands.into_iter().for_each(|command| self.apply(command));
        }
        let change = match &command {
            Command::ChangeSet(args) => Some((self.log.record(args.segment.index), args.change)),
            _ => None,
        };
        if let (Ok(_), Some((before, change))) = (self.log.run(command), change) {
            self.changes.push((self.now, before, change));
        }
    }

    fn update_waits(&mut self, records: &[SegmentRecord]) {
        let mut waiting = BTreeMap::new();
        for record in records {
            let primary = record.primary_member().server.0;
            for peer in record.members.iter().chain(&record.learners).map(|m| m.server.0) {
                if !self.works(primary, peer) {
                    let since = self.waiting.get(&(primary, peer)).copied().unwrap_or(self.now);
                    waiting.insert((primary, peer), since);
                }
            }
        }
        self.waiting = waiting;
    }

    fn start_probe(&mut self, from: u64, to: u64) {
        let takes = if self.dials(from, to) { 0 } else { PROBE_TIMEOUT };
        self.running.entry((from, to)).or_insert(self.now + takes);
        self.probes += 1;
    }

    /// The targets of the probes from `host` that have ended, and whether each was reached.
    fn finished_probes(&mut self, host: u64) -> Vec<(u64, bool)> {
        let now = self.now;
        let ended = self.running.extract_if((host, 0)..=(host, u64::MAX), |_, ends| *ends <= now);
        let ended: Vec<_> = ended.collect();
        ended.into_iter().map(|((_, to), _)| (to, self.dials(host, to))).collect()
    }

    fn heartbeat(&mut self, server: u64, records: &[SegmentRecord]) {
        let id = ServerId(server);
        let peers = self.log.state.servers.keys().copied();
        let hears = peers.filter(|peer| *peer != id && self.dials(peer.0, server)).collect();
        self.overview.detector.heard(
            id,
            self.now,
            Heartbeat { run: RunId(server), hears, ..Heartbeat::default() },
        );
        if self.older.contains(&server) {
            return;
        }
        let result = |(server, is_reached)| {
            let fault = if is_reached { PathFault::None } else { PathFault::NoConnection };
            rpc::ProbeResult { server, fault: fault.into(), port: 7411 }
        };
        let results = self.finished_probes(server).into_iter().map(result).collect();
        let own = self.waiting.range((server, 0)..=(server, u64::MAX));
        let silent = own.filter(|(_, since)| self.now >= *since + SILENCE / 2);
        let silent = silent.map(|(&(_, peer), _)| peer).collect();
        let report = rpc::PathReport { results, silent, ..Default::default() };
        for target in self.overview.detector.paths.exchange(id, &report, self.now) {
            self.start_probe(server, target.0);
        }
        let logs: Vec<_> = records.iter().flat_map(empty_logs).collect();
        let reports = recovery::news(&self.log.state, id, &logs);
        if !reports.is_empty() {
            self.apply(Command::ReportLogs { server: id, reports });
        }
    }

    fn client_heartbeat(&mut self, client: u64, session: u64, records: &[SegmentRecord]) {
        let volume = VOLUME.0;
        let members = records.iter().flat_map(|record| &record.members).map(|m| m.server.0);
        let unreachable: BTreeSet<_> = members.filter(|&id| !self.dials(client, id)).collect();
        let unreachable = unreachable.into_iter();
        let probed = self.finished_probes(client).into_iter();
        let request = rpc::SessionHeartbeats {
            sessions: vec![session],
            takes_probe_orders: true,
            unreachable: unreachable
                .map(|server| rpc::UnreachableServer { session, volume, server })
                .collect(),
            probed: probed
                .map(|(server, reached)| rpc::SessionProbeResult {
                    session,
                    volume,
                    server,
                    reached,
                })
                .collect(),
            ..Default::default()
        };
        self.overview.detector.clients.record(&self.log.state, &request, self.now);
        for order in self.overview.detector.sides.exchange(&self.log.state, &request) {
            self.start_probe(client, order.server.expect("an address").server);
        }
    }

    /// Does what the segment's primary would: asks for a removal, reports its activation, or promotes a learner.
    fn lead(&mut self, record: &SegmentRecord) {
        let server = record.primary_member().server;
        if self.dead.contains(&server.0) {
            return;
        }
        let is_silent = |peer: ServerId| {
            self.waiting.get(&(server.0, peer.0)).is_some_and(|since| self.now >= since + SILENCE)
        };
        let may_leave =
            record.members.iter().filter(|_| record.members.len() > record.floor.into());
        let silent = may_leave.chain(&record.learners).find(|m| is_silent(m.server));
        let is_reachable = |member: &&Member| self.works(server.0, member.server.0);
        let learner = record.learners.iter().find(is_reachable).filter(|_| record.is_served());
        let change = if let Some(silent) = silent {
            self.judge(record, silent.replica)
        } else if let Some(learner) = learner {
            Some(SetChange::Promote { replica: learner.replica })
        } else if !record.is_active() && record.members.iter().all(|m| is_reachable(&m)) {
            let report =
                Active { segment: record.segment, epoch: record.epoch, token: record.token };
            return self.apply(Command::ReportActive { server, reports: vec![report] });
        } else {
            None
        };
        if let Some(change) = change {
            let args =
                ChangeSet { proposer: Some(server), ..ChangeSet::of(record, change, "", "") };
            self.apply(Command::ChangeSet(args));
        }
    }

    pub(super) fn judge(&mut self, record: &SegmentRecord, silent: ReplicaId) -> Option<SetChange> {
        roster::note_silence(&mut self.overview, self.now, record, silent);
        roster::judge(&self.log.state, &self.overview, self.now, record, silent)
    }
}
