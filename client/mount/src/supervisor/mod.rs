//! Supervises an unmodified program on mounted volumes.

pub(crate) mod config;
mod health;
pub(crate) mod init;
mod listeners;
mod ownership;
mod probe;
mod sandbox;

use std::{future::pending, time::Duration};

use futures::future::join_all;

use tidewater_client::{
    BlockDevice as _, Cluster,
    agent::{Active, Agent, Ended},
    profile::Target,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use self::{config::Config, health::Health, sandbox::Sandbox};
use crate::{
    error::{Error, Result},
    exports::{self, Exports},
    grow,
    helper::Task,
};

/// An instance whose processes outlive this time cannot safely be promoted again.
const CLEANUP_TIMEOUT: Duration = Duration::from_mins(1);
/// Pause before each restart beyond the limit, while no failover is possible.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// Runs the program whenever the agent is promoted, until `stopping` becomes true. The caller then makes the agent
/// leave.
pub async fn supervise(
    cluster: &Cluster,
    agent: &mut Agent,
    config: &Config,
    stopping: watch::Receiver<bool>,
) -> Result<()> {
    Supervisor { cluster, config, stopping }.run(agent).await
}

struct Supervisor<'a> {
    cluster: &'a Cluster,
    config: &'a Config,
    stopping: watch::Receiver<bool>,
}

impl Supervisor<'_> {
    async fn signalled(&self) {
        drop(self.stopping.clone().wait_for(|&stopping| stopping).await);
    }

    async fn run(&self, agent: &mut Agent) -> Result<()> {
        self.config.check_against(&agent.spec())?;
        loop {
            tracing::info!(gate = %agent.address(), "standing by");
            let active = tokio::select! {
                biased;
                () = self.signalled() => return Ok(()),
                active = agent.promoted() => active,
            };
            tracing::info!(generation = active.generation(), "promoted");
            // The definition may have changed while the program was stopped.
            self.config.check_against(active.spec())?;
            self.serve(active).await?;
        }
    }

    /// Runs one generation, and cleans up after it.
    async fn serve(&self, active: Active) -> Result<()> {
        let started = tokio::select! {
            started = self.start(&active) => started,
            () = self.signalled() => return Ok(()),
        };
        let (exports, sizes, mut sandbox) = match started {
            Ok(started) => started,
            Err(error) => {
                let why = error.with_causes();
                tracing::error!("cannot start the program: {why}");
                active.fail(&why);
                return Ok(());
            }
        };
        let profiler = self.cluster.profile(
            &active.spec().name,
            &self.config.instance,
            Target::Pid(sandbox.pid),
        );
        let profiler =
            profiler.inspect_err(|error| tracing::warn!(%error, "cannot sample the program"));
        let health = Health::new(self.config, &active, exports.disks.clone());
        let exports = &exports;
        let init = Some(sandbox.pid);
        let growth = async {
            let follow =
                |(index, size)| grow::follow(self.cluster, exports, index, size, init, |_, _| ());
            join_all(sizes.into_iter().enumerate().map(follow)).await;
            pending().await
        };
        let asked = tokio::select! {
            why = self.keep_running(&active, &health, &mut sandbox) => Err(why),
            ended = active.ended() => if ended == Ended::Stop { Ok(()) } else { Err(ended.to_string()) },
            () = self.signalled() => Ok(()),
            never = growth => never,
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
        timeout(CLEANUP_TIMEOUT, sandbox.destroy()).await.map_err(|_| Error::Unkillable)
    }

    /// Also returns the size of each file system that fills its volume.
    async fn start(&self, active: &Active) -> Result<(Exports, Vec<Option<u64>>, Sandbox)> {
        let config = self.config;
        let mut volumes = Vec::new();
        let mut sizes = Vec::new();
        let mut names = Vec::new();
        let failed = |error: Error, name: &str| Error::Helper(error.explain("mount", name));
        for (name, directory) in &config.mounts {
            let Some(volume) = active.volume(name) else { continue };
            let size = volume.info().size_bytes;
            let prepared =
                exports::prepare(self.cluster, name, volume, directory, &config.mounting, None)
                    .await;
            let (disk, usage) = prepared.map_err(|error| failed(error, name))?;
            names.push(name.clone());
            sizes.push((!usage.can_grow).then_some(size));
            volumes.push((disk, usage));
        }
        let served = Exports::serve(volumes, &config.mounting).await;
        let mut exports = served.map_err(|error| failed(error, &names.join(", ")))?;
        let plan = init::InitPlan {
            targets: exports.targets.clone(),
            volumes: names,
            command: config.command.clone(),
            stop_signal: config.stop_signal,
            check: config.check.clone(),
            check_interval: config.check_interval,
            check_timeout: config.check_timeout,
        };
        let mut init = Task::Init(plan).command(exports.helper);
        init.stdin(exports.take_root());
        init.env("TIDEWATER_INSTANCE", &config.instance);
        init.env("TIDEWATER_GENERATION", active.generation().to_string());
        // The agent, and not its program, reports to systemd.
        init.env_remove("NOTIFY_SOCKET");
        let sandbox = Sandbox::start(init).await?;
        tracing::info!(pid = sandbox.pid, "created the program's namespaces");
        Ok((exports, sizes, sandbox))
    }

    /// Restarts the program until a failover is due, and returns the reason.
    async fn keep_running(
        &self,
        active: &Active,
        health: &Health<'_>,
        sandbox: &mut Sandbox,
    ) -> String {
        let stable = Duration::from_millis(active.spec().stable_after_ms);
        let mut restarts = 0;
        loop {
            let why = match health.run_once(sandbox).await {
                Ok(why) => why,
                Err(fatal) => return fatal,
            };
            health.reset();
            if health.healthy_for() >= stable {
                restarts = 0;
            }
            if restarts >= self.config.restarts {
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
