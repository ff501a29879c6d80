//! The complete simulation state and its event loop.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use tidewater_jepsen::{
    checker::{Rank, judge},
    history::{RegisterValue, Stage},
};
use tidewater_meta::sim::Command;
use tidewater_proto::{frame::Frame, ids::ServerId, record::SegmentRecord, rpc};

use crate::{
    Failure, Tally,
    application::Process,
    check::Served,
    client::{Client, IO_TIMEOUT},
    client_links,
    clock::DriftingClock,
    clone::Cloned,
    direct::{self, DirectReads},
    erasure::{self, Erasure},
    history::History,
    lasting::Lasting,
    links::{self, Links},
    machines::{Answer, Connection, Machines},
    meta::{Call, Meta, PRODUCTION_WAITS, Then, WAITS},
    migration::{Coverage, Migrations, Step},
    mutant::Mutant,
    nemesis::Ending,
    net::{LinkKey, Net},
    overwrites::Overwrites,
    planner::Decisions,
    probes,
    queue::{MS, Micros, Queue, SECOND},
    random::Random,
    recovery::Recoveries,
    server::Server,
    settings::Settings,
    snapshot::{self, Snapshots},
    starvation::{self, Starvation},
    trace::{self, Trace},
};

/// Length of a round's fault phase. Healing and checking follow.
const ROUND: Micros = 480 * SECOND;
/// Time allowed to regain full redundancy after the last fault.
const RECOVERY_TIMEOUT: Micros = 120 * SECOND;
/// Maximum length of the verdict text in a failure.
const VERDICT_BYTES_MAX: usize = 3_000;
/// Time allowed for in-flight work to settle.
const SETTLE: Micros = 4 * SECOND;

/// A scheduled simulation event.
#[derive(Debug)]
pub(crate) enum Event {
    Tick(ServerId, u64),
    Turn(ServerId, u64),
    Poll(ServerId, u64),
    Start(ServerId),
    Register(ServerId, u64),
    Heartbeat(ServerId, u64),
    HeartbeatReply { server: ServerId, life: u64, orders: Vec<rpc::VerifyOrder> },
    Record { server: ServerId, life: u64, record: Arc<SegmentRecord>, watched: bool },
    Frame { key: LinkKey, generation: u64, forward: bool, frame: Frame },
    Burst(ServerId),
    Connect { from: ServerId, life: u64, to: ServerId },
    ConnectBulk { from: ServerId, life: u64, to: ServerId },
    NotConnected { from: ServerId, life: u64, to: ServerId, refused: bool },
    Call(Call),
    Commit { term: u64, command: Command, then: Then },
    Follow(Arc<SegmentRecord>),
    Plan,
    Telemetry,
    Elected(u64),
    Answer { ask: u64, answer: Box<Answer> },
    Route { client: u32, record: Arc<SegmentRecord> },
    Wake { client: u32, process: usize },
    Handshake { client: u32, connection: Connection, step: client_links::Step },
    InjectFault,
    Kill(ServerId),
    FillDisks,
    Migration(Step),
    Snapshot(snapshot::Step),
    Overwrite,
    Direct(direct::Step),
    Erasure(erasure::Step),
    Links(links::Step),
    Probes { server: ServerId, life: u64, step: probes::Step },
    Canary(u32),
    Starvation(starvation::Step),
    Ends(Ending),
    CheckLogs,
}

/// The kinds of run that need a cluster of their own.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scenario {
    Ordinary,
    Coding,
    DirectReads,
    LastingFaults,
    TwoHosts { lasts: bool },
}

/// A simulated cluster with its clients.
pub struct World {
    pub(crate) settings: Settings,
    pub(crate) mutant: Option<Mutant>,
    pub(crate) queue: Queue<Event>,
    pub(crate) random: Random,
    pub(crate) net: Net,
    pub(crate) servers: BTreeMap<ServerId, Server>,
    pub(crate) meta: Meta,
    pub(crate) migrations: Migrations,
    pub(crate) decisions: Decisions,
    pub(crate) snapshots: Snapshots,
    pub(crate) overwrites: Overwrites,
    pub(crate) cloned: Cloned,
    pub(crate) direct: DirectReads,
    pub(crate) links: Links,
    pub(crate) lasting: Lasting,
    pub(crate) starvation: Starvation,
    pub(crate) recoveries: Recoveries,
    pub(crate) erasure: Erasure,
    pub(crate) clients: Vec<Client>,
    pub(crate) machines: Machines,
    pub(crate) history: History,
    pub(crate) trace: Trace,
    pub(crate) tally: Tally,
    /// The server incarnation that served each epoch.
    pub(crate) served: Served,
    /// Whether client processes start new operations.
    pub(crate) working: bool,
    /// Whether new faults are injected.
    pub(crate) injecting: bool,
    /// Storage was damaged and the cluster has not fully recovered yet.
    pub(crate) unrepaired: bool,
    failure: Option<String>,
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, {:?}", self.settings, self.queue)
    }
}

