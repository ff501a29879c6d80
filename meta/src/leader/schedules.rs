//! Runs the policies and snapshot schedules on the leader, and reports those that fail.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, sleep_until};

use super::snapshot::{Snapshotter, create};
use crate::{
    consensus::{Consensus, Failure},
    diagnosis::{Finding, Warnings},
    fleet::Millis,
    schedule::protection::{
        Run, RunKey,
        findings::{Readers, lapses},
        plan,
    },
    state::apply::snapshot::{GROUP_MAX, check_begin},
};

const TICK: Duration = Duration::from_millis(250);
/// With many snapshots, the pause between plans grows to this multiple of the time that a plan takes.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Volumes or groups that are worked on at a time.
const CONCURRENT_MAX: usize = 32;
const BACKOFF_MIN: Millis = 2_000;
/// The backoff doubles up to this while snapshots fail midway, because each attempt pauses the volume's writes.
const BACKOFF_MAX: Millis = 60_000;

/// The latest run of a schedule, which failed.
struct Failed {
    message: String,
    retry_at: Millis,
    /// The backoff if the next attempt fails midway.
    next_backoff: Millis,
}

/// Why a run failed.
struct RunError {
    message: String,
    /// Whether the primaries failed the snapshot. An error of the meta nodes, such as a lost quorum, says nothing about the next
    /// attempt.
    is_midway: bool,
}

#[derive(Default)]
struct Queue {
    /// The most urgent run is last.
    waiting: Vec<Run>,
    running: BTreeSet<RunKey>,
    failed: BTreeMap<RunKey, Failed>,
    readers: Readers,
}

impl Queue {
    /// Replaces the waiting runs with a new plan, and updates the findings.
    fn refresh(&mut self, consensus: &Consensus, warnings: &Warnings) {
        if consensus.led_term().is_none() || consensus.check_decides().is_err() {
            *self = Self { running: std::mem::take(&mut self.running), ..Self::default() };
            return;
        }
        let state = &consensus.view().state;
        let now = consensus.now();
        let plan = plan(state, consensus.wall_ms());
        let lapses = lapses(state, consensus.wall_ms());
        warnings.set(Finding::PolicyMissed, lapses.snapshots);
        warnings.set(Finding::PolicyBackupOverdue, lapses.backups);
        warnings.set(Finding::PolicyVolumeMissing, lapses.missing_volumes);
        warnings.set(Finding::SnapshotLimitReached, lapses.crowded_volumes);
        warnings
            .set(Finding::SnapshotRetentionBlocked, self.readers.overdue(state, &plan.read, now));

        let mut earlier = std::mem::take(&mut self.failed);
        let mut failures = Vec::new();
        for run in &plan.runs {
            let Some(failed) = earlier.remove(&run.key) else { continue };
            let names = run.volumes.iter().map(|&id| state.volume_name(id).to_owned());
            failures.extend(names.map(|name| (name, failed.message.clone())));
            self.failed.insert(run.key, failed);
        }
        warnings.set(Finding::SnapshotScheduleFailing, failures);

        let retry_at = |run: &Run| self.failed.get(&run.key).map(|failed| failed.retry_at);
        let last_cut =
            |run: &Run| state.policy_record(run.key.0, run.key.1).map(|record| record.cut);
        self.waiting = plan.runs;
        self.waiting.retain(|run| !self.running.contains(&run.key) && retry_at(run) <= Some(now));
        // Retries come after healthy volumes, and volumes take turns if a round outlasts the interval.
        self.waiting
            .sort_by_cached_key(|run| Reverse((retry_at(run), run.deadline_ms, last_cut(run))));
    }

    fn start(&mut self) -> Option<Run> {
        let run = self.waiting.pop_if(|_| self.running.len() < CONCURRENT_MAX)?;
        self.running.insert(run.key);
        Some(run)
    }

    fn finish(&mut self, key: RunKey, result: Result<(), RunError>, now: Millis) {
        self.running.remove(&key);
        let earlier = self.failed.remove(&key).map(|failed| failed.next_backoff);
        if let Err(RunError { message, is_midway }) = result {
            let backoff = earlier.filter(|_| is_midway).unwrap_or(BACKOFF_MIN);
            let next_backoff = (2 * backoff).min(BACKOFF_MAX);
            self.failed.insert(key, Failed { message, retry_at: now + backoff, next_backoff });
        }
    }
}

/// Never returns.
pub(crate) async fn run(consensus: &Consensus, warnings: &Warnings, snapshotter: &Snapshotter) {
    let mut queue = Queue::default();
    let mut running = FuturesUnordered::new();
    let mut next_plan = Instant::now() + TICK;
    loop {
        tokio::select! {
            biased;
            () = sleep_until(next_plan) => {
                let started = Instant::now();
                queue.refresh(consensus, warnings);
                next_plan = Instant::now() + (PAUSE_FACTOR * started.elapsed()).clamp(TICK, PAUSE_MAX);
            }
            Some((key, result)) = running.next() => queue.finish(key, result, consensus.now()),
        }
        while let Some(run) = queue.start() {
            running.push(async move { (run.key, run_one(consensus, snapshotter, run).await) });
        }
    }
}

/// Deletes the expired snapshots and creates the next. A failed deletion does not prevent the snapshot.
async fn run_one(
    consensus: &Consensus,
    snapshotter: &Snapshotter,
    run: Run,
) -> Result<(), RunError> {
    let Run { label, deletions, create: begin, .. } = run;
    let failed = |message| RunError { message, is_midway: false };
    let mut deleted = Ok(());
    for deletion in deletions {
        if let Err(error) = consensus.propose(deletion).await {
            let message = format!("{label} cannot delete an expired snapshot: {error}");
            deleted = Err(failed(message));
            break;
        }
    }
    if let Some(begin) = begin {
        let what = format!("{label} cannot create the scheduled snapshot");
        if let Some(newest) = begin.volumes.last().filter(|_| begin.volumes.len() > GROUP_MAX) {
            let message = format!(
                "{what}: the group has grown to {} volumes, but at most {GROUP_MAX} can be cut at one instant; \
                 take some out of it, such as {newest:?}",
                begin.volumes.len()
            );
            return Err(failed(message));
        }
        let checked = check_begin(&consensus.view().state, &begin);
        checked.map_err(|error| failed(format!("{what}: {error}")))?;
        let created = create(consensus, snapshotter, begin).await;
        created.map_err(|error| RunError {
            message: format!("{what}: {error}"),
            is_midway: matches!(error, Failure::Rejected(_)),
        })?;
    }
    deleted
}

#[cfg(test)]
mod tests {
    use tidewater_proto::ids::VolumeId;

    use super::*;

    #[test]
    fn only_repeated_failures_of_the_primaries_lengthen_the_backoff() {
        let key = (1, VolumeId(1));
        let mut queue = Queue::default();
        let mut backoff = |is_midway| {
            queue.finish(key, Err(RunError { message: String::new(), is_midway }), 0);
            queue.failed[&key].retry_at / 1_000
        };
        assert_eq!([true; 7].map(&mut backoff), [2, 4, 8, 16, 32, 60, 60]);
        assert_eq!([false; 3].map(&mut backoff), [2, 2, 2]);
    }
}
