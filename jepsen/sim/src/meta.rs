//! The simulated metadata cluster: the production state machine and leader logic on a single log.
//!
//! Raft is modelled as a commit delay and occasional leaderless periods. A leader change discards the
//! leader's volatile state; pending commands may or may not commit, and their callers get no reply.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidewater_client::simulation::MetaRequest;
use tidewater_meta::sim::{Command, Done, Registration, SimMeta, Waits};
use tidewater_proto::{
    erasure::CodingReport,
    ids::{Epoch, ReplicaId, RunId, SegmentId, ServerId, SessionId, Token, VolumeId},
    record::{SegmentRecord, SetChange},
    rpc,
};

use crate::{
    CLUSTER,
    client_calls::{Awaited, Caller, attachment_ended, list_reply},
    content::{SEGMENT_BYTES, SEGMENTS},
    mutant::Mutant,
    net::Site,
    queue::{MS, Micros, SECOND},
    world::{Event, World},
};

/// Name of the only volume.
pub(crate) const VOLUME: &str = "v";
/// Id of the only volume.
pub(crate) const VOLUME_ID: VolumeId = VolumeId(1);
/// Leader timeouts. The repair delay is shorter than in production so that spares are used often.
pub(crate) const WAITS: Waits = Waits {
    server_dead_after_ms: 1_000,
    repair_delay_ms: 12_000,
    activation_ms: 5_000,
    slow_after_ms: 1_500,
    slow_hold_ms: 3_000,
};
/// The default timeouts, under which a wait for the repair delay shows as a stall.
pub(crate) const PRODUCTION_WAITS: Waits =
    Waits { repair_delay_ms: 30_000, slow_hold_ms: 30_000, ..WAITS };
/// Interval between the leader's planning passes, as in production.
const PLAN: Micros = 100 * MS;
/// Commit latency of a command.
const COMMIT: std::ops::Range<Micros> = 500..6 * MS;
/// Replication lag of a follower.
const LAG: std::ops::Range<Micros> = 0..400 * MS;

/// A request to the metadata cluster.
#[derive(Clone, Debug)]
pub(crate) enum Call {
    Register {
        server: ServerId,
        life: u64,
        registration: Registration,
        is_unverified: bool,
    },
    Heartbeat {
        server: ServerId,
        life: u64,
        run: RunId,
        leaving: bool,
        is_sick: bool,
        shortage: rpc::CpuShortage,
        paused: Vec<ReplicaId>,
        hears: BTreeSet<ServerId>,
        latencies: Vec<(ServerId, u64)>,
        verified: Vec<rpc::VerifyResult>,
        paths: rpc::PathReport,
        logs: Vec<rpc::LogReport>,
    },
    ChangeSet {
        server: ServerId,
        life: u64,
        segment: SegmentId,
        epoch: Epoch,
        change: SetChange,
    },
    Active {
        server: ServerId,
        segment: SegmentId,
        epoch: Epoch,
        token: Token,
    },
    Deleted {
        server: ServerId,
        segment: SegmentId,
        replica: ReplicaId,
    },
    Snapshots(rpc::SnapshotReport),
    Coding(ServerId, CodingReport),
    Client(Caller, MetaRequest),
    /// A placement that the leader has postponed `checks` times.
    Place {
        caller: Caller,
        index: u32,
        checks: u32,
    },
    Detach {
        session: SessionId,
    },
    MovePrimary {
        segment: u32,
        to: ServerId,
    },
}

/// Follow-up action to run once a command commits.
#[derive(Clone, Debug)]
pub(crate) enum Then {
    Nothing,
    Registered { server: ServerId, life: u64, run: RunId },
    Notify { server: ServerId, life: u64, segment: SegmentId },
    Placed(Caller, u32),
    Attached(Caller),
}

pub(crate) struct Meta {
    pub(crate) core: SimMeta,
    /// Incremented on every leader change.
    pub(crate) term: u64,
    pub(crate) down_until: Micros,
    last_commit: Micros,
    /// The duration of a slow sync, or 0.
    sync_time: Micros,
    /// When the commands of the last planning pass will have committed, if syncs are slow. The next pass waits for them.
    planned_until: Micros,
    pub(crate) waiters: Vec<(Caller, Awaited)>,
    /// Segment records as seen by a lagging follower.
    lagging: BTreeMap<u32, Arc<SegmentRecord>>,
    /// Arrival time of each server's latest watch update, used to keep updates in order.
    watches: BTreeMap<ServerId, Micros>,
    commits: u64,
}

