#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The last backups of each volume, and the schedules and intervals that determine when the next backup is expected.
//! Table tags 110 to 114 are reserved for them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tidewater_proto::{ids::VolumeId, rpc::StandbyProblemKind, tls::grant_matches};

use super::{ClusterState, rows::is_default, standby::Phase, table::tables};

tables! {
    rows: VolumeId => BackupRow = 110,
    schedules: String => ScheduleRow = 111,
    checks: String => CheckRow = 112,
}

/// At least one field is set. All times are Unix milliseconds by a leader's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupRow {
    pub(crate) last: Option<LastBackup>,
    pub(crate) expected: Option<Expectation>,
    /// The last backup in each repository, keyed by the repository's location. Empty unless backups are expected.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) repositories: BTreeMap<String, Stored>,
    /// An operator has declared that no backups are expected, although a schedule covers the volume.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_exempt: bool,
}

/// A volume's last backup in the repository with the id `repository`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stored {
    pub(crate) repository: String,
    pub(crate) last: LastBackup,
}

/// A program and the volumes that its certificate grants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Grantee {
    pub(crate) name: String,
    pub(crate) volumes: Vec<String>,
}

impl Grantee {
    pub(crate) fn may_use(&self, volume: &str) -> bool {
        // `apply` depends on this result, so it must not know of the prefixes that later releases have reserved.
        self.volumes.iter().any(|grant| grant_matches(grant, volume))
    }
}

/// The volumes that a schedule copies to or from a repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Coverage {
    pub(crate) location: String,
    pub(crate) prefix: String,
    /// The volumes are standbys that follow the repository.
    pub(crate) follows: bool,
    /// The program that runs the schedule, or `None` if an admin runs it.
    pub(crate) program: Option<Grantee>,
}

impl Coverage {
    pub(crate) fn owner(&self) -> &str {
        self.program.as_ref().map_or("", |program| &program.name)
    }

    pub(crate) fn key(&self) -> String {
        format!("{}\n{}\n{}\n{}", self.owner(), self.location, self.follows, self.prefix)
    }

    pub(crate) fn includes(&self, volume: &str) -> bool {
        volume.starts_with(&self.prefix)
            && self.program.as_ref().is_none_or(|program| program.may_use(volume))
    }
}

/// A schedule's stored state. A row always has an expected interval, problems or both.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ScheduleRow {
    pub(crate) coverage: Coverage,
    /// The schedule's interval. `None` if all reports came from one-off updates.
    pub(crate) expected: Option<Expectation>,
    pub(crate) problems: Vec<RecordedProblem>,
}

/// See `StandbyProblem` in backups.proto.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Problem {
    pub(crate) volume: String,
    pub(crate) kind: i32,
    pub(crate) message: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedProblem {
    pub(crate) problem: Problem,
    pub(crate) since_ms: u64,
    /// The result of [`ClusterState::binding`] when the problem was recorded. The problem is obsolete once that result changes.
    pub(crate) binding: String,
}

/// See `ScheduleReport` in backups.proto.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) coverage: Coverage,
    pub(crate) every_ms: Option<u64>,
    pub(crate) replaces_interval: bool,
    pub(crate) problems: Vec<Problem>,
    pub(crate) is_partial: bool,
}

/// What the checks of one repository have found. See `RepositoryCheck` in backups.proto.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CheckRow {
    pub(crate) verified_ms: u64,
    /// By the volume's name.
    pub(crate) damaged: BTreeMap<String, DamagedBackups>,
}

/// See `DamagedBackups` in backups.proto.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DamagedBackups {
    pub(crate) count: u32,
    pub(crate) newest: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CheckReport {
    pub(crate) location: String,
    /// The program that reports, or `None` for an admin.
    pub(crate) program: Option<Grantee>,
    pub(crate) found: CheckRow,
}

/// The complete backup with the newest snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastBackup {
    pub(crate) id: String,
    pub(crate) snapshot_id: u64,
    pub(crate) snapshot_ms: u64,
    pub(crate) finished_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Expectation {
    pub(crate) every_ms: u64,
    /// When backups were first expected. Changing `every_ms` does not reset this time.
    pub(crate) since_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    Record {
        volume: VolumeId,
        backup: String,
        snapshot_id: u64,
        snapshot_ms: u64,
    },
    Expect {
        volume: String,
        every_ms: Option<u64>,
    },
    /// Like `Record`, and also records the backup under the repository at `location`. Ignores `stored.last.finished_ms`.
    RecordIn {
        volume: VolumeId,
        location: String,
        stored: Stored,
    },
    Report(Box<Report>),
    ReportCheck(Box<CheckReport>),
    /// Forgets the schedules and backups of the repository at `location`. If `program` is set, forgets only that
    /// program's schedules and the backups of its granted volumes.
    Forget {
        location: String,
        program: Option<Grantee>,
    },
}

impl ClusterState {
    /// The schedules that back up the volume called `name`, each with its interval. With `follows`, returns the
    /// schedules that update the volume as a standby instead.
    pub(crate) fn schedules_of<'a>(
        &'a self,
        name: &'a str,
        follows: bool,
    ) -> impl Iterator<Item = (&'a Coverage, Expectation)> {
        let rows = self.policies.backups.schedules.values().filter(|_| !self.is_iscsi_helper(name));
        rows.filter(move |row| row.coverage.follows == follows && row.coverage.includes(name))
            .filter_map(|row| Some((&row.coverage, row.expected?)))
    }

    /// Returns a fingerprint of the volume that `problem` names: its id and, for a standby, its source and whether it
    /// has been promoted. If the problem only delays a standby's update, the fingerprint also includes the standby's
    /// current snapshot.
    pub(crate) fn binding(&self, problem: &Problem) -> String {
        let Some(&id) = self.index.names.get(&problem.volume) else { return String::new() };
        self.policies.standbys.rows.get(&id).map_or_else(
            || id.to_string(),
            |row| {
                let source = &row.source;
                let is_promoted = row.phase == Phase::Promoted;
                let is_delay = problem.kind == i32::from(StandbyProblemKind::Other);
                let held = row.held.as_ref().filter(|_| is_delay).map_or(0, |held| held.snapshot);
                format!("{id} {} {} {is_promoted} {held}", source.cluster, source.volume_id)
            },
        )
    }
}
