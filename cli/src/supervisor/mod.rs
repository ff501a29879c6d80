//! `tidewater agent run`: supervises an unmodified program on mounted volumes.

mod args;
mod health;
pub(crate) mod init;
mod probe;
mod sandbox;

use std::{net::SocketAddr, time::Duration};

use anyhow::Context as _;
use tidewater_client::{
    Cluster,
    agent::{Active, Agent, AgentConfig, Ended, StartError},
    profile::Target,
};
use tidewater_proto::rpc;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

pub(crate) use self::{
    args::{Named, RunArgs},
    sandbox::unshare,
};
use self::{health::Health, sandbox::Sandbox};
use crate::{
    commands::Context,
    failure::{Code, FREE_ADDRESS, Failure},
    helper,
    mount::{self, Driver, Exports, disk::Disk},
    server,
};

/// An instance whose processes outlive this time cannot safely be promoted again.
const CLEANUP_TIMEOUT: Duration = Duration::from_mins(1);
/// Pause before each restart beyond the limit, while no failover is possible.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// Name of the volume that carries the lease of a program without volumes.
pub(crate) fn lease_volume(program: &str) -> String {
    format!("{program}/lease")
}

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Meta(error) => error.into(),
            StartError::Listen { .. } => {
                Self::new(Code::Usage, error.to_string()).hint(FREE_ADDRESS)
            }
            _ => Self::new(Code::Usage, error.to_string()),
        }
    }
}

pub(crate) async fn run(context: &Context, args: RunArgs) -> Result<(), Failure> {
    let driver = if args.mount.is_empty() { Driver::Nbd } else { args.mounting.driver()? };
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new(Code::Usage, "an agent needs root to create namespaces"));
    }
    server::set_up_process();
    mount::set_io_flusher(true);
    let (signal, (stop, mut stopping)) = (server::stop_signal()?, watch::channel(false));
    tokio::spawn(async move {
        signal.await;
        stop.send_replace(true);
    });
    let listen = match args.listen {
        Some(listen) => listen,
        None => local_address(context).await.context("find this host's address; set --listen")?,
    };
    let mut config = AgentConfig::new(&args.name, &args.instance, listen);
    config.topology = rpc::Topology {
        host: args.host.clone().unwrap_or_else(server::host_name),
        rack: args.rack.clone(),
        zone: args.zone.clone(),
        region: args.region.clone(),
    };
    (config.max_connections, config.max_flows) =
        (args.max_connections as usize, args.max_flows as usize);
    let mut agent = tokio::select! {
        joined = Agent::join(&context.cluster, config) => joined?,
        _ = stopping.changed() => return Ok(()),
    };
    let supervisor = Supervisor { cluster: &context.cluster, args: &args, driver, stopping };
    let ended = supervisor.run(&mut agent).await;
    agent.leave().await;
    ended
}

/// The local address from which this host reaches the first meta node. No packet is sent.
async fn local_address(context: &Context) -> anyhow::Result<SocketAddr> {
    let endpoint = context.cluster.endpoints().first().context("no endpoint")?;
    let meta = tokio::net::lookup_host(endpoint).await?.next().context("no address")?;
    let socket = std::net::UdpSocket::bind(if meta.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect(meta)?;
    Ok((socket.local_addr()?.ip(), 0).into())
}

struct Supervisor<'a> {
    cluster: &'a Cluster,
    args: &'a RunArgs,
    driver: Driver,
    stopping: watch::Receiver<bool>,
}

