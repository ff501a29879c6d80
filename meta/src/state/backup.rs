#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The last backup of each volume, and the interval at which backups are expected. Table tags 110 to 114 are reserved
//! for them.

use serde::{Deserialize, Serialize};
use tidewater_proto::{feature_level, ids::VolumeId};

use super::table::tables;

tables! {
    rows: VolumeId => BackupRow = 110,
}

/// At least one field is set. All times are Unix milliseconds by a leader's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupRow {
    pub(crate) last: Option<LastBackup>,
    pub(crate) expected: Option<Expectation>,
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
    /// When backups were first expected. Changing the interval keeps it.
    pub(crate) since_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    Record { volume: VolumeId, backup: String, snapshot_id: u64, snapshot_ms: u64 },
    Expect { volume: String, every_ms: Option<u64> },
}

impl Op {
    pub(super) fn required_level(&self) -> u32 {
        match self {
            Self::Record { .. } | Self::Expect { .. } => feature_level::SEGMENT_PLANNING,
        }
    }
}
