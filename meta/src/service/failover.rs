//! The `Failovers` gRPC service, for operators, agents and redirectors.

use std::time::Duration;

use tidewater_proto::{
    gate_lease::{RENEW_MS, REPORTED_REDIRECTORS_MAX},
    ids::RunId,
    rpc::{self, ProgramAction, ProgramPhase, failovers_server},
};

use super::{
    gates,
    iscsi::{list_iscsi_targets, report_iscsi_host},
    unary_service, wire,
};
use crate::{
    consensus::{Consensus, Failure, Reply},
    leader::failover::Failover,
    raft::live::View,
    schedule::failover::{Decision, Report},
    state::{
        ClusterState,
        apply::failover::named,
        command::Command,
        failover::{
            Agent, Definition, FailoverPolicy, HostArguments, Op, Phase, Supervised, Transition,
        },
        outcome::Rejected,
    },
};

/// Limit on each text that an agent reports.
const TEXT_BYTES_MAX: usize = 255;

unary_service! {
    failovers_server::Failovers, failovers_server::FailoversServer<Service>;
    apply_program(consensus, failover; ProgramSpec) -> SupervisedProgram;
    list_supervised_programs(consensus, failover; SupervisedProgramsRequest) -> SupervisedProgramsReply;
    control_program(consensus, failover; ControlProgramRequest) -> SupervisedProgram;
    agent_heartbeat(consensus, failover; AgentHeartbeatRequest) -> AgentHeartbeatReply;
    list_iscsi_targets(consensus, failover; IscsiTargetsRequest) -> IscsiTargetsReply;
    report_iscsi_host(consensus, failover; IscsiHostReport) -> IscsiTargetsReply;
}

async fn apply_program(
    consensus: &Consensus,
    failover: &Failover,
    spec: rpc::ProgramSpec,
) -> Reply<rpc::SupervisedProgram> {
    let (default, or) =
        (FailoverPolicy::default(), |ms, default| if ms == 0 { default } else { ms });
    let policy = FailoverPolicy {
        dead_after_ms: or(spec.dead_after_ms, default.dead_after_ms),
        stop_timeout_ms: or(spec.stop_timeout_ms, default.stop_timeout_ms),
        max_failovers: spec.max_failovers.unwrap_or(default.max_failovers),
        stable_after_ms: or(spec.stable_after_ms, default.stable_after_ms),
    };
    let arguments =
        HostArguments { agent: spec.agent_arguments, redirector: spec.redirector_arguments };
    let rpc::ProgramSpec { name, volumes, tcp_ports, udp_ports, .. } = spec;
    let definition = Definition { volumes, tcp_ports, udp_ports, policy, arguments };
    consensus.propose(Command::Failover(Op::Define { name: name.clone(), definition })).await?;
    describe(consensus, failover, consensus.check_leads()?, &name)
}

async fn list_supervised_programs(
    consensus: &Consensus,
    failover: &Failover,
    request: rpc::SupervisedProgramsRequest,
) -> Reply<rpc::SupervisedProgramsReply> {
    let term = consensus.linearized().await?;
    if !request.name.is_empty() {
        return Ok(rpc::SupervisedProgramsReply {
            programs: vec![describe(consensus, failover, term, &request.name)?],
        });
    }
    let names: Vec<_> =
        consensus.view().state.failover.programs.iter().map(|(name, _)| name.clone()).collect();
    let programs =
        names.iter().filter_map(|name| describe(consensus, failover, term, name).ok()).collect();
    Ok(rpc::SupervisedProgramsReply { programs })
}