impl World {
    /// Builds the cluster for `seed`, optionally with a deliberate bug and with tracing.
    pub fn new(seed: u64, mutant: Option<Mutant>, traces: bool) -> Self {
        let scenario = match mutant {
            Some(mutant) if mutant.needs_coding() => Scenario::Coding,
            Some(mutant) if mutant.needs_lasting_faults() => Scenario::LastingFaults,
            Some(mutant) if mutant.needs_direct_reads() => Scenario::DirectReads,
            Some(_) | None => Scenario::Ordinary,
        };
        Self::build(seed, mutant, traces, scenario)
    }

    /// Like [`new`](Self::new), with five to seven servers and a volume that is encoded and thawed throughout.
    /// The run ends with a purge of the volume.
    pub fn with_coding(seed: u64, mutant: Option<Mutant>, traces: bool) -> Self {
        Self::build(seed, mutant, traces, Scenario::Coding)
    }

    /// Like [`new`](Self::new), with three to six servers and one client. The run is a single phase of about two
    /// minutes in which faults stay, whatever duration is asked for.
    pub fn with_lasting_faults(seed: u64, mutant: Option<Mutant>, traces: bool) -> Self {
        Self::build(seed, mutant, traces, Scenario::LastingFaults)
    }

    /// Like [`new`](Self::new), with two exclusive clients that read in bursts, and directly from the servers' disks.
    pub fn with_direct_reads(seed: u64, mutant: Option<Mutant>, traces: bool) -> Self {
        Self::build(seed, mutant, traces, Scenario::DirectReads)
    }

    /// Two storage hosts and a witness, with a volume of two replicas. With `lasts`, the run is like that of
    /// [`with_lasting_faults`](Self::with_lasting_faults).
    pub fn with_two_hosts(seed: u64, lasts: bool, traces: bool) -> Self {
        Self::build(seed, None, traces, Scenario::TwoHosts { lasts })
    }

    pub(crate) fn has_two_hosts(&self) -> bool {
        self.settings.servers == 2
    }

