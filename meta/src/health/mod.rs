//! The cluster's health as seen by the leader: liveness, slowness, lost replicas, forecast load and space, and the
//! reports of processes and clients. `diagnosis` turns these into findings.

pub(crate) mod clients;
pub(crate) mod detector;
pub(crate) mod headroom;
pub(crate) mod holders;
mod instability;
pub(crate) mod latencies;
pub(crate) mod lineage;
pub(crate) mod load_map;
pub(crate) mod lost;
pub(crate) mod mounts;
pub(crate) mod paths;
pub(crate) mod processes;
pub(crate) mod readers;
pub(crate) mod restarts;
pub(crate) mod sides;
pub(crate) mod slowness;
pub(crate) mod space;
pub(crate) mod standbys;
pub(crate) mod state_hashes;
pub(crate) mod succession;
mod templates;
