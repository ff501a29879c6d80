//! Checks long-running operations.

use tidewater_proto::ids::VolumeId;

use crate::{
    diagnosis::Problem,
    schedule::jobs::{Job, JobId, Status},
    state::{ClusterState, live::SourceKind, snapshot::SnapshotKey},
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
    let interrupted = jobs
        .iter()
        .filter(|job| job.status == Status::Interrupted && matches!(job.id, JobId::Rollback(_)));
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

/// Why a live restore makes no progress.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Stall {
    NoJob,
    /// The job's own description.
    Reported(String),
}

pub(crate) fn stalled_restores(
    state: &ClusterState,
    stall_of: impl Fn(VolumeId) -> Option<Stall>,
) -> Vec<Problem> {
    let problems = state.live_restores().filter_map(|(volume, row)| {
        let name = state.volume_name(volume);
        let label = row.label();
        let message = match (row.source.as_ref().map(|source| source.kind), stall_of(volume)) {
            (Some(_), None) => return None,
            (None, _) => format!(
                "the metadata has lost the source of the volume's live restore, so reads of missing data wait and then \
                 fail; run `tidewater backup restore --resume {name} BACKUP`, or `tidewater volume import --resume`"
            ),
            (Some(kind), Some(Stall::NoJob)) => {
                let command = match kind {
                    SourceKind::Backup => format!("backup restore --resume {name}"),
                    SourceKind::Image => "volume import --resume".to_owned(),
                };
                format!(
                    "no job is copying from {label}, so reads of missing data wait and then fail; run \
                     `tidewater {command}`"
                )
            }
            (Some(_), Some(Stall::Reported(problem))) => format!("in the restore from {label}, {problem}"),
        };
        Some((name.to_owned(), message))
    });
    problems.collect()
}