    fn build(seed: u64, mutant: Option<Mutant>, traces: bool, scenario: Scenario) -> Self {
        let codes = scenario == Scenario::Coding;
        let lasts =
            matches!(scenario, Scenario::LastingFaults | Scenario::TwoHosts { lasts: true });
        let has_two_hosts = matches!(scenario, Scenario::TwoHosts { .. });
        let mut random = Random::new(seed);
        let mut settings = Settings::draw(&mut random);
        let migrates = !lasts && !has_two_hosts && mutant.is_none_or(Mutant::needs_migrations);
        if migrates && random.chance(400) {
            // With six servers, a migration can replace all three replicas.
            settings.servers = 6;
            settings.drift_ppm.resize(6, 0);
        }
        if codes {
            settings.servers = erasure::servers(seed);
            settings.drift_ppm.resize(settings.servers as usize, 0);
        }
        if lasts {
            settings.servers = random.within(3..7);
            settings.drift_ppm.resize(settings.servers as usize, 0);
            settings.processes = vec![2];
        }
        if has_two_hosts {
            settings.servers = 2;
            settings.drift_ppm.truncate(2);
        }
        if scenario == Scenario::DirectReads {
            settings = settings.with_take_overs();
        }
        let queue = Queue::default();
        let mut servers = BTreeMap::new();
        for (id, &drift) in (1..).map(ServerId).zip(&settings.drift_ppm) {
            let slow = mutant == Some(Mutant::SlowClock) && id == ServerId(1);
            let drift = if slow { -500_000 } else { drift };
            let offset = random.within(0..1_000_000 * SECOND);
            let server = Server::new(id, DriftingClock::new(queue.time(), offset, drift));
            if mutant == Some(Mutant::LyingDisks) {
                server.lie();
            }
            servers.insert(id, server);
        }
        let waits = if lasts { PRODUCTION_WAITS } else { WAITS };
        let meta = Meta::new(servers.values().map(|server| server.registration(false)), waits);
        let mut history = History::new(settings.exclusive);
        let mut clients = Vec::new();
        for &processes in &settings.processes {
            let processes = (0..processes).map(|_| Process::new(history.process())).collect();
            clients.push(Client::new(processes));
        }
        let mut world = Self {
            settings,
            mutant,
            queue,
            random,
            net: Net::default(),
            servers,
            meta,
            migrations: Migrations::new(seed),
            decisions: Decisions::default(),
            snapshots: Snapshots::default(),
            overwrites: Overwrites::default(),
            cloned: Cloned::default(),
            direct: DirectReads::default(),
            links: Links::default(),
            lasting: Lasting::default(),
            starvation: Starvation::default(),
            recoveries: Recoveries::default(),
            erasure: Erasure::default(),
            clients,
            machines: Machines::new(),
            history,
            trace: Trace::new(traces),
            tally: Tally::default(),
            served: BTreeMap::new(),
            working: false,
            injecting: false,
            unrepaired: false,
            failure: None,
        };
        world.lasting.enabled = lasts;
        if scenario == Scenario::DirectReads {
            world.direct.enabled = true;
            world.machines.share_disks();
        }
        world.switch_on();
        if mutant == Some(Mutant::UnheldWrites) {
            world.take_snapshots();
        }
        if codes {
            world.start_coding();
        }
        // Tests expect planted bugs and coding scenarios at known seeds. Those runs omit the planner, so that a change to
        // the planner cannot affect them.
        if mutant.is_none() && scenario == Scenario::Ordinary {
            world.start_planner();
        }
        if migrates {
            world.queue.put(10 * SECOND, Event::Migration(Step::Start));
        }
        world
    }

    fn switch_on(&mut self) {
        for id in self.servers.keys().copied().collect::<Vec<_>>() {
            let after = self.random.within(0..100 * MS);
            self.queue.put(after, Event::Start(id));
        }
        if let Some(second) = self.clients.get_mut(1).filter(|_| self.settings.exclusive) {
            second.takes_over_at = 20 * SECOND;
        }
        self.queue.put(MS, Event::Plan);
        self.queue.put(SECOND, Event::CheckLogs);
    }

    /// Records a violation. Only the first is kept.
    pub(crate) fn fail(&mut self, what: String) {
        self.failure.get_or_insert(what);
    }

    /// Statistics so far.
    pub fn tally(&self) -> Tally {
        let shards = self.servers.values().filter_map(|server| server.shard_ref());
        let running: u64 = shards.map(tidewater_chunkserver::shard::Shard::tier_moves).sum();
        Tally {
            epochs: self.served.len() as u64,
            tier_moves: self.tally.tier_moves + running,
            ..self.tally.clone()
        }
    }

    /// The migration scenarios exercised so far.
    pub fn coverage(&self) -> &Coverage {
        &self.migrations.coverage
    }

    /// The event trace so far.
    pub fn trace(&self) -> &Trace {
        &self.trace
    }

    /// Simulated time so far.
    pub fn elapsed(&self) -> Duration {
        Duration::from_micros(self.queue.now())
    }

    pub(crate) fn failed(&mut self) -> Result<(), Failure> {
        match self.failure.take() {
            Some(what) => Err(Failure { at: self.elapsed(), what }),
            None => Ok(()),
        }
    }

    pub(crate) fn run_until(&mut self, until: Micros) -> Result<(), Failure> {
        loop {
            // The sessions run first, because their timers and their reactions can precede the next event.
            if let Some((client, output)) = self.machines.next(self.queue.next_at().min(until)) {
                self.queue.advance(self.machines.now());
                self.take_output(client, output);
            } else if let Some(event) = self.queue.take(until) {
                if let Some(resumed) = self.starvation.defers(&event, self.queue.now()) {
                    self.queue.put_at(resumed, event);
                    continue;
                }
                self.tally.events += 1;
                if self.trace.keeps() {
                    self.trace_event(&event);
                }
                if self.direct.enabled {
                    self.advance_store_clocks();
                }
                self.handle(event);
            } else {
                return Ok(());
            }
            self.failed()?;
        }
    }

