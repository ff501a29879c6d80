//! The leader's side of jobs: admits new ones, reports those that are stuck, and cleans up abandoned ones.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tidewater_proto::ids::VolumeId;

use crate::{
    consensus::{failure::Failure, group::Group as _},
    health::detector::Millis,
    node::Node,
    schedule::jobs::{
        Job, JobId, Sources, Status,
        progress::Tracker,
        space::{self, Growth},
    },
    service::migration::await_heartbeats,
    state::{State, command::Command, job::Op, outcome::Rejected},
};

const TICK: Duration = Duration::from_secs(1);
/// An import is abandoned if its client has not attached and reported by this time.
const CLAIM_TIMEOUT: Millis = 30_000;

/// Leader-local job state.
#[derive(Default)]
pub(crate) struct Jobs {
    tracker: Mutex<Tracker>,
    /// Held from a job's space check until its command is applied, so that two jobs never count the same space.
    admission: tokio::sync::Mutex<()>,
}

impl Jobs {
    fn tracker(&self) -> MutexGuard<'_, Tracker> {
        self.tracker.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn with_sources<T>(node: &Node, look: impl FnOnce(&Sources<'_>) -> T) -> T {
    let view = node.live.read();
    let detector = node.detector().clone();
    let usage = node.coding.lock();
    let sizes = &|segment| node.telemetry.stored_bytes(segment);
    look(&Sources {
        state: &view.state,
        detector: &detector,
        usage: &usage,
        sizes,
        now: node.now(),
    })
}

/// Returns the unfinished jobs, and publishes their reservations to the planners.
#[expect(clippy::redundant_closure_for_method_calls, reason = "the method has one lifetime")]
pub(crate) fn list(node: &Node) -> Vec<Job> {
    let mut jobs = with_sources(node, |sources| sources.jobs());
    node.jobs.tracker().observe(&mut jobs, node.now());
    // The reservations of migrations are part of the state.
    let others = jobs.iter().filter(|job| !matches!(job.id, JobId::Migration(_)));
    node.detector().set_reserved(space::reserved(others));
    jobs
}

/// The exclusive right to start a job. Drop it after the job's command has been applied.
pub(crate) struct Admission<'a> {
    node: &'a Node,
    jobs: Vec<Job>,
    _turn: tokio::sync::MutexGuard<'a, ()>,
}

impl<'a> Admission<'a> {
    pub(crate) async fn acquire(node: &'a Node) -> Result<Self, Failure> {
        node.linearized().await?;
        node.check_decides()?;
        await_heartbeats(node).await;
        let turn = node.jobs.admission.lock().await;
        Ok(Self { node, jobs: list(node), _turn: turn })
    }

    /// Runs a space check, given the reservations of all jobs but `own`, which the new job would replace.
    pub(crate) fn check<T>(
        &self,
        own: Option<&JobId>,
        check: impl FnOnce(&Sources<'_>, &Growth) -> Result<T, Rejected>,
    ) -> Result<T, Rejected> {
        let others = space::reserved(self.jobs.iter().filter(|job| Some(&job.id) != own));
        with_sources(self.node, |sources| check(sources, &others))
    }
}

/// Runs on every meta node until it stops.
pub(super) async fn run(node: Arc<Node>) {
    let (mut unclaimed, mut term) = (BTreeMap::new(), None);
    let rounds = async {
        loop {
            tokio::time::sleep(TICK).await;
            let leads = node.raft.led_term().filter(|_| node.check_decides().is_ok());
            if std::mem::replace(&mut term, leads) != leads {
                *node.jobs.tracker() = Tracker::default();
                unclaimed.clear();
            }
            if leads.is_none() {
                report(&node, &[]);
                continue;
            }
            report(&node, &list(&node));
            let ops = abandoned(&node.live.read().state, &mut unclaimed, node.now());
            for op in ops {
                if let Err(error) = node.propose(Command::Job(op)).await {
                    tracing::debug!(%error, "cannot clean up an abandoned job");
                }
            }
        }
    };
    node.closing.run_until_cancelled(Box::pin(rounds)).await;
}

/// `unclaimed` holds the time at which each import without a session was first seen.
fn abandoned(state: &State, unclaimed: &mut BTreeMap<VolumeId, Millis>, now: Millis) -> Vec<Op> {
    unclaimed.retain(|volume, _| state.jobs.rows.get(volume).is_some_and(|r| r.session.is_none()));
    let rows = state.jobs.rows.iter().filter(|&(&volume, row)| match row.session {
        Some(_) => state.is_abandoned(row),
        None => now >= *unclaimed.entry(volume).or_insert(now) + CLAIM_TIMEOUT,
    });
    rows.map(|(&volume, row)| Op::Abandon { volume, session: row.session }).collect()
}

fn report(node: &Node, jobs: &[Job]) {
    let with = |status| jobs.iter().filter(move |job| job.status == status);
    let stuck = with(Status::Stuck).map(|Job { id, subject, detail, .. }| {
        (
            subject.clone(),
            format!("job {id} has made {detail}; `tidewater job cancel {id}` ends it"),
        )
    });
    node.warnings.set("JOB_STUCK", stuck);
    let interrupted = with(Status::Interrupted).map(|Job { id, subject, volume, .. }| {
        let can_undo = volume.is_some_and(|id| node.live.read().state.jobs.undo(id).is_some());
        let undo = if can_undo {
            format!(", or undo it with `tidewater job cancel {id}`")
        } else {
            String::new()
        };
        let message = format!(
            "a rollback was interrupted, and the volume cannot be attached; repeat \
             `tidewater snapshot rollback`{undo}"
        );
        (subject.clone(), message)
    });
    node.warnings.set("ROLLBACK_UNFINISHED", interrupted.collect::<Vec<_>>());
}
