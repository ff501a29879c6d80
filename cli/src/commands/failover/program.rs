//! The `tidewater program` commands for supervised programs.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};
use tidewater_client::MetaCode;
use tidewater_mount::lease_volume;
use tidewater_proto::rpc::{self, ProgramAction, ProgramPhase};

use super::install::{self, Part};
use crate::{
    commands::{
        Context,
        node::TopologyView,
        repeat::{Changed, optional},
    },
    failure::{Code, Failure},
    output::item,
    units::Span,
};

const POLL: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Define a supervised program from a TOML file, or change its definition
    Apply {
        /// The program's definition
        file: PathBuf,
    },
    /// Run a program's agent and redirector on this host, with their certificate, settings and units
    Install {
        /// Program name
        name: String,
        /// Install only this process [default: all that the definition describes]
        #[arg(long, value_enum, value_name = "PROCESS")]
        only: Option<Part>,
    },
    /// Let a stopped or failed program run again
    Start {
        /// Program name
        name: String,
    },
    /// Stop a supervised program and release its volumes
    Stop(Awaited),
    /// Suspend automatic failover; the program keeps running
    Pause {
        /// Program name
        name: String,
    },
    /// Resume automatic failover
    Resume {
        /// Program name
        name: String,
    },
    /// Stop the active instance cleanly and start a standby
    Switchover(Move),
    /// Fence the active instance at once and start a standby
    Failover(Move),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Awaited {
    /// Program name
    name: String,
    /// How long to wait for completion; 0s returns at once
    #[arg(long, default_value = "2m")]
    wait: Span,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Move {
    #[command(flatten)]
    program: Awaited,
    /// Target instance [default: the standby closest to the data]
    #[arg(long, value_name = "INSTANCE")]
    to: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProgramFile {
    name: String,
    #[serde(default)]
    volumes: Vec<String>,
    #[serde(default)]
    tcp: Vec<String>,
    #[serde(default)]
    udp: Vec<String>,
    dead_after: Option<Span>,
    stop_timeout: Option<Span>,
    max_failovers: Option<u32>,
    stable_after: Option<Span>,
    agent: Option<String>,
    redirector: Option<String>,
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    let control = async |name: &str, action: ProgramAction| {
        let request = rpc::ControlProgramRequest {
            name: name.to_owned(),
            action: action.into(),
            ..Default::default()
        };
        context.cluster.control_program(request).await
    };
    let program = match verb {
        Verb::Apply { file } => {
            let applied = apply(context, &file).await?;
            return context.output.one(&applied.map(|program| SupervisedView::from(&program)));
        }
        Verb::Install { name, only } => {
            let spec = get(context, &name).await?.spec.unwrap_or_default();
            return Box::pin(install::run(context, &spec, only)).await;
        }
        Verb::Start { name } => control(&name, ProgramAction::Start).await?,
        Verb::Pause { name } => control(&name, ProgramAction::Pause).await?,
        Verb::Resume { name } => control(&name, ProgramAction::Resume).await?,
        Verb::Stop(args) => {
            control(&args.name, ProgramAction::Stop).await?;
            await_stopped(context, &args.name, args.wait.0).await?
        }
        Verb::Switchover(args) => relocate(context, args, ProgramAction::Switchover).await?,
        Verb::Failover(args) => {
            let name = &args.program.name;
            context.confirm(&format!(
                "Fence program {name}? Writes that it has not synced are lost."
            ))?;
            relocate(context, args, ProgramAction::Failover).await?
        }
    };
    context.output.one(&SupervisedView::from(&program))
}

async fn apply(context: &Context, path: &Path) -> Result<Changed<rpc::SupervisedProgram>, Failure> {
    let mut file: ProgramFile = tidewater_base::config::read(path)?;
    let agent_arguments = Part::Agent.parse(&file.name, file.agent.as_deref())?;
    let redirector_arguments = Part::Redirector.parse(&file.name, file.redirector.as_deref())?;
    if file.volumes.is_empty() {
        let name = lease_volume(&file.name);
        let servers = context.cluster.list_servers(rpc::Empty {}).await?.servers.len();
        let replicas = context.cluster.default_replicas().await?.min(servers as u32).max(1);
        let volume = rpc::CreateVolumeRequest {
            name: name.clone(),
            size_bytes: 1 << 20,
            replicas,
            ..Default::default()
        };
        match context.cluster.create_volume(volume).await {
            Err(error) if error.code != MetaCode::Exists => return Err(error.into()),
            _ => file.volumes.push(name),
        }
    }
    // Send at least 1 ms, because the leader would treat 0 as the default instead of refusing it.
    let ms = |span: Option<Span>| {
        span.map_or(0, |span| span.0.as_millis().clamp(1, u64::MAX.into()) as u64)
    };
    let spec = rpc::ProgramSpec {
        name: file.name,
        volumes: file.volumes,
        tcp_ports: file.tcp,
        udp_ports: file.udp,
        dead_after_ms: ms(file.dead_after),
        stop_timeout_ms: ms(file.stop_timeout),
        max_failovers: file.max_failovers,
        stable_after_ms: ms(file.stable_after),
        agent_arguments,
        redirector_arguments,
    };
    let listed = rpc::SupervisedProgramsRequest { name: spec.name.clone() };
    let before = optional(context.cluster.list_supervised_programs(listed).await)?;
    let before = before.and_then(|mut listed| listed.programs.pop()?.spec);
    let applied = context.cluster.apply_program(spec.clone()).await?;
    // A leader of release 0.4.0 ignores the arguments.
    let stored = applied.spec.clone().unwrap_or_default();
    if (stored.agent_arguments, stored.redirector_arguments)
        != (spec.agent_arguments, spec.redirector_arguments)
    {
        let message =
            "the program is defined, but the meta leader cannot store `agent` and `redirector`";
        return Err(Failure::new(Code::Conflict, message)
            .hint("finish the upgrade, then run this command again"));
    }
    Ok(Changed { changed: before != applied.spec, item: applied })
}

async fn get(context: &Context, name: &str) -> Result<rpc::SupervisedProgram, Failure> {
    let request = rpc::SupervisedProgramsRequest { name: name.to_owned() };
    let found = context.cluster.list_supervised_programs(request).await?.programs.pop();
    found
        .filter(|_| !name.is_empty())
        .ok_or_else(|| Failure::new(Code::Usage, "the program name is empty"))
}

/// All supervised programs.
pub(crate) async fn list(context: &Context) -> Result<Vec<SupervisedView>, Failure> {
    let request = rpc::SupervisedProgramsRequest::default();
    let listed = context.cluster.list_supervised_programs(request).await?;
    Ok(listed.programs.iter().map(SupervisedView::from).collect())
}

async fn relocate(
    context: &Context,
    args: Move,
    action: ProgramAction,
) -> Result<rpc::SupervisedProgram, Failure> {
    let name = args.program.name.clone();
    let generation = get(context, &name).await?.generation;
    let to = args.to.unwrap_or_default();
    let request =
        rpc::ControlProgramRequest { name, action: action.into(), to: to.clone(), generation };
    context.cluster.control_program(request).await?;
    let serves = |p: &rpc::SupervisedProgram| {
        p.generation > generation && p.phase() == ProgramPhase::Serving
    };
    let program = wait(context, &args.program, serves).await?;
    if serves(&program) && !to.is_empty() && program.active_instance != to {
        let message = format!(
            "instance {:?} serves instead of {to:?}: {}",
            program.active_instance, program.reason
        );
        return Err(Failure::new(Code::Conflict, message));
    }
    Ok(program)
}

pub(crate) async fn await_stopped(
    context: &Context,
    name: &str,
    limit: Duration,
) -> Result<rpc::SupervisedProgram, Failure> {
    let args = Awaited { name: name.to_owned(), wait: Span(limit) };
    wait(context, &args, |program| program.phase() == ProgramPhase::Stopped).await
}

async fn wait(
    context: &Context,
    args: &Awaited,
    is_done: impl Fn(&rpc::SupervisedProgram) -> bool,
) -> Result<rpc::SupervisedProgram, Failure> {
    let began = Instant::now();
    loop {
        let program = get(context, &args.name).await?;
        if is_done(&program) || args.wait.0.is_zero() {
            return Ok(program);
        }
        if program.phase() == ProgramPhase::Failed {
            return Err(Failure::new(
                Code::Unhealthy,
                format!("the program failed: {}", program.reason),
            ));
        }
        if began.elapsed() >= args.wait.0 {
            let view = SupervisedView::from(&program);
            let message = format!("the program is still {}; the operation continues", view.phase);
            return Err(Failure::new(Code::TimedOut, message).hint(view.status()));
        }
        tokio::time::sleep(POLL).await;
    }
}

#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SupervisedView {
    name: String,
    phase: String,
    generation: u64,
    /// Empty if no instance holds the volumes.
    active_instance: String,
    enabled: bool,
    paused: bool,
    failovers: u32,
    /// Why the program is not serving, or empty.
    reason: String,
    /// The cause of the latest change of the active instance.
    last_change: String,
    waiting: String,
    volumes: Vec<String>,
    tcp_ports: Vec<String>,
    udp_ports: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    agent_arguments: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    redirector_arguments: Vec<String>,
    agents: Vec<AgentView>,
}

#[derive(Clone, Serialize)]
struct AgentView {
    instance: String,
    address: String,
    topology: TopologyView,
    active: bool,
    /// Why the agent cannot be promoted, or empty.
    unavailable: String,
}

impl From<&rpc::SupervisedProgram> for SupervisedView {
    fn from(program: &rpc::SupervisedProgram) -> Self {
        let spec = program.spec.clone().unwrap_or_default();
        let agents = program.agents.iter().map(|agent| AgentView {
            instance: agent.instance.clone(),
            address: agent.address.clone(),
            topology: agent.topology.as_ref().into(),
            active: agent.active,
            unavailable: agent.unavailable.clone(),
        });
        Self {
            name: spec.name,
            phase: format!("{:?}", program.phase()).to_lowercase(),
            generation: program.generation,
            active_instance: program.active_instance.clone(),
            enabled: program.enabled,
            paused: program.paused,
            failovers: program.failovers,
            reason: match program.phase() {
                rpc::ProgramPhase::Serving => String::new(),
                _ => program.reason.clone(),
            },
            last_change: program.reason.clone(),
            waiting: program.waiting.clone(),
            volumes: spec.volumes,
            tcp_ports: spec.tcp_ports,
            udp_ports: spec.udp_ports,
            agent_arguments: spec.agent_arguments,
            redirector_arguments: spec.redirector_arguments,
            agents: agents.collect(),
        }
    }
}

impl SupervisedView {
    pub(crate) fn status(&self) -> String {
        match &*self.waiting {
            "" if self.paused => "failover is paused".to_owned(),
            "" => self.reason.clone(),
            waiting if waiting.starts_with("for ") => format!("waiting {waiting}"),
            waiting => waiting.to_owned(),
        }
    }

    /// The cells for `PHASE`, `ACTIVE`, `STANDBYS` and `STATUS`.
    pub(crate) fn summary(view: Option<&Self>) -> [String; 4] {
        let cells = view.map(|view| {
            let standbys = view.agents.iter().filter(|agent| !agent.active).map(|agent| {
                match &*agent.unavailable {
                    "" => agent.instance.clone(),
                    why => format!("{} ({why})", agent.instance),
                }
            });
            let standbys = standbys.collect::<Vec<_>>().join(",");
            [view.phase.clone(), view.active_instance.clone(), standbys, view.status()]
        });
        cells.unwrap_or_default().map(|cell| if cell.is_empty() { "-".to_owned() } else { cell })
    }
}

item! {
    "SupervisedProgram" for SupervisedView, |self, _|
    name: self.name;
    let [phase, active, standbys, status] = Self::summary(Some(self));
    "NAME" => self.name,
    "GENERATION" => self.generation,
    "PHASE" => phase,
    "ACTIVE" => active,
    "STANDBYS" => standbys,
    "STATUS" => status,
}
