//! Tidewater's one binary, and the harness that runs clusters of it.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`harness`] | local clusters for tests and benchmarks |
//! | `launcher` | starts local processes and clusters for `up`, the demo and the harness |
//! | [`nbd_client`] | blocking NBD client for the demo and tests |
//! | [`block_trace`] | reads block traces for the replay and the benchmarks |
//! | [`units`] | human-readable sizes and durations |
//! | `args`, `lenient`, `commands` | argument parsing and administrative commands |
//! | `output`, [`failure`] | tables, JSON and exit codes |
//! | `interrupt` | signals during administrative commands |
//! | `config`, `server` | server configuration and start-up |
//! | `file_system` | rejects data directories on in-memory file systems |
//! | `join` | join tokens, and setting up a machine with one |
//! | `up` | persistent single-machine cluster |
//! | `console` | read-only web console |
//! | `fstab` | `mount.tidewater` and `umount.tidewater` |
//! | `helper` | the helper processes of mounts, supervised programs and the demo |
//! | `metrics` | Prometheus endpoint |
//! | `demo` | verified workload with fault injection |
//!
//! Data goes to standard output; progress, prompts and errors to standard error.

mod args;
pub mod block_trace;
mod chart;
mod commands;
mod compat;
mod config;
mod console;
mod demo;
#[cfg(test)]
mod documented;
pub mod failure;
mod file_system;
mod fstab;
pub mod harness;
mod helper;
mod interrupt;
mod join;
mod launcher;
mod lenient;
mod manual;
mod metrics;
pub mod nbd_client;
mod output;
mod progress;
mod server;
pub mod units;
mod up;
mod version;

pub use args::main;
/// Alias of [`harness`], kept for compatibility.
pub use harness as cluster;
pub use version::set_commit;
