//! The leader's side of jobs: admits new ones, reports those that are stuck, and cleans up abandoned ones.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use tidewater_proto::ids::{ServerId, VolumeId};

use super::{demands::Demands, erasure::Usages};
use crate::{
    consensus::{Consensus, Reply},
    diagnosis::{Finding, Warnings, checks},
    fleet::Millis,
    reports::Fleet,
    schedule::jobs::{
        Job, JobId, Sources,
        progress::Tracker,
        space::{self, Growth},
    },
    state::{ClusterState, command::Command, job::Op, outcome::Rejected},
    sync::lock,
    telemetry::Telemetry,
};

const TICK: Duration = Duration::from_secs(1);
/// An import is abandoned if its client has not attached and reported by this time.
const CLAIM_TIMEOUT: Millis = 30_000;

/// The progress and admission of jobs, with the sources from which the jobs are derived.
pub(crate) struct Jobs {
    tracker: Mutex<Tracker>,
    pub(crate) demands: Demands,
    /// Held from a job's space check until its command is applied, so that two jobs never count the same space.
    admission: tokio::sync::Mutex<()>,
    consensus: Arc<Consensus>,
    fleet: Arc<Fleet>,
    telemetry: Arc<Telemetry>,
    coding: Arc<Usages>,
}

impl Jobs {
    pub(crate) fn new(
        consensus: Arc<Consensus>,
        fleet: Arc<Fleet>,
        telemetry: Arc<Telemetry>,
        coding: Arc<Usages>,
    ) -> Self {
        let (tracker, demands, admission) = Default::default();
        Self { tracker, demands, admission, consensus, fleet, telemetry, coding }
    }

    /// Waits for the right to start a job.
    pub(crate) async fn admit(&self) -> Reply<Admission<'_>> {
        self.consensus.authoritative().await?;
        await_heartbeats(&self.consensus, &self.fleet).await;
        let turn = self.admission.lock().await;
        Ok(Admission { jobs: self, running: self.list(), _turn: turn })
    }

    /// Calls `inspect` with the state, the coding reports and a snapshot of the heartbeats.
    pub(crate) fn with_sources<T>(&self, inspect: impl FnOnce(&Sources<'_>) -> T) -> T {
        let view = self.consensus.view();
        let overview = self.fleet.overview().clone();
        let usage = lock(&self.coding);
        let sizes = &|segment| self.telemetry.stored_bytes(segment);
        inspect(&Sources {
            state: &view.state,
            overview: &overview,
            usage: &usage,
            sizes,
            now: self.consensus.now(),
        })
    }

    /// Returns the unfinished jobs, and publishes their reservations to the planners.
    #[expect(clippy::redundant_closure_for_method_calls, reason = "the method has one lifetime")]
    pub(crate) fn list(&self) -> Vec<Job> {
        let mut jobs = self.with_sources(|sources| sources.jobs());
        lock(&self.tracker).observe(&mut jobs, self.consensus.now());
        // Leave out migrations, because the replicated state already records their reserved space.
        let others = jobs.iter().filter(|job| !matches!(job.id, JobId::Migration(_)));
        self.fleet.overview().reservations.by_jobs = space::reserved(others);
        jobs
    }
}

/// The exclusive right to start a job. Drop it after the job's command has been applied.
pub(crate) struct Admission<'a> {
    jobs: &'a Jobs,
    running: Vec<Job>,
    _turn: tokio::sync::MutexGuard<'a, ()>,
}

impl Admission<'_> {
    /// Runs a space check, given the reservations of all jobs but `own`, which the new job would replace.
    pub(crate) fn check<T>(
        &self,
        own: Option<&JobId>,
        check: impl FnOnce(&Sources<'_>, &Growth) -> Result<T, Rejected>,
    ) -> Result<T, Rejected> {
        let others = space::reserved(self.running.iter().filter(|job| Some(&job.id) != own));
        self.jobs.with_sources(|sources| check(sources, &others))
    }

    /// Fails unless the other servers have room for the data of `server`.
    pub(crate) fn check_drain(&self, server: ServerId) -> Result<(), Rejected> {
        self.check(Some(&JobId::Drain(server)), |sources, others| {
            let row =
                sources.state.servers.get(&server).ok_or(Rejected::UnknownServer { server })?;
            // Skip the check for a dead server, because repair moves its replicas with or without a drain.
            if sources.overview.detector.judge(server, sources.now).is_dead() {
                return Ok(());
            }
            sources.admit("drain", &sources.drain_demand(row, others), others)
        })
    }
}

/// Runs on every meta node until it stops.
pub(crate) async fn run(consensus: &Consensus, warnings: &Warnings, jobs: &Jobs) {
    let mut unclaimed = BTreeMap::new();
    let mut term = None;
    loop {
        tokio::time::sleep(TICK).await;
        let leads = consensus.led_term().filter(|_| consensus.check_decides().is_ok());
        if std::mem::replace(&mut term, leads) != leads {
            *lock(&jobs.tracker) = Tracker::default();
            unclaimed.clear();
            jobs.demands.retain(|_| false);
        }
        if leads.is_none() {
            report(consensus, warnings, &[]);
            warnings.set(Finding::RestoreStalled, Vec::new());
            continue;
        }
        report(consensus, warnings, &jobs.list());
        report_restores(consensus, warnings, &jobs.demands);
        let ops = abandoned(&consensus.view().state, &mut unclaimed, consensus.now());
        for op in ops {
            consensus.attempt(Command::Job(op), "cannot clean up an abandoned job").await;
        }
    }
}

/// `unclaimed` holds the time at which each import without a session was first seen.
fn abandoned(
    state: &ClusterState,
    unclaimed: &mut BTreeMap<VolumeId, Millis>,
    now: Millis,
) -> Vec<Op> {
    unclaimed.retain(|volume, _| state.jobs.rows.get(volume).is_some_and(|r| r.session.is_none()));
    let rows = state.jobs.rows.iter().filter(|&(&volume, row)| match row.session {
        Some(_) => state.is_abandoned(row),
        None if state.jobs.unverified_rollback(volume).is_some() => false,
        None => now >= *unclaimed.entry(volume).or_insert(now) + CLAIM_TIMEOUT,
    });
    rows.map(|(&volume, row)| Op::Abandon { volume, session: row.session }).collect()
}

fn report(consensus: &Consensus, warnings: &Warnings, jobs: &[Job]) {
    warnings.set(Finding::JobStuck, checks::jobs::stuck(jobs));
    let unfinished = checks::jobs::unfinished_rollbacks(&consensus.view().state, jobs);
    warnings.set(Finding::RollbackUnfinished, unfinished);
}

fn report_restores(consensus: &Consensus, warnings: &Warnings, demands: &Demands) {
    let now = consensus.now();
    let state = &consensus.view().state;
    demands.retain(|volume| state.jobs.live.contains(&volume));
    let stalled = checks::jobs::stalled_restores(state, |volume| demands.stall(volume, now));
    warnings.set(Finding::RestoreStalled, stalled);
}

/// Waits until every chunkserver has either reported to this leader or been declared dead.
pub(crate) async fn await_heartbeats(consensus: &Consensus, fleet: &Fleet) {
    let is_pending = || {
        let view = consensus.view();
        let now = consensus.now();
        let overview = fleet.overview();
        let mut servers = view.state.servers.iter();
        servers.any(|(&id, _)| {
            overview.detector.beat(id).is_none()
                && !overview.detector.heartbeats.judge_last_run(id, now).is_dead()
        })
    };
    while consensus.check_leads().is_ok() && is_pending() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
