//! A seeded simulation of the real state machine, supervisor and lease arithmetic against modelled agents and
//! primaries, with crashes, pauses, partitions, delayed messages, clock drift, leader changes and restores.

use std::collections::BTreeSet;

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_proto::{
    gate_lease::{RENEW_MS, covers, opens_at},
    ids::{SegmentId, Token},
};

use super::{
    tests::{NAME, Program, VOLUMES, set_enabled, standby},
    *,
};
use crate::state::{apply::restore, failover::FailoverPolicy, table::Single};

const STEP_MS: u64 = 50;
const FAULTS_MS: u64 = 120_000;
/// Clock rates in thousandths. The lease tolerates a difference of 5 %.
const RATES: [u64; 3] = [976, 1_000, 1_024];

/// The content of a heartbeat reply to an agent.
#[derive(Clone, Default)]
struct View {
    generation: u64,
    phase: Phase,
    must_wait: bool,
    /// The tokens of the agent's attachments, if it is the holder.
    tokens: Vec<u64>,
}

struct Tenure {
    tokens: Vec<u64>,
    must_wait: bool,
    opens_at: Option<u64>,
    open: bool,
    renewed: Option<u64>,
}

struct Process {
    report: Report,
    rate: u64,
    tenure: Option<Tenure>,
    paused_until: u64,
    no_meta_until: u64,
    no_storage_until: u64,
}

enum Message {
    Heartbeat(Report),
    Reply(RunId, View),
    /// A renewal on its way to the primary: run, generation, token and local send time.
    Probe(RunId, u64, u64, u64),
    Renewed(RunId, u64, u64),
    Proposal(u64, Transition),
}

struct Simulation {
    program: Program,
    random: StdRng,
    agents: Vec<Process>,
    in_flight: Vec<(u64, Message)>,
    /// The token that each volume's primary enforces.
    enforced: [u64; 2],
    backup: Option<ClusterState>,
    newest_opened: u64,
    /// Whether successors outwait the lease. Without it, the checker must find a violation.
    waits: bool,
    leader_losses: BTreeSet<Phase>,
    restores: u64,
}

impl Simulation {
    fn new(seed: u64, waits: bool) -> Self {
        let mut this = Self {
            program: Program::new(FailoverPolicy {
                max_failovers: (seed % 7) as u32,
                ..FailoverPolicy::default()
            }),
            random: StdRng::seed_from_u64(seed),
            agents: Vec::new(),
            in_flight: Vec::new(),
            enforced: [0; 2],
            backup: None,
            newest_opened: 0,
            waits,
            leader_losses: BTreeSet::new(),
            restores: 0,
        };
        this.agents = (1..=3).map(|host| this.process(host)).collect();
        this
    }

    fn process(&mut self, host: u64) -> Process {
        Process {
            report: standby(host, self.random.random()),
            rate: RATES[self.random.random_range(0..RATES.len())],
            tenure: None,
            paused_until: 0,
            no_meta_until: 0,
            no_storage_until: 0,
        }
    }

    fn send(&mut self, message: Message) {
        let is_late = self.program.now < FAULTS_MS && self.random.random_ratio(1, 20);
        let delay = self.random.random_range(0..if is_late { 4_000 } else { 100 });
        self.in_flight.push((self.program.now + delay, message));
    }

    fn inject_fault(&mut self) {
        let row = self.program.row();
        let index = self.random.random_range(0..self.agents.len());
        let until = self.program.now + self.random.random_range(0..8_000);
        let agent = self.agents[index].report.agent.clone();
        match self.random.random_range(0..500) {
            0 => self.agents[index] = self.process(index as u64 + 1),
            1 => self.agents[index].paused_until = until,
            2 | 3 => self.agents[index].no_meta_until = until,
            4 => {
                self.agents[index].no_meta_until = until;
                self.agents[index].no_storage_until = until;
            }
            5 => self.agents[index].end(AgentProgress::Failed),
            6..=8 => {
                self.leader_losses.insert(row.phase);
                self.program.supervisor = Supervisor::default();
            }
            9 | 10 => {
                let promote =
                    Transition::Promote { agent, automatic: false, reason: String::new() };
                self.send(Message::Proposal(row.generation, promote));
            }
            11..=13 => {
                self.send(Message::Proposal(
                    row.generation,
                    Transition::Switchover { to: agent.instance },
                ));
            }
            14 => drop(self.program.world.run(set_enabled(!row.enabled))),
            15 | 16 if !row.enabled => drop(self.program.world.run(set_enabled(true))),
            17 => self.backup = Some(self.program.world.state.clone()),
            18 if self.random.random_ratio(1, 3) => self.restore(),
            _ => {}
        }
    }

