//! Checks long-running operations.

use crate::{
    diagnosis::Problem,
    schedule::jobs::{Job, Status},
    state::State,
};

pub(crate) fn stuck(jobs: &[Job]) -> Vec<Problem> {
    let stuck = jobs.iter().filter(|job| job.status == Status::Stuck);
    let problems = stuck.map(|Job { id, subject, detail, .. }| {
        let message = format!("job {id} has made {detail}; `tidewater job cancel {id}` ends it");
        (subject.clone(), message)
    });
    problems.collect()
}

pub(crate) fn unfinished_rollbacks(state: &State, jobs: &[Job]) -> Vec<Problem> {
    let interrupted = jobs.iter().filter(|job| job.status == Status::Interrupted);
    let problems = interrupted.map(|Job { id, subject, volume, .. }| {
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