pub(crate) fn segment(index: u32) -> SegmentId {
    SegmentId { volume: VOLUME_ID, index }
}

impl Meta {
    /// Creates a cluster with the given servers registered and one volume.
    pub(crate) fn new(registrations: impl IntoIterator<Item = Registration>, waits: Waits) -> Self {
        let mut core = SimMeta::new(CLUSTER, SEGMENT_BYTES, waits, 0);
        let mut must = |command: Command| core.apply(0, &command).expect("a new cluster");
        let mut servers = 0_u8;
        for registration in registrations {
            must(Command::register(&registration));
            servers += 1;
        }
        must(Command::create_volume(VOLUME, SEGMENTS * SEGMENT_BYTES, servers.min(3)));
        Self {
            core,
            term: 1,
            down_until: 0,
            last_commit: 0,
            sync_time: 0,
            planned_until: 0,
            waiters: Vec::new(),
            lagging: BTreeMap::new(),
            watches: BTreeMap::new(),
            commits: 0,
        }
    }

    /// The most that slow syncs add to a commit: the rest of the sync in progress, and one more.
    pub(crate) fn commit_time_max(&self) -> Micros {
        2 * self.sync_time
    }

    pub(crate) fn records(&self) -> Vec<Arc<SegmentRecord>> {
        self.core.records(VOLUME_ID).cloned().collect()
    }

    /// The replicas on `server` that are members of their replica sets.
    pub(crate) fn members_at(&self, server: ServerId) -> impl Iterator<Item = ReplicaId> {
        let members = self.core.records(VOLUME_ID).flat_map(|record| record.members.iter());
        members.filter(move |member| member.server == server).map(|member| member.replica)
    }
}

impl World {
    fn ms(&self) -> u64 {
        self.queue.now() / MS
    }

    /// The wall clock of `site`.
    fn wall_ms(&self, site: Site) -> u64 {
        self.ms().saturating_add_signed(self.lasting.wrong_clocks.get(&site).copied().unwrap_or(0))
    }

    pub(crate) fn set_sync_time(&mut self, sync_time: Micros) {
        self.meta.sync_time = sync_time;
        // A production leader allows four times the duration of its recent commits.
        self.meta.core.set_commit_allowance(4 * sync_time / MS);
        self.machines.set_commit_time(self.meta.commit_time_max());
    }

    /// Sends a request to the metadata cluster, unless the network drops it.
    pub(crate) fn call(&mut self, from: Site, call: Call) {
        if self.net.is_cut(from, Site::Meta) || self.random.chance(self.net.frame_faults.lost) {
            return;
        }
        let way = self.net.delay(from, &mut self.random)
            + self.net.filters.retransmissions((from, Site::Meta), || 0, &mut self.random);
        let at = self.starvation.queue_call(self.queue.now() + way);
        self.queue.put_at(at, Event::Call(call));
    }