    /// Restores the metadata from the backup. The replicas' reports are reduced to their effect on the tokens.
    fn restore(&mut self) {
        let Some(mut state) = self.backup.clone() else { return };
        self.restores += 1;
        restore::begin(&mut state, 3, self.restores << 32);
        state.recovery.restore.remove(&Single);
        for (volume, enforced) in VOLUMES.into_iter().zip(self.enforced) {
            let row = state.volumes.get_mut(&volume).expect("exists");
            row.token = Token(row.token.0.max(enforced) + (self.restores << 20));
            let token = row.token;
            let record = state.segment(SegmentId { volume, index: 0 }).expect("placed");
            state.put_segment(tidewater_proto::record::SegmentRecord {
                token,
                ..record.as_ref().clone()
            });
        }
        self.program.world.state = state;
        self.program.supervisor = Supervisor::default();
        self.in_flight.retain(|(_, message)| !matches!(message, Message::Proposal(..)));
    }

    fn deliver(&mut self, message: Message) {
        let now = self.program.now;
        let row = self.program.row();
        let find = |agents: &[Process], run| agents.iter().position(|a| a.report.agent.run == run);
        match message {
            Message::Proposal(generation, transition) => {
                drop(self.program.advance(generation, transition));
            }
            Message::Heartbeat(report) => {
                let run = report.agent.run;
                self.program.supervisor.heard(&row, report, now);
                let attachments = &self.program.world.state.attachments;
                let is_holder = row.holder.as_ref().is_some_and(|holder| holder.run == run);
                let held = row.sessions.iter().filter_map(|session| attachments.get(session));
                let tokens = held.filter(|_| is_holder).map(|a| a.token.0).collect();
                let must_wait = !row.predecessors_closed;
                self.send(Message::Reply(
                    run,
                    View { generation: row.generation, phase: row.phase, must_wait, tokens },
                ));
            }
            Message::Reply(run, view) => {
                if let Some(agent) = find(&self.agents, run).map(|i| &mut self.agents[i])
                    && now >= agent.paused_until.max(agent.no_meta_until)
                {
                    agent.see(&view, now, self.waits);
                }
            }
            Message::Probe(run, generation, token, sent) => {
                if token >= self.enforced[0] {
                    self.send(Message::Renewed(run, generation, sent));
                }
            }
            Message::Renewed(run, generation, sent) => {
                if let Some(agent) = find(&self.agents, run).map(|i| &mut self.agents[i])
                    && agent.report.generation == generation
                    && let Some(tenure) = &mut agent.tenure
                {
                    tenure.renewed = tenure.renewed.max(Some(sent));
                }
            }
        }
    }

    fn step(&mut self) -> Result<(), String> {
        self.program.now += STEP_MS;
        let now = self.program.now;
        if now < FAULTS_MS {
            self.inject_fault();
        }
        let due: Vec<_> = self.in_flight.extract_if(.., |(at, _)| *at <= now).collect();
        for (_, message) in due {
            self.deliver(message);
        }
        for (enforced, volume) in self.enforced.iter_mut().zip(VOLUMES) {
            if self.random.random_ratio(1, 4) {
                *enforced = self.program.acknowledge(volume);
            }
        }
        let row = self.program.row();
        let decision = self.program.supervisor.decide(&self.program.world.state, &row, now);
        if let Decision::Propose(transition) = decision {
            self.send(Message::Proposal(row.generation, transition));
        }
        for index in (0..self.agents.len()).filter(|_| now.is_multiple_of(RENEW_MS)) {
            for message in self.agents[index].tick(now) {
                self.send(message);
            }
        }
        self.check()
    }

    fn check(&mut self) -> Result<(), String> {
        let now = self.program.now;
        for agent in &self.agents {
            let (Some(tenure), generation) = (&agent.tenure, agent.report.generation) else {
                continue;
            };
            let is_fenced = tenure.tokens.iter().zip(self.enforced).all(|(own, all)| all >= *own);
            if tenure.opens_at.is_some() && !is_fenced {
                return Err(format!("INV-HOLDER: generation {generation} mounted at {now} ms"));
            }
            if tenure.open {
                self.newest_opened = self.newest_opened.max(generation);
            }
        }
        match self.forwarding().find(|&generation| generation < self.newest_opened) {
            Some(stale) => Err(format!("INV-GATE: generation {stale} forwards at {now} ms")),
            None => Ok(()),
        }
    }

