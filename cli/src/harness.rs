//! The parts of [`tidewater_launcher`] and of the scenarios in [`tidewater_demo`] that this crate's tests use.

pub use tidewater_demo::{contention, counter, slow_tier};
pub use tidewater_launcher::{
    Cluster, ClusterError, ClusterSpec, Companion, Daemon, DeviceSpec, ExportMode, ExportSpec,
    Host, PARENT_VARIABLE, Ports, Relay, SERVER_TLS_VARIABLE, ScratchDir, ServerRun, binary,
    check_direct_io, follow_parent, is_interrupted, isolate_mounts, scrape, stop_at_signal,
    wait_until,
};
