#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Rows and commands of the jobs that run in a client. See docs/internals/jobs.md.
//!
//! The other jobs have no rows here: they are derived from orders, drains and migrations.

use serde::{Deserialize, Serialize};
use tidewater_proto::ids::{ServerId, SessionId, VolumeId};

use super::{ClusterState, command::CreateVolume, live, table::tables};

tables! {
    /// At most one client job runs per volume.
    rows: VolumeId => JobRow = 100,
    /// The revision at which an order to encode or to thaw each volume was last cancelled.
    cancelled: VolumeId => u64 = 101,
    /// The volumes whose live restore is unfinished. They have no row in `rows`.
    live: VolumeId => live::LiveRow = 102,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobRow {
    pub(crate) task: Task,
    /// The attachment of the client that runs the job. An import has none until its first report, and a rollback
    /// has none if it is [unverified](Tables::unverified_rollback).
    pub(crate) session: Option<SessionId>,
    pub(crate) started_ms: u64,
    pub(crate) done_bytes: u64,
    pub(crate) plan: JobSize,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Task {
    /// A rollback that has neither written to the volume nor locked it.
    PrepareRollback {
        snapshot: u64,
        wants_undo: bool,
    },
    /// A rollback that holds the volume's lock. `undo` is the snapshot with the earlier contents.
    Rollback {
        undo: Option<u64>,
    },
    Flatten,
    UpdateStandby,
    /// Fills the volume `temporary`, which becomes `name` when it is complete.
    Import {
        temporary: String,
        name: String,
    },
}

/// The size of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobSize {
    pub(crate) total_bytes: u64,
    /// The space that the whole job takes on each server.
    pub(crate) growth: Vec<(ServerId, u64)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    /// Prepares a rollback to `snapshot`, or resumes the one whose lock the session holds.
    BeginRollback {
        session: SessionId,
        snapshot: String,
        wants_undo: bool,
        plan: JobSize,
    },
    /// Locks the volume of a prepared rollback, whose undo snapshot must exist by now.
    LockRollback {
        session: SessionId,
    },
    BeginFlatten {
        session: SessionId,
        plan: JobSize,
    },
    /// Creates `volume` under its temporary name.
    BeginImport {
        volume: CreateVolume,
        name: String,
        plan: JobSize,
    },
    FinishImport {
        session: SessionId,
    },
    Progress {
        session: SessionId,
        done_bytes: u64,
    },
    /// Cleans up after a job whose attachment has ended, unless the job has another session by now.
    Abandon {
        volume: VolumeId,
        session: Option<SessionId>,
    },
    /// Ends a client job and its attachment. A locked volume is unlocked only with `force`. A live restore is paused.
    Cancel {
        volume: VolumeId,
        force: bool,
    },
    CancelEncode {
        volume: VolumeId,
    },
    CancelThaw {
        volume: VolumeId,
    },
    Live(Box<live::Op>),
}

impl Tables {
    /// The name of the undo snapshot that the prepared rollback of `volume` needs before it may write.
    pub(crate) fn pending_undo(&self, volume: VolumeId) -> Option<String> {
        let row = self.rows.get(&volume)?;
        let is_wanted = matches!(row.task, Task::PrepareRollback { wants_undo: true, .. });
        row.session.filter(|_| is_wanted).map(|session| format!("before-rollback-{}", session.0))
    }

    /// The target snapshot of a rollback that was in progress when the restored metadata was backed up. The rollback
    /// may have finished since. Its row is a `PrepareRollback` without a session, so it holds no lock, and cancelling
    /// it changes no data.
    pub(crate) fn unverified_rollback(&self, volume: VolumeId) -> Option<u64> {
        match self.rows.get(&volume)? {
            JobRow { task: Task::PrepareRollback { snapshot, .. }, session: None, .. } => {
                Some(*snapshot)
            }
            _ => None,
        }
    }

    /// The id of the snapshot that undoes the unfinished rollback of `volume`.
    pub(crate) fn undo(&self, volume: VolumeId) -> Option<u64> {
        match self.rows.get(&volume)?.task {
            Task::Rollback { undo } => undo,
            Task::PrepareRollback { .. }
            | Task::Flatten
            | Task::UpdateStandby
            | Task::Import { .. } => None,
        }
    }
}

impl ClusterState {
    /// Whether the job's client has detached. Always false for a rollback that has locked the volume, so that it can be
    /// resumed or undone.
    pub(crate) fn is_abandoned(&self, row: &JobRow) -> bool {
        !matches!(row.task, Task::Rollback { .. })
            && row.session.is_some_and(|session| !self.attachments.contains(&session))
    }
}
