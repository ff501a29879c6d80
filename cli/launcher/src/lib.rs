//! Starts `tidewater` processes on this machine, for `tidewater up`, the demo, tests and benchmarks.
//!
//! A [`Cluster`] is temporary. It owns its processes and a directory with their configuration, logs and data. Processes
//! can be killed, paused and restarted, and every wait has a timeout. Dropping the cluster kills them; if the launcher
//! itself is killed, the kernel does. The cluster of [`up`] is persistent, and restarts processes that exit.
//!
//! Calls block on a private runtime, so async code must make them from a separate thread.

mod child;
mod cluster;
mod companion;
mod deadline;
mod directory;
mod error;
mod harness;
mod metadata;
mod ports;
mod process;
pub mod scrape;
mod spec;
pub mod up;

pub use cluster::{Cluster, SERVER_TLS_VARIABLE, ServerRun};
pub use companion::{Companion, isolate_mounts};
pub use deadline::{is_interrupted, stop_at_signal, wait_until};
pub use directory::{ScratchDir, check_direct_io};
pub use error::ClusterError;
pub use ports::Ports;
pub(crate) use process::Process;
pub use process::{binary, use_own_binary};
pub use spec::{ClusterSpec, Daemon, DeviceSpec, ExportMode, ExportSpec, Host, Relay};
pub use tidewater_base::process::{PARENT_VARIABLE, follow_parent};
pub use tidewater_client::nbd::client as nbd_client;
