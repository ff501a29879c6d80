//! Commands for controlling supervised programs and redirecting their traffic.

pub(crate) mod agent;
mod install;
pub(crate) mod program;
mod values;

use std::{net::SocketAddr, path::PathBuf};

use tidewater_base::process::stop_signal;
use tidewater_client::redirector::{Redirector, RedirectorConfig};

pub(crate) use self::values::InstanceFlags;
use self::values::{Named, pairs};
use crate::{commands::Context, failure::Failure, server, units::Span};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Noun {
    /// Give the clients of a supervised program a stable address
    #[command(subcommand)]
    Redirector(RedirectorVerb),
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum RedirectorVerb {
    /// Forward TCP and UDP traffic to the program's active instance
    Run(RedirectorArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct RedirectorArgs {
    /// Program name
    name: String,
    /// Listen for one of the program's TCP ports
    #[arg(long, value_name = "PORT=ADDRESS", required_unless_present = "udp")]
    tcp: Vec<Named<SocketAddr>>,
    /// Listen for one of the program's UDP ports; the address cannot be a wildcard
    #[arg(long, value_name = "PORT=ADDRESS")]
    udp: Vec<Named<SocketAddr>>,
    /// How long a new connection waits for an active instance
    #[arg(long, default_value = "30s")]
    wait: Span,
    /// Maximum number of TCP connections
    #[arg(long, default_value_t = 16_384, value_parser = clap::value_parser!(u32).range(1..))]
    max_connections: u32,
    /// Maximum number of UDP flows per address
    #[arg(long, default_value_t = 16_384, value_parser = clap::value_parser!(u32).range(1..))]
    max_flows: u32,
    /// File that keeps the agents' addresses, for starting while the meta nodes are down
    #[arg(long, value_name = "FILE")]
    state_file: Option<PathBuf>,
}

pub(crate) async fn run(context: &Context, noun: Noun) -> Result<(), Failure> {
    let Noun::Redirector(RedirectorVerb::Run(args)) = noun;
    server::set_up_process();
    let stop = stop_signal()?;
    crate::readiness::limit_wait();
    let mut config = RedirectorConfig::new(args.name);
    config.tcp = pairs(args.tcp);
    config.udp = pairs(args.udp);
    config.max_connections = args.max_connections as usize;
    config.max_flows = args.max_flows as usize;
    config.wait = args.wait.0;
    config.state_file = args.state_file;
    let redirector = Redirector::bind(&context.cluster, config).await?;
    let [tcp, udp] =
        [redirector.tcp_addresses(), redirector.udp_addresses()].map(crate::output::joined);
    tracing::info!(tcp, udp, "accepting the program's clients");
    crate::readiness::report();
    stop.await;
    Ok(())
}