    /// Handles a request that has reached the metadata cluster.
    pub(crate) fn called(&mut self, call: Call) {
        if let Call::Client(caller, MetaRequest::ListSegments(list)) = &call
            && !list.linearizable
        {
            return self.answer(*caller, Ok(list_reply(self.meta.lagging.get(&list.first))));
        }
        if self.meta.down_until > self.queue.now() {
            return;
        }
        let now = self.ms();
        let core = &mut self.meta.core;
        match call {
            Call::Register { server, life, registration, is_unverified } => {
                let run = registration.run;
                let command = if is_unverified {
                    Command::register_unverified(&registration)
                } else {
                    Command::register(&registration)
                };
                self.propose(command, Then::Registered { server, life, run });
            }
            Call::Heartbeat {
                server,
                life,
                run,
                leaving,
                is_sick,
                shortage,
                paused,
                hears,
                latencies,
                verified,
                paths,
                logs,
            } => {
                if core.heartbeat(server, (run, leaving), hears, latencies, now) {
                    if !paused.is_empty() {
                        core.report_paused(server, &paused, now);
                    }
                    if is_sick {
                        core.report_sick_disk(server, now);
                    }
                    if shortage != rpc::CpuShortage::None {
                        core.report_cpu_shortage(server, shortage, now);
                    }
                    let comparison = core.report_logs(server, &logs);
                    if core.is_slow(server) {
                        self.probe_journal(server, life);
                    }
                    self.maybe(comparison, Then::Nothing);
                    self.exchange_probes(server, life, &paths);
                    self.exchange_verifications(server, life, verified);
                    self.catch_up(server);
                } else if !self.net.is_cut(Site::Meta, Site::Server(server)) {
                    self.register_again(server, life);
                }
            }
            Call::ChangeSet { server, life, segment, epoch, change } => {
                let is_fresh = core.record(segment).is_some_and(|record| record.epoch == epoch);
                if is_fresh && let SetChange::Remove { replica } = change {
                    core.note_silence(segment, replica, now);
                }
                let command = core.change_set(segment, epoch, change, server, now);
                self.maybe(command, Then::Notify { server, life, segment });
            }
            Call::Active { server, segment, epoch, token } => {
                let command = core.report_active(server, segment, epoch, token);
                self.maybe(command, Then::Nothing);
            }
            Call::Deleted { server, segment, replica } => {
                let copies = vec![(segment, replica)];
                self.propose(Command::report_deleted(server, copies), Then::Nothing);
            }
            Call::Snapshots(report) => self.snapshots_reported(&report),
            Call::Coding(server, report) => self.coding_reported(server, report),
            Call::Client(caller, request) => self.serve_client(caller, request),
            Call::Place { caller, index, checks } => self.place(caller, index, checks),
            Call::Detach { session } => {
                self.propose(Command::detach(session, true), Then::Nothing);
            }
            Call::MovePrimary { segment: index, to } => {
                let command = core.move_primary(segment(index), to);
                self.maybe(command, Then::Nothing);
            }
        }
    }

    fn maybe(&mut self, command: Option<Command>, then: Then) {
        if let Some(command) = command {
            self.propose(command, then);
        }
    }

    pub(crate) fn propose(&mut self, command: Command, then: Then) {
        let took = self.random.within(COMMIT);
        // Commands that arrive during one sync share the next.
        let synced = match self.meta.sync_time {
            0 => self.queue.now(),
            sync => self.queue.now().next_multiple_of(sync) + sync,
        };
        let at = (synced + took).max(self.meta.last_commit);
        self.meta.last_commit = at;
        let term = self.meta.term;
        self.queue.put_at(at, Event::Commit { term, command, then });
    }

    /// Commits a command. If the leader has changed since the proposal, the command commits half of the time
    /// and the caller gets no reply.
    pub(crate) fn commit(&mut self, term: u64, command: &Command, then: Then) {
        let stale = term != self.meta.term;
        if stale && self.random.chance(500) || self.recovers_from_silent_damage(command) {
            return;
        }
        let now = self.ms();
        let wall_ms = self.wall_ms(Site::Meta);
        let outcome = self.meta.core.apply(wall_ms, command);
        self.meta.commits += 1;
        self.trace.line(self.queue.now(), || format!("commit {command:?}: {outcome:?}"));
        if outcome.is_ok() && !self.erasure.purged {
            self.decisions.observe(command);
            self.observe_migration(command);
            self.observe_sets();
            if self.erasure.enabled {
                self.observe_bases();
            }
            self.publish();
        }
        if stale {
            return;
        }
        match (then, outcome) {
            (Then::Registered { server, life, run }, Ok(Done::Server(_))) => {
                self.meta.core.registered(server, run, now);
                if !self.net.is_cut(Site::Meta, Site::Server(server)) {
                    self.registered(server, life);
                }
                self.catch_up(server);
            }
            (Then::Notify { server, life, segment }, _) => {
                if let Some(record) = self.meta.core.record(segment).cloned() {
                    self.send_record(server, life, record, false);
                }
            }
            (Then::Placed(caller, index), _) => {
                self.meta.waiters.push((caller, Awaited::Active(index)));
            }
            (Then::Attached(caller), Ok(Done::Session(session))) => {
                self.meta.waiters.push((caller, Awaited::Ready(session)));
            }
            (Then::Attached(caller), Err(_)) => self.answer(caller, Err(attachment_ended())),
            _ => {}
        }
        self.answer_waiters();
    }

