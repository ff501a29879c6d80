//! Tidewater's one binary: its arguments and output. The demo, the launcher, joining and the certificate authority are
//! the crates [`tidewater_demo`], [`tidewater_launcher`], [`tidewater_join`] and [`tidewater_ca`].
//!
//! | module | purpose |
//! | --- | --- |
//! | [`units`] | human-readable sizes and durations |
//! | `args`, `lenient`, `commands` | argument parsing and administrative commands |
//! | `target` | the default cluster and certificate of a command |
//! | `help` | command groups and examples |
//! | `output`, `failure` | tables, JSON and exit codes |
//! | `interrupt` | signals during administrative commands |
//! | `server` | server start-up |
//! | `console` | web console |
//! | `fstab` | `mount.tidewater` and `umount.tidewater` |
//! | `helper` | the helper processes of mounts, supervised programs and the demo |
//! | `meta_nodes` | where a process remembers the meta nodes |
//! | `metrics` | Prometheus endpoint |
//!
//! Data goes to standard output; progress, prompts and errors to standard error.

mod args;
mod commands;
mod console;
#[cfg(test)]
mod documented;
mod fstab;
pub mod harness;
mod help;
mod helper;
mod interrupt;
mod lenient;
mod manual;
mod meta_nodes;
mod metrics;
mod output;
mod progress;
mod readiness;
mod server;
mod target;
pub mod units;
mod version;

pub use args::main;
use tidewater_base::failure;
pub use tidewater_launcher::nbd_client;
pub use version::set_commit;
