//! Starts `tidewater` processes on this machine, for `tidewater up` and the demo.
//!
//! A [`Process`] logs to a file and never outlives its parent. A [`Cluster`] is a temporary set of such processes,
//! with a directory for their configuration, logs and data. Every wait has a timeout.

mod cluster;
mod companion;
mod deadline;
mod directory;
mod error;
mod metadata;
mod ports;
mod process;
mod spec;

pub use cluster::{Cluster, SERVER_TLS_VARIABLE, ServerRun};
pub use companion::{Companion, isolate_mounts};
pub use deadline::{is_interrupted, stop_at_signal, wait_until};
pub use directory::{ScratchDir, check_direct_io};
pub use error::ClusterError;
pub use ports::Ports;
pub(crate) use process::Process;
pub use process::{PARENT_VARIABLE, binary, follow_parent};
pub use spec::{ClusterSpec, Daemon, DeviceSpec, ExportMode, ExportSpec, Host, Relay};
