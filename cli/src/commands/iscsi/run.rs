//! `tidewater iscsi run`.

use std::net::{AddrParseError, IpAddr, SocketAddr};

use tidewater_base::process::stop_signal;
use tidewater_iscsi::{Host, HostConfig};

use crate::{
    commands::{Context, failover::InstanceFlags},
    failure::{Code, FREE_ADDRESS, Failure},
    server,
};

const DEFAULT_PORT: u16 = 3260;

#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// This host's address on a storage network; the port defaults to 3260 (repeatable)
    #[arg(long, required = true, value_name = "IP[:PORT]", value_parser = portal)]
    listen: Vec<SocketAddr>,
    /// Address that a program such as keepalived moves between the hosts (repeatable)
    #[arg(long, value_name = "IP[:PORT]", value_parser = portal)]
    floating: Vec<SocketAddr>,
    #[command(flatten)]
    instance: InstanceFlags,
}

fn portal(text: &str) -> Result<SocketAddr, AddrParseError> {
    text.parse::<IpAddr>().map(|ip| (ip, DEFAULT_PORT).into()).or_else(|_| text.parse())
}

pub(super) async fn run(context: &Context, args: RunArgs) -> Result<(), Failure> {
    server::set_up_process();
    let stop = stop_signal()?;
    crate::readiness::limit_wait();
    let config = HostConfig {
        topology: args.instance.topology(),
        instance: args.instance.instance,
        portals: args.listen.clone(),
        floating_portals: args.floating,
        key_directory: args.instance.key_dir,
    };
    let host = Host::bind(context.cluster.clone(), config)
        .map_err(|error| Failure::new(Code::Usage, error.to_string()).hint(FREE_ADDRESS))?;
    tracing::info!(portals = crate::output::joined(&args.listen), "accepting iSCSI initiators");
    Ok(host.run(stop, crate::readiness::report).await?)
}
