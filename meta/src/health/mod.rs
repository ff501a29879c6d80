//! The cluster's health as seen by the leader: lost replicas, forecast load and space, and the reports of processes and
//! lock holders. `diagnosis` turns these into findings.

pub(crate) mod clocks;
pub(crate) mod headroom;
pub(crate) mod holders;
pub(crate) mod iscsi_hosts;
pub(crate) mod lineage;
pub(crate) mod load_map;
pub(crate) mod lost;
pub(crate) mod mounts;
pub(crate) mod processes;
pub(crate) mod readers;
pub(crate) mod settings;
pub(crate) mod space;
pub(crate) mod standbys;
pub(crate) mod state_hashes;
pub(crate) mod succession;
mod templates;
