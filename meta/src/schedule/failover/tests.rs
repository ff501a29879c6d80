use tidewater_proto::ids::{SegmentId, ServerId, VolumeId};

use super::*;
use crate::{
    state::{
        command::{Active, Attach, Command, CreateSegment},
        failover::{Definition, FailoverPolicy, HostArguments, Op},
        hosts::{self, Purpose},
        outcome::{Applied, Outcome, Rejected},
        rows::{AttachMode, AttachState, Holder, Liveness},
    },
    testing::{World, volume, withdrawal},
};

pub(super) const NAME: &str = "p";
pub(super) const VOLUMES: [VolumeId; 2] = [VolumeId(1), VolumeId(2)];

fn define(name: &str, volumes: &[&str], policy: FailoverPolicy) -> Command {
    let volumes = volumes.iter().map(|&name| name.to_owned()).collect();
    let definition = Definition { volumes, policy, ..Definition::default() };
    Command::Failover(Op::Define { name: name.to_owned(), definition })
}

pub(super) fn set_enabled(enabled: bool) -> Command {
    Command::Failover(Op::SetEnabled { name: NAME.to_owned(), enabled })
}

/// A standby on the host of chunkserver `host`.
pub(super) fn standby(host: u64, run: u64) -> Report {
    let topology = Topology { host: format!("host-{host}"), ..Topology::default() };
    let instance = format!("i{host}");
    let address = ([127, 0, 0, 1], 1).into();
    Report {
        agent: Agent { instance, run: RunId(run), topology, address },
        standby: true,
        generation: 0,
        progress: AgentProgress::Starting,
        failure: String::new(),
        storage_age_ms: Some(0),
        supported_level: tidewater_proto::feature_level::SUPPORTED,
        plaintext_redirectors: Vec::new(),
    }
}

/// A program with two volumes, each with one segment on chunkservers 3 (the primary) and 2.
pub(super) struct Program {
    pub(super) world: World,
    pub(super) supervisor: Supervisor,
    pub(super) now: Millis,
}

impl Program {
    pub(super) fn new(policy: FailoverPolicy) -> Self {
        let mut world = World::new(3);
        for (name, id) in ["a", "b"].into_iter().zip(VOLUMES) {
            world.run(Command::CreateVolume(volume(name, 2))).expect("created");
            let segment = SegmentId { volume: id, index: 0 };
            let servers = [3, 2].map(ServerId).into();
            world.run(Command::CreateSegment(CreateSegment { segment, servers })).expect("placed");
        }
        world.run(define(NAME, &["a", "b"], policy)).expect("defined");
        Self { world, supervisor: Supervisor::default(), now: 0 }
    }

    pub(super) fn row(&self) -> Supervised {
        self.world.state.failover.programs.get(&NAME.to_owned()).expect("defined").clone()
    }

    pub(super) fn advance(&mut self, generation: u64, transition: Transition) -> Outcome {
        self.world.run(Command::Failover(Op::Advance {
            name: NAME.to_owned(),
            generation,
            transition,
        }))
    }

    /// Lets a volume's primary acknowledge its token, and returns the token.
    pub(super) fn acknowledge(&mut self, volume: VolumeId) -> u64 {
        let segment = SegmentId { volume, index: 0 };
        let record = self.world.state.segment(segment).expect("placed").clone();
        let reports = vec![Active { segment, epoch: record.epoch, token: record.token }];
        self.world.run(Command::ReportActive { server: ServerId(3), reports }).expect("reported");
        let waiting =
            self.world.state.attachments_of(volume).filter(|a| a.state != AttachState::Ready);
        for (session, token) in waiting.map(|a| (a.session, a.token)).collect::<Vec<_>>() {
            self.world.run(Command::AttachReady { session, token }).expect("ready");
        }
        record.token.0
    }

    fn acknowledge_all(&mut self) {
        for volume in VOLUMES {
            self.acknowledge(volume);
        }
    }

    /// Runs the leader for `ms` while these agents send heartbeats.
    fn pass(&mut self, ms: Millis, agents: &[&Report]) -> Decision {
        let mut decision = Decision::Idle;
        for _ in 0..ms / 250 {
            self.now += 250;
            let row = self.row();
            for &report in agents {
                self.supervisor.heard(&row, report.clone(), self.now);
            }
            decision = self.supervisor.decide(&self.world.state, &row, self.now);
            if let Decision::Propose(transition) = decision.clone() {
                self.advance(row.generation, transition).expect("a decision is valid");
            }
        }
        decision
    }

    /// Brings the promoted agent to `Serving`, and returns its heartbeat.
    fn serve(&mut self, agent: &Report) -> Report {
        self.acknowledge_all();
        let generation = self.row().generation;
        let progress = AgentProgress::Ready;
        let report = Report { standby: false, generation, progress, ..agent.clone() };
        self.pass(500, &[&report]);
        assert_eq!(self.row().phase, Phase::Serving);
        report
    }