    fn trace_event(&mut self, event: &Event) {
        let now = self.queue.now();
        match event {
            Event::Frame { key: (site, server), forward, frame, .. } => {
                let arrow = if *forward { "->" } else { "<-" };
                let what = trace::describe(frame);
                self.trace.line(now, || format!("{site:?} {arrow} {server}: {what}"));
            }
            Event::Tick(..) | Event::Plan | Event::CheckLogs => {}
            other => self.trace.line(now, || format!("{other:?}")),
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Tick(id, life) => self.tick(id, life),
            Event::Turn(id, life) => self.turn(id, life),
            Event::Poll(id, life) => self.poll(id, life),
            Event::Start(id) => self.start(id),
            Event::Register(id, life) => self.register(id, life),
            Event::Heartbeat(id, life) => self.heartbeat(id, life),
            Event::HeartbeatReply { server, life, orders } => {
                self.heartbeat_reply(server, life, orders);
            }
            Event::Record { server, life, record, watched } => {
                self.receive_record(server, life, &record, watched);
            }
            Event::Frame { key, generation, forward, frame } => {
                self.arrive(key, generation, forward, frame);
            }
            Event::Burst(id) => self.next_burst(id),
            Event::Connect { from, life, to } => self.connect(from, life, to),
            Event::ConnectBulk { from, life, to } => self.connect_bulk(from, life, to),
            Event::NotConnected { from, life, to, refused } => {
                self.not_connected(from, life, to, refused);
            }
            Event::Call(call) => self.called(call),
            Event::Commit { term, command, then } => self.commit(term, &command, then),
            Event::Follow(record) => self.follow(record),
            Event::Plan => self.plan(),
            Event::Telemetry => self.report_load(),
            Event::Elected(term) => self.elected(term),
            Event::Answer { ask, answer } => self.machines.answer(ask, *answer),
            Event::Route { client, record } => self.machines.announce(client, &record),
            Event::Wake { client, process } => self.wake(client, process),
            Event::Handshake { client, connection, step } => {
                self.handshake_step(client, connection, step);
            }
            Event::Migration(step) => self.migration_step(step),
            Event::Snapshot(step) => self.snapshot_step(step),
            Event::Overwrite => self.overwrite_step(),
            Event::Direct(step) => self.direct_step(step),
            Event::Erasure(step) => self.erasure_step(step),
            Event::FillDisks => self.change_full_disks(),
            Event::InjectFault => self.inject_fault(),
            Event::Links(step) => self.links_step(step),
            Event::Probes { server, life, step } => self.probes_step(server, life, step),
            Event::Canary(segment) => self.canary_writes(segment),
            Event::Starvation(step) => self.starvation_step(step),
            Event::Kill(id) => self.kill(id),
            Event::Ends(ending) => self.ends(ending),
            Event::CheckLogs => {
                self.check_logs();
                self.check_background();
            }
        }
    }

    /// Runs until `reached` holds, checking every 100 ms. Returns false on timeout.
    pub(crate) fn run_until_reached(
        &mut self,
        timeout: Micros,
        reached: impl Fn(&Self) -> bool,
    ) -> Result<bool, Failure> {
        let until = self.queue.now() + timeout;
        while !reached(self) {
            if self.queue.now() >= until {
                return Ok(false);
            }
            self.run_until(self.queue.now() + 100 * MS)?;
        }
        Ok(true)
    }

    /// Runs rounds until at least `simulated` has elapsed. The last round may be shorter.
    ///
    /// # Errors
    ///
    /// The first [`Failure`].
    pub fn run(&mut self, simulated: Duration) -> Result<(), Failure> {
        if self.lasting.enabled {
            return self.run_lasting();
        }
        let until = simulated.as_micros() as Micros;
        while self.queue.now() < until {
            let faults = ROUND.min(until - self.queue.now());
            self.round(faults)?;
        }
        if self.erasure.enabled { self.purge() } else { Ok(()) }
    }

    /// Runs one round: load under faults, healing, recovery, and checks.
    fn round(&mut self, faults: Micros) -> Result<(), Failure> {
        self.working = true;
        self.wake_all();
        self.injecting = true;
        let first = self.random.within(SECOND..20 * SECOND);
        self.queue.put(first, Event::InjectFault);
        self.run_until(self.queue.now() + faults)?;
        self.heal_and_check()
    }

