//! Keeps what the telemetry history cannot rebuild across restarts: the server estimates and each volume's busiest
//! segments. The file is a cache. If it is missing or unreadable, both are measured again.

use std::{collections::BTreeMap, fs, io, path::Path};

use serde::{Deserialize, Serialize};

use super::{capacity::Capacities, profile::Shares};

const FILE_NAME: &str = "planner.json";

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Memory {
    pub(super) capacities: Capacities,
    /// By volume id.
    pub(super) shares: BTreeMap<u64, Shares>,
}

impl Memory {
    /// Reads the file in the meta node's data directory. Blocks.
    pub(super) fn load(dir: &Path) -> Self {
        let parse = |bytes: Vec<u8>| Ok(serde_json::from_slice(&bytes)?);
        fs::read(dir.join(FILE_NAME)).and_then(parse).unwrap_or_else(|error: io::Error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "cannot read {FILE_NAME}; servers are measured again");
            }
            Self::default()
        })
    }

    /// Replaces the file. Blocks.
    pub(super) fn save(&self, dir: &Path) {
        let temporary = dir.join(FILE_NAME).with_extension("tmp");
        let write = || {
            fs::write(&temporary, serde_json::to_vec(self)?)?;
            fs::rename(&temporary, dir.join(FILE_NAME))
        };
        if let Err(error) = write() {
            tracing::warn!(%error, "cannot write {FILE_NAME}");
            // A partial file would take space that the Raft log may need.
            drop(fs::remove_file(&temporary));
        }
    }
}