    fn holder(&self) -> String {
        self.row().holder.map(|holder| holder.instance).unwrap_or_default()
    }
}

fn attach(request: &str) -> Command {
    Command::Attach(Attach {
        volume: "b".to_owned(),
        mode: AttachMode::Exclusive,
        holder: Holder::default(),
        take_over: true,
        take_over_own: false,
        terms: crate::state::command::Terms::default(),
        request: request.to_owned(),
        liveness: Liveness::Unmonitored,
    })
}

#[test]
fn the_closest_standby_starts_once_all_volumes_are_fenced_and_the_planner_sees_it() {
    let mut program = Program::new(FailoverPolicy::default());
    let agents = [1, 2, 3].map(|host| standby(host, host));
    program.pass(250, &agents.each_ref());
    assert_eq!(program.holder(), "i3");
    program.acknowledge(VOLUMES[0]);
    program.pass(1_000, &agents.each_ref());
    assert_eq!(program.row().phase, Phase::Fencing);
    assert!(program.advance(program.row().generation, Transition::Fenced).is_err());
    program.serve(&agents[2]);

    program.pass(3_500, &[&agents[0], &agents[1]]);
    assert_eq!(program.holder(), "i2");
    let state = &program.world.state;
    let instances = &state.programs.get(&NAME.to_owned()).expect("registered").instances;
    assert!(instances.values().map(|instance| &instance.host).eq(["host-2"]));
    assert!(state.attachments.iter().map(|(_, a)| &a.holder.topology.host).eq(["host-2"; 2]));
}

#[test]
fn a_program_leaves_a_host_in_maintenance_and_stays_away() {
    let mut program = Program::new(FailoverPolicy::default());
    let [first, second] = [3, 2].map(|host| standby(host, host));
    program.pass(250, &[&first]);
    let holder = program.serve(&first);
    let maintenance = withdrawal(3, Purpose::Maintenance { rebuild_after_ms: 1 });
    program.world.run(maintenance).expect("withdrawn");
    program.pass(5_000, &[&holder]);
    assert_eq!(program.row().phase, Phase::Serving, "the program has nowhere to go");

    program.pass(250, &[&holder, &second]);
    assert_eq!(program.row().phase, Phase::Stopping);
    let released = Report { standby: true, progress: AgentProgress::Released, ..holder };
    program.pass(500, &[&released, &second]);
    assert_eq!((&*program.holder(), program.row().failovers), ("i2", 0));
    program.serve(&second);

    assert!(matches!(program.pass(10_000, &[&released]), Decision::Wait(_)));
    let end = Command::Host(hosts::Op::Return { name: "host-3".into() });
    program.world.run(end).expect("returned");
    program.pass(250, &[&released]);
    assert_eq!(program.holder(), "i3");
}

#[test]
fn host_arguments_are_bounded_and_change_while_the_program_runs() {
    let mut program = Program::new(FailoverPolicy::default());
    program.pass(250, &[&standby(3, 3)]);
    for (word, is_valid) in [("--format", true), ("a\nb", false), (&"x".repeat(8_192), false)] {
        let arguments = HostArguments { agent: vec![word.to_owned()], redirector: Vec::new() };
        let volumes = vec!["a".into(), "b".into()];
        let definition = Definition { volumes, arguments, ..Definition::default() };
        let command = Command::Failover(Op::Define { name: NAME.to_owned(), definition });
        assert_eq!(command.required_level(), tidewater_proto::feature_level::RELEASE_0_5);
        assert_eq!(program.world.run(command).is_ok(), is_valid);
        assert_eq!(program.row().arguments.agent, ["--format"]);
    }
}

#[test]
fn outages_of_meta_and_of_all_storage_cause_no_failover() {
    let mut program = Program::new(FailoverPolicy::default());
    let other = standby(1, 1);
    program.pass(250, &[&standby(3, 3)]);
    let holder = program.serve(&standby(3, 3));
    for new_leader in [false, true] {
        program.pass(5_000, &[&holder, &other]);
        program.now += 60_000;
        if new_leader {
            program.supervisor = Supervisor::default();
        }
        program.pass(2_500, &[&other]);
    }
    let stalled = |report: &Report| Report { storage_age_ms: Some(9_000), ..report.clone() };
    program.pass(60_000, &[&stalled(&holder), &stalled(&other)]);
    program.pass(2_500, &[&stalled(&holder), &other]);
    assert_eq!(program.row().generation, holder.generation);
    program.pass(1_000, &[&stalled(&holder), &other]);
    assert_eq!(program.holder(), "i1", "only the holder lacks the storage");
}

