//! Runs local clusters of real processes for tests and benchmarks. Product code does not use this module.
//!
//! A [`Cluster`] owns its processes and a directory with their configuration, logs and data. Processes can be
//! killed, paused and restarted, and every wait has a timeout. Dropping the cluster kills them; if the
//! harness itself is killed, the kernel does.
//!
//! Calls block on a private runtime, so async code must use the harness from a separate thread.

mod background;
mod erasure;
pub mod scrape;

pub use crate::{
    demo::{contention, counter},
    launcher::{
        Cluster, ClusterError, ClusterSpec, Companion, Daemon, DeviceSpec, ExportMode, ExportSpec,
        Host, PARENT_VARIABLE, Ports, Relay, SERVER_TLS_VARIABLE, ScratchDir, ServerRun, binary,
        check_direct_io, follow_parent, is_interrupted, isolate_mounts, stop_at_signal, wait_until,
    },
};

#[doc(hidden)]
#[allow(deprecated)]
pub use crate::compat::{Folder, Seat};
#[doc(hidden)]
pub use crate::demo::slow_tier;