async fn control_program(
    consensus: &Consensus,
    failover: &Failover,
    request: rpc::ControlProgramRequest,
) -> Reply<rpc::SupervisedProgram> {
    let term = consensus.linearized().await?;
    let name = request.name.clone();
    let action = request.action();
    let op = match action {
        ProgramAction::Unspecified => {
            return Err(Failure::Invalid { field: "action", reason: "a value is required" });
        }
        ProgramAction::Start | ProgramAction::Stop => {
            Op::SetEnabled { name, enabled: action == ProgramAction::Start }
        }
        ProgramAction::Pause | ProgramAction::Resume => {
            Op::SetPaused { name, paused: action == ProgramAction::Pause }
        }
        ProgramAction::Switchover | ProgramAction::Failover => {
            let agent = target(consensus, failover, term, &request)?;
            let transition = if action == ProgramAction::Switchover {
                Transition::Switchover { to: agent.instance }
            } else {
                let reason = "an operator forced a failover".to_owned();
                Transition::Promote { agent, automatic: false, reason }
            };
            Op::Advance { name, generation: request.generation, transition }
        }
    };
    consensus.propose(Command::Failover(op)).await?;
    describe(consensus, failover, term, &request.name)
}

/// Selects the standby for an operator's switchover or failover.
fn target(
    consensus: &Consensus,
    failover: &Failover,
    term: u64,
    request: &rpc::ControlProgramRequest,
) -> Result<Agent, Rejected> {
    let view = consensus.view();
    let row = named(&view.state, &request.name)?;
    let mut term = failover.lead(term);
    let supervisor = term.supervisors.entry(request.name.clone()).or_default();
    let to = &request.to;
    let now = consensus.now();
    let mut agents = supervisor.candidates(&view.state, row, now).into_iter();
    if let Some(found) = agents.find(|a| to.is_empty() || a.report.agent.instance == *to) {
        return Ok(found.report.agent.clone());
    }
    let asked = supervisor.agents().find(|heard| heard.report.agent.instance == *to);
    Err(match asked.and_then(|heard| heard.obstacle(&view.state, row, now)) {
        Some(obstacle) => Rejected::conflict(format!("instance {to:?} {obstacle}")),
        None if to.is_empty() => Rejected::conflict("no standby is available"),
        None => Rejected::not_found(format!("no agent runs instance {to:?}")),
    })
}

async fn agent_heartbeat(
    consensus: &Consensus,
    failover: &Failover,
    request: rpc::AgentHeartbeatRequest,
) -> Reply<rpc::AgentHeartbeatReply> {
    // A deposed leader must not absorb heartbeats that its successor is waiting for.
    consensus.check_lease().await?;
    let term = consensus.check_leads()?;
    let name = request.program.clone();
    let run = RunId(request.run);
    let seen = (request.seen_generation, request.seen_phase());
    let report = report(request)?;
    if named(&consensus.view().state, &name).is_err() {
        consensus.linearized().await?;
    }
    {
        let view = consensus.view();
        let row = named(&view.state, &name)?;
        let mut term = failover.lead(term);
        term.supervisors.entry(name.clone()).or_default().heard(row, report, consensus.now());
    }
    let changed = |view: &View| {
        let now = named(&view.state, &name).map(|row| (row.generation, phase(row.phase)));
        (now != Ok(seen)).then_some(())
    };
    drop(consensus.wait_until(Duration::from_millis(RENEW_MS), "a change", changed).await);
    let view = consensus.view();
    let row = named(&view.state, &name)?;
    let is_holder = row.holder.as_ref().is_some_and(|holder| holder.run == run);
    let attached = row.sessions.iter().filter_map(|session| view.state.attachments.get(session));
    Ok(rpc::AgentHeartbeatReply {
        spec: Some(spec(&view.state, &name, row)),
        phase: phase(row.phase).into(),
        generation: row.generation,
        attach_requests: attached.filter(|_| is_holder).map(|a| a.request.clone()).collect(),
        must_wait: !row.predecessors_closed,
        gate_access: gates::access(&view.state).into(),
        outside_writer: row.outside_writer,
    })
}

