//! Keeps what the telemetry history cannot rebuild across restarts: the server estimates and each volume's busiest
//! segments. The file is a cache. If it is missing or unreadable, both are measured again.

use std::{collections::BTreeMap, fs, io, path::Path};

use serde::{Deserialize, Serialize};
use tidewater_proto::atomic_file::{self, Options};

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
        let options = Options { sync: false, ..Options::default() };
        let written = serde_json::to_vec(self)
            .map_err(io::Error::from)
            .and_then(|json| atomic_file::replace(&dir.join(FILE_NAME), json, options));
        if let Err(error) = written {
            tracing::warn!(%error, "cannot write {FILE_NAME}");
        }
    }
}
