#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The labels of each volume. Table tags 240 to 244 are reserved for them.

use serde::{Deserialize, Serialize};
use tidewater_proto::{ids::VolumeId, labels::Labels};

use super::{
    ClusterState,
    table::{Single, tables},
};

tables! {
    /// A stored row has at least one label.
    rows: VolumeId => Labels = 240,
    /// What all rows count towards the cluster's limit. Absent instead of 0.
    charged_bytes: Single => usize = 241,
}

/// Sets and removes labels, and keeps the volume's other labels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChangeLabels {
    pub(crate) volume: String,
    pub(crate) set: Labels,
    pub(crate) remove: Vec<String>,
}

impl ClusterState {
    pub(crate) fn labels_of(&self, volume: VolumeId) -> &Labels {
        static NONE: Labels = Labels::new();
        self.policies.labels.rows.get(&volume).unwrap_or(&NONE)
    }
}
