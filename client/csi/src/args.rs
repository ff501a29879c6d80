//! The command line, and the set-up that all subcommands share.

use std::{io, path::PathBuf};

use anyhow::{Context as _, ensure};
use clap::Parser as _;
use tidewater_client::{Cluster, tls};
use tracing_subscriber::EnvFilter;

use crate::{controller, node};

/// Serves Tidewater volumes to Kubernetes and other container orchestrators
#[derive(Debug, clap::Parser)]
#[command(name = "tidewater-csi", version)]
struct Args {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

/// Flags that every subcommand understands.
#[derive(Debug, clap::Args)]
pub(crate) struct Global {
    /// Comma-separated meta node addresses (host:port)
    #[arg(long, global = true, env = "TIDEWATER_ENDPOINT", value_delimiter = ',')]
    pub(crate) endpoint: Vec<String>,
    /// Directory with the TLS certificate, key and CA (default `TIDEWATER_TLS_DIR`, or plaintext)
    #[arg(long, global = true, value_name = "DIR")]
    pub(crate) tls_dir: Option<PathBuf>,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Create, delete, expand and snapshot volumes
    Controller(controller::ControllerArgs),
    /// Mount volumes on this node
    Node(node::NodeArgs),
    /// Keep this node's mounts alive while the node plugin restarts
    Keeper(node::KeeperArgs),
}

impl Global {
    /// Returns a handle that connects on first use, so that the driver can start before the cluster.
    pub(crate) fn cluster(&self) -> anyhow::Result<Cluster> {
        ensure!(
            !self.endpoint.is_empty(),
            "the meta nodes are unknown: set --endpoint or TIDEWATER_ENDPOINT"
        );
        Cluster::builder().endpoints(&self.endpoint).build().context("cannot use --endpoint")
    }
}

/// Parses a Unix socket address, given as a file path or as a `unix:` URL.
pub(crate) fn socket_path(text: &str) -> Result<PathBuf, String> {
    let text = text.trim();
    let path = text.strip_prefix("unix://").or(text.strip_prefix("unix:")).unwrap_or(text);
    if path.is_empty() || path.contains("://") {
        return Err("expected a Unix socket, such as unix:///csi/csi.sock".to_owned());
    }
    Ok(path.into())
}

pub(crate) fn run() -> anyhow::Result<()> {
    let Args { mut global, command } = Args::parse();
    global.endpoint = global.endpoint.iter().map(|address| address.trim().to_owned()).collect();
    global.endpoint.retain(|address| !address.is_empty());
    start_log();
    // The Kubernetes client uses the process's default provider. An error means that one is installed already.
    #[expect(deprecated, reason = "ring is the only provider in the build")]
    let provider = rustls::crypto::ring::default_provider();
    drop(provider.install_default());
    match &global.tls_dir {
        Some(dir) => tls::install(Some(tls::Credentials::load(dir, tls::Mode::Require)?)),
        None => drop(tls::current()?),
    }
    match command {
        Command::Controller(args) => controller::run(&global, args),
        Command::Node(args) => node::run(&global, args),
        Command::Keeper(args) => node::keep(args),
    }
}

fn start_log() {
    let filter =
        EnvFilter::try_from_env("TIDEWATER_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false)
        .with_writer(io::stderr)
        // Reporting a failed write would panic once the container runtime has closed the pipe.
        .log_internal_errors(false)
        .init();
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_flags_are_consistent() {
        Args::command().debug_assert();
    }

    #[test]
    fn a_socket_is_a_path_or_a_unix_url() {
        for text in ["/csi/csi.sock", "unix:///csi/csi.sock", "unix:/csi/csi.sock"] {
            assert_eq!(socket_path(text), Ok("/csi/csi.sock".into()));
        }
        assert!(socket_path("tcp://localhost:1").is_err());
        assert!(socket_path("unix://").is_err());
    }
}
