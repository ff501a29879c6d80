//! `meta run`, `chunkserver run` and `gateway run`: a configuration becomes a running server that
//! stops cleanly at SIGINT or SIGTERM.

mod background_metrics;
mod capacity;
mod chunkserver;
mod disk_health;
mod export_arg;
mod gateway;
pub(crate) mod log;
mod memory;
mod meta;
mod mount_points;
mod private;
mod resources;
mod rotation;
mod sharing_metrics;
mod sizing;
mod tier_metrics;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use tidewater_base::config::{
    self, ChunkserverFile, GatewayFile, MetaFile, ModeName, TakeOverName,
};

use crate::failure::Failure;

pub(crate) use chunkserver::run as run_chunkserver;
pub(crate) use export_arg::ExportArg;
pub(crate) use gateway::run as run_gateway;
pub(crate) use meta::run as run_meta;

#[derive(Debug, Subcommand)]
pub(crate) enum MetaVerb {
    /// Run a meta node
    Run {
        /// TOML configuration file; flags take precedence
        #[arg(short, long)]
        config: Option<PathBuf>,
        #[command(flatten)]
        flags: MetaFile,
    },
    /// Restore a backup into a new single-node cluster; start it afterwards with `meta run`
    Restore {
        /// File from `cluster backup`, or a copy of a meta node's snapshots/N directory
        #[arg(long)]
        backup: PathBuf,
        /// Number of chunkservers that must report their replicas before the cluster serves requests
        #[arg(long)]
        servers: u32,
        /// TOML file of the new node; flags override its keys
        #[arg(short, long)]
        config: Option<PathBuf>,
        #[command(flatten)]
        flags: MetaFile,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum ChunkserverVerb {
    /// Run a chunkserver
    Run {
        /// TOML configuration file; flags take precedence
        #[arg(short, long)]
        config: Option<PathBuf>,
        #[command(flatten)]
        flags: Box<ChunkserverFile>,
        /// Start from an older copy of the data directory; writes that only the newer one held are lost
        #[arg(long)]
        accept_stale_directory: bool,
    },
    /// Record the health of a chunkserver's disks with smartctl; needs root, and the package runs it on a timer
    CheckDisks {
        /// The chunkserver's TOML configuration file
        #[arg(short, long)]
        config: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum GatewayVerb {
    /// Export volumes over NBD and vhost-user-blk
    Run {
        /// TOML configuration file; flags take precedence
        #[arg(short, long)]
        config: Option<PathBuf>,
        #[command(flatten)]
        flags: GatewayFile,
        /// Volume to export, as VOLUME[,program=NAME][,instance=ID][,mode=MODE][,take-over[=WHOM]]
        /// (repeatable)
        #[arg(long = "export")]
        exports: Vec<ExportArg>,
        /// Default program name for --export [default: vm/NAME for a virtual machine, otherwise the name in a
        /// program's certificate, or nbd]
        #[arg(long)]
        program: Option<String>,
        /// Default instance id for --export
        #[arg(long, default_value = "1")]
        instance: String,
        /// Default attachment mode for --export
        #[arg(long, value_enum, default_value_t)]
        mode: ModeName,
        /// Fence an existing exclusive holder of an exported volume; without a value, means `any` [default: never]
        #[arg(long, value_enum, value_name = "WHOM", num_args = 0..=1, require_equals = true)]
        #[arg(default_missing_value = "any")]
        take_over: Option<TakeOverName>,
    },
}

fn file_or_default<T: serde::de::DeserializeOwned + Default>(
    path: Option<&Path>,
) -> Result<T, Failure> {
    path.map_or_else(|| Ok(T::default()), config::read)
}

/// Aborts the process when any thread panics. Otherwise a broken server could keep sending heartbeats and
/// prevent failover. The predictor is exempt, because it restarts by itself.
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        if !tidewater_meta::recovers_from_panic() {
            std::process::abort();
        }
    }));
}

/// Start-up steps common to all server roles.
pub(crate) fn set_up_process() {
    log::start();
    tidewater_proto::resources::set_up();
}

#[cfg(test)]
mod tests {
    use std::{env, os::unix::process::ExitStatusExt as _, process::Command, thread};

    use super::*;

    #[test]
    fn a_panic_of_any_thread_ends_the_process() {
        const CHILD: &str = "TIDEWATER_TEST_PANICS";
        if env::var_os(CHILD).is_some() {
            abort_on_panic();
            drop(thread::spawn(|| panic!("on purpose")).join());
            return;
        }
        let mut child = Command::new(env::current_exe().expect("known"));
        child.args(["--exact", "server::tests::a_panic_of_any_thread_ends_the_process"]);
        let ended = child.env(CHILD, "1").output().expect("runs");
        assert_eq!(ended.status.signal(), Some(6), "{ended:?}");
    }
}
