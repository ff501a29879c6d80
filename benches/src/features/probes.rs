//! Measures the CPU use of idle chunkservers with TLS, which probe each other, against that of one without peers.

use std::{path::Path, thread, time::Duration};

use tidewater_client::{rpc, tls};
use tidewater_launcher::{Cluster, ClusterSpec, DeviceSpec, ScratchDir};

use super::tls::{secure_servers, tcp_only};
use crate::{
    machine::Probe,
    table::{self, Column::Right, print_row},
};

/// Covers the first probes of new servers.
const SETTLE: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Peers of each chunkserver in the larger cluster
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=500))]
    peers: u16,
    /// Length of each measurement
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let columns = ["peers", "cores per chunkserver", "cores of the meta leader", "findings"];
    println!("{}", table::header(&columns.map(Right)));
    for peers in [0, usize::from(args.peers)] {
        let certificates = ScratchDir::create(None)?;
        let mut cluster = start(peers + 1, certificates.path())?;
        thread::sleep(SETTLE);
        let probe = Probe::now(&cluster.pids())?;
        thread::sleep(Duration::from_secs(args.seconds));
        let used = probe.used()?;
        cluster.check_alive()?;

        let cores = |role| {
            let daemons = cluster.running_by_pid().into_iter();
            let chosen = daemons.filter(|(_, daemon)| daemon.role() == role);
            chosen.map(|(pid, _)| used.servers[&pid]).sum::<f64>() / used.time.as_secs_f64()
        };
        let health = cluster.block_on(cluster.control().get_health(rpc::Empty {}))?;
        let codes: Vec<_> = health.groups.iter().map(|group| &group.code).collect();
        print_row![
            peers,
            format!("{:.4}", cores("chunkserver") / (peers + 1) as f64),
            format!("{:.4}", cores("meta")),
            format!("{codes:?}")
        ];
    }
    Ok(())
}

fn start(chunkservers: usize, certificates: &Path) -> anyhow::Result<Cluster> {
    let mut spec = ClusterSpec {
        journal_bytes: 32 << 20,
        devices: vec![DeviceSpec { capacity_bytes: 256 << 20, ..DeviceSpec::default() }],
        ..tcp_only(chunkservers)
    };
    tls::install(Some(secure_servers(&mut spec, certificates)?));
    Ok(Cluster::start(spec)?)
}
