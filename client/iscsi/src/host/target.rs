//! One target on one host: its agent, and its copy of the access list.

use std::{convert::Infallible, net::Ipv4Addr, sync::Arc, time::Duration};

use tidewater_client::{
    Open, Volume,
    agent::{Agent, AgentConfig},
};
use tidewater_proto::{gate_lease::PROBE_SUFFIX, iscsi, rpc};
use tokio::{
    sync::{Mutex, watch},
    time::sleep,
};
use tokio_util::sync::CancellationToken;

use super::{
    Shared,
    serving::{self, Serving},
};
use crate::{AccessList, Record, Stamp};

/// Interval between reads of the access volume.
const POLL: Duration = Duration::from_millis(500);
/// Pause before a host that could not serve a target offers to do so again.
const RETRY: Duration = Duration::from_secs(2);

pub(super) struct Target {
    pub(super) name: String,
    pub(super) iqn: String,
    pub(super) stamp: Stamp,
    pub(super) state: watch::Sender<TargetState>,
    /// The version and the content of the latest access list that was read.
    pub(super) access: watch::Sender<(u64, AccessList)>,
    pub(super) stopping: CancellationToken,
    reader: Mutex<Option<(Volume, Record<Volume, AccessList>)>>,
}

#[derive(Default)]
pub(super) struct TargetState {
    /// The leader's latest description.
    pub(super) listed: rpc::IscsiTarget,
    /// Set while this host is the active one.
    pub(super) serving: Option<Arc<Serving>>,
    /// Why the host cannot be a standby, or empty.
    problem: String,
    /// Why the access list is out of date, or empty.
    access_problem: String,
}

impl Target {
    pub(super) fn new(
        listed: &rpc::IscsiTarget,
        stamp: Stamp,
        stopping: CancellationToken,
    ) -> Self {
        let (state, access, reader) = Default::default();
        Self {
            name: listed.name.clone(),
            iqn: listed.iqn.clone(),
            stamp,
            state,
            access,
            stopping,
            reader,
        }
    }

    /// Completes the description of `host` with what it knows about this target.
    pub(super) async fn report(&self, mut host: rpc::IscsiHost) -> rpc::IscsiHost {
        let serving = {
            let state = self.state.borrow();
            let problem =
                if state.problem.is_empty() { &state.access_problem } else { &state.problem };
            host.problem.clone_from(problem);
            state.serving.clone()
        };
        if let Some(serving) = serving {
            serving.report(self, &mut host).await;
        }
        host
    }

    /// Runs until [`stopping`](Self::stopping) is cancelled. A failure affects only this target, and is retried.
    pub(super) async fn run(self: Arc<Self>, shared: Arc<Shared>) {
        let supervise = async {
            while let Err(problem) = Box::pin(self.supervise(&shared)).await {
                self.pause(problem).await;
            }
        };
        tokio::select! {
            () = supervise => {}
            never = self.follow_access(&shared) => match never {},
        }
        let reader = self.reader.lock().await.take();
        if let Some((volume, _)) = reader {
            // The attachment expires if it cannot be closed.
            drop(tokio::time::timeout(RETRY, volume.close()).await);
        }
    }

    /// Stands by, and serves each generation for which this host is promoted.
    async fn supervise(&self, shared: &Shared) -> Result<(), String> {
        let Some(joined) = self.stopping.run_until_cancelled(self.join(shared)).await else {
            return Ok(());
        };
        let mut agent = joined?;
        self.set_problem(|state| &mut state.problem, String::new());
        while let Some(active) = self.stopping.run_until_cancelled(agent.promoted()).await {
            if let Err(problem) = Box::pin(serving::run(shared, self, active)).await {
                self.pause(problem).await;
                self.set_problem(|state| &mut state.problem, String::new());
            }
        }
        agent.leave().await;
        Ok(())
    }

    /// Checks that this host could serve, so that a missing grant or key is found before a failover.
    async fn join(&self, shared: &Shared) -> Result<Agent, String> {
        self.read_access(shared).await?;
        let volume = self.state.borrow().listed.volume.clone();
        // An agent only logs that it cannot attach a volume.
        let reader = self.reader_options(shared).ciphertext();
        let opened = shared.cluster.volume(volume).open(reader).await;
        drop(opened.map_err(|error| error.to_string())?.close().await);
        // Initiators connect to the portals, so nothing needs to reach the agent's gate.
        let gate = (Ipv4Addr::LOCALHOST, 0).into();
        let host = &shared.config;
        let mut config = AgentConfig::new(iscsi::program(&self.name), &host.instance, gate);
        config.topology.clone_from(&host.topology);
        config.key_directory.clone_from(&host.key_directory);
        Box::pin(Agent::join(&shared.cluster, config)).await.map_err(|error| error.to_string())
    }

    /// The attachment counts as a probe, so that the planner does not take a standby for a user of the volume.
    fn reader_options(&self, shared: &Shared) -> Open {
        let instance = format!("{}{PROBE_SUFFIX}", shared.config.instance);
        Open::read_only().program(iscsi::program(&self.name), instance).take_over_own().expiring()
    }

    /// The last list stays in force while the volume cannot be read.
    async fn follow_access(&self, shared: &Shared) -> Infallible {
        loop {
            sleep(POLL).await;
            let problem = self.read_access(shared).await.err();
            let has_failed = problem.is_some();
            self.set_problem(|state| &mut state.access_problem, problem.unwrap_or_default());
            if has_failed {
                sleep(RETRY).await;
            }
        }
    }

    /// Makes [`access`](Self::access) include every change that was complete before the call.
    pub(super) async fn read_access(&self, shared: &Shared) -> Result<(), String> {
        let name = iscsi::access_volume(&self.name);
        let mut reader = self.reader.lock().await;
        // An attachment that has failed is replaced at once, because it may only have expired.
        if let Some((_, record)) = &mut *reader
            && record.refresh().await.is_err()
        {
            *reader = None;
        }
        let (_, record) = match &mut *reader {
            Some(opened) => opened,
            absent => {
                let volume = shared.cluster.volume(&name).open(self.reader_options(shared)).await;
                let volume = volume.map_err(|error| error.to_string())?;
                let record = Record::open(volume.clone(), self.stamp.clone()).await;
                let record = record.map_err(|error| format!("read volume {name}: {error}"))?;
                absent.insert((volume, record))
            }
        };
        self.access.send_if_modified(|(version, list)| {
            let is_changed = *version != record.version() || list != record.content();
            if is_changed {
                *version = record.version();
                list.clone_from(record.content());
            }
            is_changed
        });
        Ok(())
    }

    async fn pause(&self, problem: String) {
        self.set_problem(|state| &mut state.problem, problem);
        self.stopping.run_until_cancelled(sleep(RETRY)).await;
    }

    fn set_problem(&self, field: fn(&mut TargetState) -> &mut String, problem: String) {
        self.state.send_modify(|state| {
            if !problem.is_empty() && *field(state) != problem {
                tracing::warn!(target = self.name, "cannot serve the target: {problem}");
            }
            *field(state) = problem;
        });
    }
}