impl Supervisor<'_> {
    async fn signalled(&self) {
        drop(self.stopping.clone().wait_for(|&stopping| stopping).await);
    }

    async fn run(&self, agent: &mut Agent) -> Result<(), Failure> {
        self.args.check_against(&agent.spec())?;
        loop {
            tracing::info!(gate = %agent.address(), "standing by");
            let active = tokio::select! {
                biased;
                () = self.signalled() => return Ok(()),
                active = agent.promoted() => active,
            };
            tracing::info!(generation = active.generation(), "promoted");
            // The definition may have changed while the program was stopped.
            self.args.check_against(active.spec())?;
            self.serve(active).await?;
        }
    }

    /// Runs one generation, and cleans up after it.
    async fn serve(&self, active: Active) -> Result<(), Failure> {
        let disk = |mount: &Named<_>| {
            let volume = active.volume(&mount.name)?.clone();
            Some((Disk::new(volume), std::path::PathBuf::clone(&mount.value)))
        };
        let disks: Vec<_> = self.args.mount.iter().filter_map(disk).collect();
        let started = tokio::select! {
            started = self.start(&active, &disks) => started,
            () = self.signalled() => return Ok(()),
        };
        let (_exports, mut sandbox) = match started {
            Ok(started) => started,
            Err(error) => {
                tracing::error!("cannot start the program: {error:#}");
                active.fail(&format!("{error:#}"));
                return Ok(());
            }
        };
        let profiler =
            self.cluster.profile(&self.args.name, &self.args.instance, Target::Pid(sandbox.pid));
        let profiler =
            profiler.inspect_err(|error| tracing::warn!(%error, "cannot sample the program"));
        let health =
            Health::new(self.args, &active, disks.into_iter().map(|(disk, _)| disk).collect());
        let asked = tokio::select! {
            why = self.keep_running(&active, &health, &mut sandbox) => Err(why),
            ended = active.ended() => if ended == Ended::Stop { Ok(()) } else { Err(ended.to_string()) },
            () = self.signalled() => Ok(()),
        };
        health.withdraw();
        drop((health, profiler));
        let stopped = match asked {
            Ok(()) => stop(&active, &mut sandbox).await,
            failed => failed,
        };
        // Either branch closes the volumes. A process that is blocked in fsync survives SIGKILL until then.
        match stopped {
            Ok(()) => match active.release().await {
                Ok(()) => tracing::info!("released the volumes"),
                Err(error) => tracing::error!(%error, "cannot flush the volumes"),
            },
            Err(why) => {
                tracing::warn!(generation = active.generation(), "generation ended: {why}");
                active.fail(&why);
            }
        }
        timeout(CLEANUP_TIMEOUT, sandbox.destroy()).await.map_err(|_| {
            Failure::new(Code::Other, "the program's processes did not exit after SIGKILL")
                .hint("find the blocked process on this host before restarting the agent")
        })
    }

    async fn start(
        &self,
        active: &Active,
        disks: &[(Disk, std::path::PathBuf)],
    ) -> anyhow::Result<(Exports, Sandbox)> {
        let args = self.args;
        let mut exports = Exports::serve(disks, self.driver, &args.mounting).await?;
        let plan = init::Plan {
            targets: exports.targets.clone(),
            command: args.command.clone(),
            stop_signal: args.stop_signal as i32,
            check: args.check.clone(),
            check_interval: args.check_interval.0,
            check_timeout: args.check_timeout.0,
        };
        let mut init = exports.helper(helper::INIT, &plan)?;
        init.env("TIDEWATER_INSTANCE", &args.instance);
        init.env("TIDEWATER_GENERATION", active.generation().to_string());
        let sandbox = Sandbox::start(init).await?;
        tracing::info!(pid = sandbox.pid, "created the program's namespaces");
        Ok((exports, sandbox))
    }

    /// Restarts the program until a failover is due, and returns the reason.
    async fn keep_running(
        &self,
        active: &Active,
        health: &Health<'_>,
        sandbox: &mut Sandbox,
    ) -> String {
        let (stable, mut restarts) = (Duration::from_millis(active.spec().stable_after_ms), 0);
        loop {
            let why = match health.run_once(sandbox).await {
                Ok(why) => why,
                Err(fatal) => return fatal,
            };
            health.reset();
            if health.healthy_for() >= stable {
                restarts = 0;
            }
            if restarts >= self.args.restarts {
                if active.can_fail_over() {
                    return why;
                }
                sleep(RESTART_PAUSE).await;
            }
            restarts = restarts.saturating_add(1);
            tracing::warn!("restarting: {why}");
        }
    }
}

async fn stop(active: &Active, sandbox: &mut Sandbox) -> Result<(), String> {
    let limit = Duration::from_millis(active.spec().stop_timeout_ms);
    match active.lost().run_until_cancelled(timeout(limit, sandbox.stop())).await {
        Some(Ok(stopped)) => stopped,
        Some(Err(_)) => Err("the program did not stop in time".to_owned()),
        None => Err(Ended::Lost.to_string()),
    }
}
