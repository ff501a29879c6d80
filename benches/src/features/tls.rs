//! Measures 4 KiB random IOPS over TCP with and without TLS, on two clusters that take turns.

use std::{
    net::{IpAddr, Ipv4Addr},
    path::Path,
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use tidewater_client::{
    Open,
    tls::{self, Credentials, Mode},
};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, Host, ScratchDir, binary};
use tidewater_proto::rpc::Durability;

use crate::{
    generator::prefill,
    library::{MIXES, Mix, Place, measure},
    number::median,
    table::{
        self,
        Column::{Left, Right},
        print_row,
    },
};

const VOLUME: &str = "bench";
const MIB: u64 = 1 << 20;
const SPAN_BYTES: u64 = 256 * MIB;
const CHUNKSERVERS: usize = 3;
/// Reads come first, so that they do not compete with destaging.
const JOBS: [&str; 3] = ["randread-4k-qd32", "mixed7030-4k-qd32", "randwrite-4k-qd32"];
const TARGET_PERCENT: f64 = 80.0;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Finish within a minute
    #[arg(long)]
    quick: bool,
}

/// A cluster with a filled volume, and the credentials of the program that uses it.
struct Side {
    cluster: Cluster,
    program: Option<Credentials>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let (rounds, seconds) = if args.quick { (5, 1) } else { (7, 5) };
    let directory = ScratchDir::create(None)?;
    let sides = [Side::start(None)?, Side::start(Some(directory.path()))?];
    println!(
        "{}",
        table::header(&[
            Left("job"),
            Right("plaintext IOPS"),
            Right("TLS IOPS"),
            Right("kept"),
            Right("target")
        ])
    );
    for job in JOBS {
        let mix = *MIXES.iter().find(|mix| mix.name == job).context("unknown job")?;
        let mut samples = [Vec::new(), Vec::new()];
        for round in 0..rounds {
            for side in [round % 2, 1 - round % 2] {
                samples[side].push(sides[side].iops(mix, Duration::from_secs(seconds))?);
            }
        }
        let [plain, secured] = samples.map(median);
        let kept = 100.0 * secured / plain;
        print_row![
            job,
            format!("{plain:.0}"),
            format!("{secured:.0}"),
            format!("{kept:.0} %"),
            format!("{TARGET_PERCENT:.0} %")
        ];
    }
    Ok(())
}

pub(super) fn cert(directory: &Path, args: &str) -> anyhow::Result<()> {
    let mut command = Command::new(binary()?);
    let ran = command.current_dir(directory).arg("cert").args(args.split(' ')).output()?;
    ensure!(ran.status.success(), "cert {args}: {}", String::from_utf8_lossy(&ran.stderr));
    Ok(())
}

/// One meta node, and chunkservers that are reached over TCP although they are local.
pub(super) fn tcp_only(chunkservers: usize) -> ClusterSpec {
    // A shard's Unix socket is named after its listen address. Another spelling of loopback therefore forces TCP.
    let listens = Some(IpAddr::V6(Ipv4Addr::LOCALHOST.to_ipv6_mapped()));
    let host = Host { address: Ipv4Addr::LOCALHOST.into(), listens, namespace: None };
    let hosts = (0..chunkservers).map(|index| (Daemon::Chunkserver(index), host.clone())).collect();
    ClusterSpec { metas: 1, chunkservers, hosts, ..Default::default() }
}

/// Creates a CA in `directory`, and the TLS directories `server` and `admin` beside it.
pub(super) fn issue_certificates(directory: &Path) -> anyhow::Result<()> {
    cert(directory, "init --ca ca")?;
    for role in ["server", "admin"] {
        cert(directory, &format!("issue {role} --ca ca --role {role} --out {role}"))?;
    }
    Ok(())
}

/// Creates a CA in `directory`, and gives the servers of `spec` a certificate. Returns an administrator's credentials.
pub(super) fn secure_servers(
    spec: &mut ClusterSpec,
    directory: &Path,
) -> anyhow::Result<Credentials> {
    issue_certificates(directory)?;
    let server = directory.join("server").display().to_string();
    let variables = vec![(tls::DIR_VARIABLE.to_owned(), server)];
    let metas = (0..spec.metas).map(Daemon::Meta);
    let daemons = (0..spec.chunkservers).map(Daemon::Chunkserver).chain(metas);
    spec.variables.extend(daemons.map(|daemon| (daemon, variables.clone())));
    Ok(Credentials::load(directory.join("admin"), Mode::Require)?)
}

impl Side {
    /// Starts a cluster, with TLS if `certificates` names a directory for them.
    fn start(certificates: Option<&Path>) -> anyhow::Result<Self> {
        let mut spec = tcp_only(CHUNKSERVERS);
        let mut admin = None;
        let mut program = None;
        if let Some(directory) = certificates {
            admin = Some(secure_servers(&mut spec, directory)?);
            cert(directory, &format!("issue p --ca ca --role program --volume {VOLUME} --out p"))?;
            program = Some(Credentials::load(directory.join("p"), Mode::Require)?);
        }
        tls::install(admin);
        let cluster = Cluster::start(spec)?;
        cluster.create_volume(VOLUME, SPAN_BYTES, 3, Durability::Sync)?;
        cluster.block_on(async {
            let volume = cluster.control().volume(VOLUME).open(Open::exclusive()).await?;
            prefill(&volume, SPAN_BYTES).await?;
            anyhow::Ok(volume.close().await?)
        })?;
        Ok(Self { cluster, program })
    }

    fn iops(&self, mix: Mix, time: Duration) -> anyhow::Result<f64> {
        tls::install(self.program.clone());
        let endpoints = self.cluster.endpoints().to_vec();
        let servers = self.cluster.pids();
        let place = Place { endpoints, volume: VOLUME, span_bytes: SPAN_BYTES, servers };
        Ok(self.cluster.block_on(measure(&place, mix, 1, time))?.iops())
    }
}
