#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Where each process serves its metrics, and which disks it uses. Table tags 235 to 239 are reserved for them.
//!
//! The processes report these facts themselves. They are replicated because they matter most when a process is down.

use serde::{Deserialize, Serialize};

use super::table::{Single, tables};

tables! {
    /// Keyed by an id such as `s3` or `m1`, or by the address of a gateway's metrics.
    processes: String => Entry = 235,
    /// Present if joining hosts serve their metrics to the network.
    exposes_metrics: Single => bool = 236,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Role {
    Meta,
    Chunkserver,
    Gateway,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) role: Role,
    pub(crate) host: String,
    /// `host:port`. Absent unless other hosts can scrape the process.
    pub(crate) metrics: Option<String>,
    pub(crate) disks: Vec<Disk>,
}

/// The parts of a `DiskReport` that identify the disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Disk {
    pub(crate) device: String,
    pub(crate) path: String,
    pub(crate) node: String,
    pub(crate) model: String,
    pub(crate) serial: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    /// Replaces the entries with these keys. `None` removes one.
    Record(Vec<(String, Option<Entry>)>),
    ExposeMetrics,
}