#[test]
fn repeated_failures_end_in_failed_unless_a_generation_was_stable() {
    let mut program =
        Program::new(FailoverPolicy { max_failovers: 2, ..FailoverPolicy::default() });
    let agent = standby(3, 3);
    program.pass(250, &[&agent]);
    for (stable, failovers) in [(false, 1), (false, 2), (true, 1), (false, 2), (false, 2)] {
        let holder = program.serve(&agent);
        program.pass(if stable { 601_000 } else { 1_000 }, &[&holder]);
        program.pass(250, &[&Report { standby: true, progress: AgentProgress::Failed, ..holder }]);
        assert_eq!(program.row().failovers, failovers);
    }
    program.pass(10_000, &[&agent]);
    assert_eq!(program.row().phase, Phase::Failed);
    assert_eq!(program.world.state.attachments.len(), 0);
    program.world.run(set_enabled(true)).expect("started");
    program.pass(250, &[&agent]);
    assert_eq!(program.row().phase, Phase::Fencing);
}

#[test]
fn only_the_promoted_agent_writes_and_definitions_change_only_while_stopped() {
    let mut program = Program::new(FailoverPolicy::default());
    program.pass(250, &[&standby(3, 3)]);
    let holder = program.serve(&standby(3, 3));
    let session = program.row().sessions[1];
    let request = program.world.state.attachments.get(&session).expect("attached").request.clone();
    assert_eq!(program.world.run(attach(&request)), Ok(Applied::Session(session)));

    let remove = Command::RemoveProgram { name: NAME.to_owned(), instance: None };
    let shrink = define(NAME, &["b"], FailoverPolicy::default());
    let refused = [
        attach("other"),
        remove.clone(),
        shrink.clone(),
        define("q", &["a"], FailoverPolicy::default()),
        define("q", &[], FailoverPolicy::default()),
        Command::DeleteVolume { name: "a".to_owned(), keep_ms: 0 },
        Command::RenameVolume { name: "a".to_owned(), to: "c".to_owned() },
    ];
    program.world.state.drain_changes();
    for command in refused {
        assert!(program.world.run(command.clone()).is_err(), "{command:?}");
        assert!(program.world.state.drain_changes().is_empty(), "{command:?}");
    }
    assert!(program.advance(holder.generation - 1, Transition::Released).is_err());

    program.world.run(set_enabled(false)).expect("stopping");
    program.pass(4_000, &[]);
    assert_eq!(program.row().phase, Phase::Stopped);
    assert_eq!(program.world.run(attach(&request)), Err(Rejected::RequestEnded));
    assert!(program.world.run(shrink.clone()).is_err(), "the silent holder is not yet fenced");
    program.acknowledge_all();
    program.world.run(shrink).expect("at rest");
    program.world.run(attach("maintenance")).expect("a stopped program's volume is free");
    assert!(program.world.run(set_enabled(true)).is_err(), "a writer is attached");
    program.acknowledge_all();
    program.world.run(remove).expect("removed");
}

#[test]
fn a_target_notices_every_writer_but_its_own_instances() {
    const TARGET: &str = "iscsi/t";
    let mut world = World::new(3);
    for name in ["disk", ".iscsi/state/t"] {
        world.run(Command::CreateVolume(volume(name, 2))).expect("created");
    }
    world
        .run(define(TARGET, &["disk", ".iscsi/state/t"], FailoverPolicy::default()))
        .expect("defined");
    let row = |world: &World| {
        world.state.failover.programs.get(&TARGET.to_owned()).expect("defined").clone()
    };
    let advance = |world: &mut World, transition| {
        let op =
            Op::Advance { name: TARGET.to_owned(), generation: row(world).generation, transition };
        world.run(Command::Failover(op)).expect("advanced");
    };
    for run in 1..3 {
        let agent = standby(run, run).agent;
        advance(&mut world, Transition::Promote { agent, automatic: true, reason: String::new() });
    }
    world
        .run(Command::Failover(Op::SetEnabled { name: TARGET.to_owned(), enabled: false }))
        .expect("stopped");
    advance(&mut world, Transition::Released);
    let attach = |world: &mut World, mode| {
        let attach = Attach {
            volume: "disk".to_owned(),
            mode,
            holder: Holder::default(),
            take_over: false,
            take_over_own: false,
            terms: crate::state::command::Terms::default(),
            request: String::new(),
            liveness: Liveness::Unmonitored,
        };
        world.run(Command::Attach(attach)).expect("attached");
        row(world).outside_writer
    };
    assert_eq!(attach(&mut world, AttachMode::ReadOnly), 0);
    let mut backup = world.state.clone();
    let written = attach(&mut world, AttachMode::Shared);
    assert_ne!(written, 0);

    crate::state::apply::restore::begin(&mut backup, 3, 0);
    world.state = backup;
    assert!(row(&world).outside_writer > written, "a restore must not hide the writer");
}
