//! Chunkserver health as seen by the leader: liveness, network partitions, slowness and lost replicas.

pub(crate) mod detector;
pub(crate) mod fleet;
pub(crate) mod lineage;
pub(crate) mod load_map;
pub(crate) mod lost;
pub(crate) mod partition;
pub(crate) mod slowness;
pub(crate) mod warnings;
