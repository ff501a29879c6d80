//! Runs local clusters of real processes for the demo, tests and benchmarks.
//!
//! A [`Cluster`] owns its processes and a directory with their configuration, logs and data. Processes can be
//! killed, paused and restarted, and every wait has a timeout. Dropping the cluster kills them; if the
//! harness itself is killed, the kernel does.
//!
//! Calls block on a private runtime, so async code must use the harness from a separate thread.

mod cluster;
mod companion;
pub mod contention;
pub mod counter;
mod deadline;
mod directory;
mod erasure;
mod error;
mod metadata;
mod ports;
mod process;
mod spec;

pub use cluster::{Cluster, ServerRun};
pub use companion::{Companion, isolate_mounts};
pub use deadline::{is_interrupted, stop_at_signal, wait_until};
pub use directory::{Folder, check_direct_io};
pub use error::ClusterError;
pub use ports::Ports;
pub(crate) use process::Process;
pub use process::{PARENT_VARIABLE, binary, follow_parent};
pub(crate) use spec::DEFAULT_LOG_FILTER;
pub use spec::{ClusterSpec, DeviceSpec, ExportMode, ExportSpec, Host, Relay, Seat};
