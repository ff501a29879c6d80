//! Checks long-running operations.

use crate::{
    diagnosis::Problem,
    schedule::jobs::{Job, Status},
    state::{ClusterState, snapshot::SnapshotKey},
};

pub(crate) fn stuck(jobs: &[Job]) -> Vec<Problem> {
    let stuck = jobs.iter().filter(|job| job.status == Status::Stuck);
    let problems = stuck.map(|Job { id, subject, detail, .. }| {
        let message = format!("job {id} has made {detail}; `tidewater job cancel {id}` ends it");
        (subject.clone(), message)
    });
    problems.collect()
}

pub(crate) fn unfinished_rollbacks(state: &ClusterState, jobs: &[Job]) -> Vec<Problem> {
    let interrupted = jobs.iter().filter(|job| job.status == Status::Interrupted);
    let problems = interrupted.map(|Job { id, subject, volume, .. }| {
        if let Some(volume) = *volume
            && let Some(target) = state.jobs.unverified_rollback(volume)
        {
            let label = state.snapshot_label(SnapshotKey { volume, id: target });
            let message = format!(
                "the restored metadata shows a rollback in progress, so the volume may be partly rolled back; if \
                 the rollback never finished, run `tidewater snapshot rollback {label}`; otherwise keep the \
                 volume as it is with `tidewater job cancel {id}`"
            );
            return (subject.clone(), message);
        }
        let can_undo = volume.is_some_and(|id| state.jobs.undo(id).is_some());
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
    problems.collect()
}
