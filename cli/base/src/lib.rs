//! The types that the `tidewater` command shares with its feature crates: errors with exit codes, the servers'
//! configuration files, process set-up, and the trace reader and charts that both the commands and the demo use.
//!
//! Only the features `servers`, `mount` and `backup` depend on the two servers, the mount and backups.

#[cfg(feature = "servers")]
pub mod block_trace;
pub mod chart;
pub mod config;
pub mod failure;
pub mod file_system;
mod probe;
pub mod process;

pub use probe::status_of;