    /// The generations whose gates would forward a reply now.
    fn forwarding(&self) -> impl Iterator<Item = u64> {
        let forwards = |agent: &&Process| {
            let renewed = agent.tenure.as_ref().filter(|t| t.open).and_then(|t| t.renewed);
            renewed.is_some_and(|sent| covers(sent, agent.clock(self.program.now)))
        };
        self.agents.iter().filter(forwards).map(|agent| agent.report.generation)
    }

    fn run(&mut self) -> Result<(), String> {
        while self.program.now < FAULTS_MS + 40_000 {
            self.step()?;
            if self.program.now == FAULTS_MS + 20_000 {
                self.program.world.run(set_enabled(true)).expect("started");
            }
        }
        let row = self.program.row();
        if self.forwarding().eq([row.generation]) {
            Ok(())
        } else {
            Err(format!("{NAME} is stuck: {row:?}"))
        }
    }
}

impl Process {
    fn clock(&self, now: u64) -> u64 {
        now * self.rate / 1_000
    }

    fn end(&mut self, progress: AgentProgress) {
        if self.tenure.take().is_some() {
            self.report.standby = true;
            self.report.progress = progress;
        }
    }

    /// Reacts to a heartbeat reply as `tidewater_client::agent` does.
    fn see(&mut self, view: &View, now: u64, waits: bool) {
        let clock = self.clock(now);
        if view.generation > self.report.generation {
            self.end(AgentProgress::Failed);
            if !view.tokens.is_empty() {
                let tokens = view.tokens.clone();
                let must_wait = view.must_wait && waits;
                self.tenure =
                    Some(Tenure { tokens, must_wait, opens_at: None, open: false, renewed: None });
                self.report.standby = false;
                self.report.generation = view.generation;
                self.report.progress = AgentProgress::Starting;
            }
        }
        let tenure = self.tenure.as_mut().filter(|_| view.generation == self.report.generation);
        let Some(tenure) = tenure else { return };
        match view.phase {
            Phase::Fencing => {}
            Phase::Starting => {
                tenure.opens_at.get_or_insert(opens_at(clock, tenure.must_wait));
            }
            Phase::Serving => tenure.open |= self.report.progress == AgentProgress::Ready,
            Phase::Stopping => self.end(AgentProgress::Released),
            Phase::Stopped | Phase::Failed => self.end(AgentProgress::Failed),
        }
    }

    fn tick(&mut self, now: u64) -> Vec<Message> {
        let mut messages = Vec::new();
        let clock = self.clock(now);
        if now < self.paused_until {
            return messages;
        }
        let has_storage = now >= self.no_storage_until;
        self.report.storage_age_ms = has_storage.then_some(0);
        if let Some(Tenure { tokens, opens_at: Some(opens_at), .. }) = &self.tenure {
            if clock >= *opens_at {
                self.report.progress = AgentProgress::Ready;
            }
            let probe =
                Message::Probe(self.report.agent.run, self.report.generation, tokens[0], clock);
            messages.extend(has_storage.then_some(probe));
        }
        messages
            .extend((now >= self.no_meta_until).then(|| Message::Heartbeat(self.report.clone())));
        messages
    }
}

#[test]
fn no_stale_gate_forwards_and_the_program_recovers_in_any_simulated_history() {
    let seeds =
        std::env::var("TIDEWATER_FAILOVER_SEEDS").map_or(100, |n| n.parse().expect("a count"));
    let mut losses = BTreeSet::new();
    let mut restores = 0;
    for seed in 0..seeds {
        let mut simulation = Simulation::new(seed, true);
        simulation.run().unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        losses.extend(simulation.leader_losses);
        restores += simulation.restores;
    }
    assert_eq!(losses.len(), 6, "the leader was lost only in {losses:?}");
    assert!(restores > 10, "{restores} restores");
}

#[test]
fn the_simulation_finds_a_stale_gate_if_successors_do_not_wait() {
    let violation = (0..100).find_map(|seed| Simulation::new(seed, false).run().err());
    assert!(violation.as_ref().is_some_and(|text| text.starts_with("INV-GATE")), "{violation:?}");
}
