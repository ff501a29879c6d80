#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Rows and commands of live restores. See docs/internals/live-restore.md.

use serde::{Deserialize, Serialize};
use tidewater_proto::{
    ids::{SessionId, VolumeId},
    snapshot::Origin,
};

use super::{
    ClusterState, command::CreateVolume, job::JobSize, outcome::Rejected, snapshot::Ranges,
};

/// Links a volume to the source of the data that it still lacks. Unlike a job row, it outlasts its job and a restore
/// of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LiveRow {
    /// Identifies the source. The segments' version tables store it too.
    pub(crate) fingerprint: u64,
    /// `None` if the row was rebuilt from the version tables, until a job resumes the restore.
    pub(crate) source: Option<Source>,
    /// The creating client's idempotency key, or 0.
    pub(crate) request: u64,
    /// The attachment of the last job, which may have ended. `None` before the first job, and after a cancellation.
    pub(crate) session: Option<SessionId>,
    pub(crate) started_ms: u64,
    pub(crate) done_bytes: u64,
    pub(crate) plan: JobSize,
    /// The row comes from a metadata backup, so the restore may have finished since.
    pub(crate) restored: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Source {
    pub(crate) kind: SourceKind,
    pub(crate) location: String,
    pub(crate) id: String,
    pub(crate) size_bytes: u64,
    pub(crate) data_bytes: u64,
    /// The segments in which the source may have data.
    pub(crate) segments: Ranges,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum SourceKind {
    Backup,
    Image,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    Begin {
        volume: CreateVolume,
        source: Source,
        plan: JobSize,
        request: u64,
    },
    /// Makes `session` the job of its volume, in place of any other.
    Claim {
        session: SessionId,
        source: Source,
    },
    Progress {
        session: SessionId,
        done_bytes: u64,
    },
    /// Removes the link. The job has found that the volume lacks none of the source's data.
    Finish {
        session: SessionId,
    },
}

impl LiveRow {
    pub(crate) fn origin(&self) -> Origin {
        Origin::Restore { source: self.fingerprint }
    }

    /// Names the source in a message.
    pub(crate) fn label(&self) -> String {
        match &self.source {
            Some(Source { kind: SourceKind::Backup, id, location, .. }) => {
                format!("backup {id} in {location}")
            }
            Some(Source { kind: SourceKind::Image, location, .. }) => location.clone(),
            None => "a source that the metadata has lost".to_owned(),
        }
    }
}

impl ClusterState {
    /// The live restore whose current job is `session`.
    pub(crate) fn live_restore_of(
        &self,
        session: SessionId,
    ) -> Result<(VolumeId, &LiveRow), Rejected> {
        let volume =
            self.attachments.get(&session).ok_or(Rejected::UnknownSession { session })?.volume;
        let row = self.jobs.live.get(&volume).filter(|row| row.session == Some(session));
        let row =
            row.ok_or_else(|| Rejected::not_found(format!("{session} runs no live restore")))?;
        Ok((volume, row))
    }

    /// The unfinished live restores of the volumes outside the trash.
    pub(crate) fn live_restores(&self) -> impl Iterator<Item = (VolumeId, &LiveRow)> {
        let rows = self.jobs.live.iter().map(|(&volume, row)| (volume, row));
        rows.filter(|(volume, _)| !self.index.trashed.contains(volume))
    }

    /// Fails during a live restore of `volume`. `action`, such as "snapshotted", follows "cannot be" in the message.
    pub(crate) fn check_restored(&self, volume: VolumeId, action: &str) -> Result<(), Rejected> {
        if !self.jobs.live.contains(&volume) {
            return Ok(());
        }
        Err(Rejected::conflict(format!(
            "volume {:?} cannot be {action} until its live restore has finished; see `tidewater job list`",
            self.volume_name(volume)
        )))
    }
}