fn report(request: rpc::AgentHeartbeatRequest) -> Reply<Report> {
    let progress = request.progress();
    let address = request.address.parse();
    let address =
        address.map_err(|_| Failure::Invalid { field: "address", reason: "not IP:PORT" })?;
    let topology = wire::topology(request.topology);
    let is_text = |text: &&String| text.len() <= TEXT_BYTES_MAX && !text.contains(char::is_control);
    let labels =
        [&request.instance, &topology.host, &topology.rack, &topology.zone, &topology.region];
    if request.instance.is_empty() || !labels.iter().all(is_text) {
        return Err(Rejected::BadName.into());
    }
    let mut failure = request.failure.replace(char::is_control, " ");
    failure.truncate(failure.floor_char_boundary(TEXT_BYTES_MAX));
    let redirectors = request.plaintext_redirectors.iter().take(REPORTED_REDIRECTORS_MAX);
    Ok(Report {
        agent: Agent { instance: request.instance, run: RunId(request.run), topology, address },
        standby: request.standby,
        generation: request.generation,
        progress,
        failure,
        storage_age_ms: request.storage_age_ms,
        supported_level: request.supported_level,
        plaintext_redirectors: redirectors.filter_map(|host| host.parse().ok()).collect(),
    })
}

fn phase(phase: Phase) -> ProgramPhase {
    match phase {
        Phase::Stopped => ProgramPhase::Stopped,
        Phase::Fencing => ProgramPhase::Fencing,
        Phase::Starting => ProgramPhase::Starting,
        Phase::Serving => ProgramPhase::Serving,
        Phase::Stopping => ProgramPhase::Stopping,
        Phase::Failed => ProgramPhase::Failed,
    }
}

fn spec(state: &ClusterState, name: &str, row: &Supervised) -> rpc::ProgramSpec {
    let volumes = row.volumes.iter().filter_map(|id| state.volumes.get(id));
    rpc::ProgramSpec {
        name: name.to_owned(),
        volumes: volumes.map(|volume| volume.name.clone()).collect(),
        tcp_ports: row.tcp_ports.clone(),
        udp_ports: row.udp_ports.clone(),
        dead_after_ms: row.policy.dead_after_ms,
        stop_timeout_ms: row.policy.stop_timeout_ms,
        max_failovers: Some(row.policy.max_failovers),
        stable_after_ms: row.policy.stable_after_ms,
        ..Default::default()
    }
}

pub(super) fn describe(
    consensus: &Consensus,
    failover: &Failover,
    term: u64,
    name: &str,
) -> Reply<rpc::SupervisedProgram> {
    let view = consensus.view();
    let state = &view.state;
    let row = named(&view.state, name)?;
    let mut term = failover.lead(term);
    let now = consensus.now();
    let supervisor = term.supervisors.entry(name.to_owned()).or_default();
    let waiting = match (supervisor.decide(state, row, now), row.phase) {
        (Decision::Wait(why), _) => why,
        (_, Phase::Fencing) => "for every primary to acknowledge the new tokens".to_owned(),
        (_, Phase::Starting) => "for the instance to become healthy".to_owned(),
        (_, Phase::Stopping) => "for the instance to stop".to_owned(),
        (_, Phase::Stopped | Phase::Serving | Phase::Failed) => String::new(),
    };
    let agent = |agent: &Agent, active, obstacle: Option<&str>| rpc::ProgramAgent {
        instance: agent.instance.clone(),
        topology: Some((&agent.topology).into()),
        address: agent.address.to_string(),
        active,
        unavailable: obstacle.unwrap_or_default().to_owned(),
    };
    let holder = row.holder.as_ref();
    let others = supervisor.agents().filter(|a| holder.is_none_or(|h| h.run != a.report.agent.run));
    let mut agents: Vec<_> =
        others.map(|a| agent(&a.report.agent, false, a.obstacle(state, row, now))).collect();
    agents.extend(holder.map(|holder| agent(holder, true, None)));
    agents.sort_by(|a, b| a.instance.cmp(&b.instance));
    Ok(rpc::SupervisedProgram {
        spec: Some(rpc::ProgramSpec {
            agent_arguments: row.arguments.agent.clone(),
            redirector_arguments: row.arguments.redirector.clone(),
            ..spec(state, name, row)
        }),
        phase: phase(row.phase).into(),
        generation: row.generation,
        active_instance: holder.map(|holder| holder.instance.clone()).unwrap_or_default(),
        enabled: row.enabled,
        paused: row.paused,
        failovers: row.failovers,
        reason: row.reason.clone(),
        waiting,
        agents,
        gate_access: gates::access(state).into(),
    })
}