    /// Publishes changed records to followers, clients and servers.
    fn publish(&mut self) {
        for record in self.meta.records() {
            let index = record.segment.index;
            let lags = self.meta.lagging.get(&index).is_none_or(|l| l.revision < record.revision);
            if !lags {
                continue;
            }
            let lag = self.random.within(LAG);
            self.queue.put(lag, Event::Follow(Arc::clone(&record)));
            for client in 0..self.clients.len() as u32 {
                if self.random.chance(500) && !self.net.is_cut(Site::Meta, Site::Client(client)) {
                    let record = Arc::clone(&record);
                    let way = self.random.within(MS..200 * MS);
                    self.queue.put(way, Event::Route { client, record });
                }
            }
        }
        for server in self.servers.keys().copied().collect::<Vec<_>>() {
            self.catch_up(server);
        }
    }

    /// Applies a record to the lagging follower.
    pub(crate) fn follow(&mut self, record: Arc<SegmentRecord>) {
        let index = record.segment.index;
        let lags = self.meta.lagging.get(&index).is_none_or(|l| l.revision < record.revision);
        if lags {
            self.meta.lagging.insert(index, record);
        }
    }

    /// Sends a server every record that is newer than the version it has.
    fn catch_up(&mut self, id: ServerId) {
        let server = &self.servers[&id];
        if !server.is_registered() {
            return;
        }
        let life = server.life();
        let new: Vec<_> =
            self.meta.records().into_iter().filter(|record| !server.knows(record)).collect();
        for record in new {
            self.send_record(id, life, record, true);
        }
    }

    fn send_record(
        &mut self,
        server: ServerId,
        life: u64,
        record: Arc<SegmentRecord>,
        watched: bool,
    ) {
        if self.net.is_cut(Site::Meta, Site::Server(server)) {
            return;
        }
        let slow = if self.random.chance(100) { self.random.within(0..300 * MS) } else { 0 };
        let mut at = self.queue.now() + self.net.delay(Site::Meta, &mut self.random) + slow;
        if watched {
            let last = self.meta.watches.entry(server).or_default();
            at = at.max(*last);
            *last = at;
        }
        self.queue.put_at(at, Event::Record { server, life, record, watched });
    }

    /// Runs one planning pass of the leader and proposes the resulting commands.
    pub(crate) fn plan(&mut self) {
        self.queue.put(PLAN, Event::Plan);
        self.check_repaired();
        if self.meta.down_until.max(self.meta.planned_until) > self.queue.now() {
            return;
        }
        let now = self.ms();
        let mut commands = self.meta.core.plan(now);
        if self.mutant == Some(Mutant::ForgottenMigration)
            && self.migrations.predates(self.meta.term)
        {
            commands.retain(|command| !command.is_migration());
        }
        for command in commands {
            self.propose(command, Then::Nothing);
            if self.meta.sync_time > 0 {
                self.meta.planned_until = self.meta.last_commit + 1;
            }
        }
    }

    /// Deposes the leader and schedules the next election.
    pub(crate) fn lose_leader(&mut self, elected_after: Micros) {
        self.meta.term += 1;
        self.meta.waiters.clear();
        self.meta.down_until = self.queue.now() + elected_after;
        self.queue.put(elected_after, Event::Elected(self.meta.term));
    }

    pub(crate) fn elected(&mut self, term: u64) {
        if term == self.meta.term {
            let now = self.ms();
            self.meta.core.lead(now);
        }
    }

    /// Whether every segment is fully replicated and every server is running.
    pub(crate) fn is_healthy(&self) -> bool {
        let running = self.servers.values().all(|s| s.is_registered() && !s.damaged);
        let now = self.queue.now();
        let records = self.meta.records();
        let pauses = self.servers.values().any(|s| s.paused_until(now).is_some());
        running
            && !pauses
            && self.meta.core.is_settled()
            && self.are_fragments_repaired()
            && records.len() as u64 == SEGMENTS
            && records.iter().all(|record| record.retired.is_empty())
            && self.meta.down_until + SECOND < now
    }
}