    /// Ends all faults, waits for full redundancy, and checks the replicas and the history.
    pub(crate) fn heal_and_check(&mut self) -> Result<(), Failure> {
        self.heal();
        self.history.stage(self.queue.now(), Stage::Healed);
        let attached = |world: &Self| world.clients.iter().any(Client::is_attached);
        let whole = |world: &Self| {
            world.is_healthy() && attached(world) && world.migrations.running().is_none()
        };
        if !self.run_until_reached(RECOVERY_TIMEOUT, whole)? {
            let records = self.meta.records();
            if let Some(status) = self.migrations.running() {
                self.fail(format!("INV-MIG: the migration does not end: {status:?}, {records:#?}"));
            }
            self.fail(format!(
                "not fully replicated after {} s: {records:#?}",
                RECOVERY_TIMEOUT / SECOND
            ));
            return self.failed();
        }
        self.history.stage(self.queue.now(), Stage::Healthy);
        // Keep the load running briefly on the healthy cluster.
        self.run_until(self.queue.now() + SETTLE)?;
        self.working = false;
        if !self.run_until_reached(IO_TIMEOUT + 60 * SECOND, Self::is_idle)? {
            self.fail("client operations did not finish".to_owned());
            return self.failed();
        }
        // A primary announces its last commit in a tick, which a pause may have deferred.
        let resumed = self.servers.values().map(|server| server.deferred_until);
        self.run_until(resumed.fold(self.queue.now(), Micros::max) + SETTLE)?;
        if self.erasure.enabled {
            self.settle_coding()?;
            self.run_until(self.queue.now() + SETTLE)?;
        }
        self.check_replicas();
        self.failed()?;
        let last = self.final_reads()?;
        self.judge()?;
        self.tally.rounds += 1;
        let session = |client: &Client| {
            client.session.as_ref().map(|session| (session.id().0, session.token().0 as i64))
        };
        let sessions: Vec<_> = self.clients.iter().filter_map(session).collect();
        self.history.begin(self.queue.now(), &last, &sessions);
        Ok(())
    }

    pub(crate) fn wake_all(&mut self) {
        for client in 0..self.clients.len() {
            for process in 0..self.clients[client].processes.len() {
                let after = self.random.within(0..SECOND);
                let client = client as u32;
                self.queue.put(after, Event::Wake { client, process });
            }
        }
    }

    /// Reads every register through a client.
    fn final_reads(&mut self) -> Result<Vec<RegisterValue>, Failure> {
        self.history.stage(self.queue.now(), Stage::Final);
        let layout = self.settings.layout;
        // Use the newest attachment: older ones may be fenced without knowing it yet.
        let newest = |client: &&usize| {
            let session = self.clients[**client].session.as_ref();
            session.map(|session| (session.token(), session.id()))
        };
        let clients: Vec<usize> = (0..self.clients.len()).collect();
        let client = *clients.iter().max_by_key(newest).expect("there are clients");
        let mut values = Vec::new();
        for window in 0..layout.registers() / layout.window() {
            self.read_finally(client as u32, 0, window * layout.window());
            self.run_until_reached(IO_TIMEOUT + SECOND, Self::is_idle)?;
            values.append(&mut self.clients[client].processes[0].found);
        }
        Ok(values)
    }

    /// Checks the history with the same checkers as the fault tests on real processes.
    fn judge(&mut self) -> Result<(), Failure> {
        let longest = Duration::from_micros(IO_TIMEOUT + 6 * SECOND);
        for (name, verdict) in judge(&self.history.events, longest) {
            match verdict.rank() {
                Rank::Valid => {}
                Rank::Unknown => {
                    self.tally.undecided += 1;
                    self.trace.line(self.queue.now(), || format!("{name}: {verdict}"));
                }
                Rank::Invalid => {
                    let mut notified = verdict.to_string();
                    // Keep the end of the text, which lists the offending operations.
                    let last = notified.len().saturating_sub(VERDICT_BYTES_MAX);
                    let notified = notified.split_off(notified.floor_char_boundary(last));
                    self.fail(format!("{name}: {notified}"));
                    return self.failed();
                }
            }
        }
        Ok(())
    }
}
