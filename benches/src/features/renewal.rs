//! Runs a cluster with short certificates under a light load, and counts what an operator or a program would notice.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::ensure;
use tidewater_client::{BlockDeviceExt as _, Open, Volume, rpc};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, ScratchDir};
use tidewater_proto::tls::{self, Credentials, Mode, renewal::CertificateFile};

use super::tls::{cert, tcp_only};
use crate::table::{
    self,
    Column::{Left, Right},
    print_row,
};

const VOLUME: &str = "bench";
const HOSTS: usize = 3;
const BLOCK_BYTES: usize = 4 << 10;
const BLOCKS: u64 = 4_096;
const PAUSE: Duration = Duration::from_millis(20);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Finish within a minute, with certificates of 30 s
    #[arg(long, conflicts_with_all = ["seconds", "lifetime"])]
    quick: bool,
    /// Length of the run
    #[arg(long, default_value_t = 600)]
    seconds: u64,
    /// Lifetime of the servers' and the program's certificates, in seconds
    #[arg(long, default_value_t = 120)]
    lifetime: u64,
}

/// What the program saw.
#[derive(Default)]
struct Load {
    rounds: u64,
    slowest: Duration,
}

/// What an operator saw.
#[derive(Default)]
struct Watch {
    serials: BTreeSet<Vec<u8>>,
    findings: BTreeSet<String>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let (seconds, lifetime) = if args.quick { (45, 30) } else { (args.seconds, args.lifetime) };
    let scratch = ScratchDir::create(None)?;
    let directory = scratch.path();
    let (cluster, holders) = start(directory, lifetime)?;
    cluster.block_on(await_health(&cluster))?;
    let end = Instant::now() + Duration::from_secs(seconds);
    let program = Credentials::load(directory.join("p"), Mode::Require)?;
    let client = tidewater_client::Cluster::builder()
        .endpoints(cluster.endpoints())
        .tls(Some(program))
        .build()?;
    let (load, watch) = cluster.block_on(async {
        let volume = client.volume(VOLUME).open(Open::exclusive()).await?;
        let seen = tokio::try_join!(load(&volume, end), watch(&cluster, &holders, end))?;
        volume.close().await?;
        anyhow::Ok(seen)
    })?;
    println!("{}", table::header(&[Left("measure"), Right("result")]));
    print_row!["run", format!("{seconds} s")];
    print_row!["lifetime of certificates", format!("{lifetime} s")];
    print_row!["renewals", watch.serials.len().saturating_sub(holders.len())];
    print_row!["blocks written and read back", load.rounds];
    print_row!["slowest write and read", format!("{} ms", load.slowest.as_millis())];
    print_row!["health findings", watch.findings.len()];
    for finding in watch.findings {
        println!("{finding}");
    }
    Ok(())
}

/// Starts three hosts, whose two servers share a TLS directory. Also returns the directories with short certificates.
fn start(directory: &Path, lifetime: u64) -> anyhow::Result<(Cluster, Vec<PathBuf>)> {
    cert(directory, "init --ca ca")?;
    cert(directory, "issue admin --ca ca --role admin --out admin")?;
    let mut spec = ClusterSpec { metas: HOSTS, ..tcp_only(HOSTS) };
    let mut subjects = vec![("p".to_owned(), format!("program --volume {VOLUME}"))];
    for index in 0..HOSTS {
        let name = format!("host{index}");
        cert(directory, &format!("issue {name} --ca ca --role server --out {name}"))?;
        let variables =
            vec![(tls::DIR_VARIABLE.to_owned(), directory.join(&name).display().to_string())];
        spec.variables.extend(
            [Daemon::Meta(index), Daemon::Chunkserver(index)]
                .map(|daemon| (daemon, variables.clone())),
        );
        subjects.push((name, "server".to_owned()));
    }
    tls::install(Some(Credentials::load(directory.join("admin"), Mode::Require)?));
    let cluster = Cluster::start(spec)?;
    cluster.create_volume(VOLUME, BLOCKS * BLOCK_BYTES as u64, 3, rpc::Durability::Sync)?;
    let as_admin =
        format!("--tls-dir admin --timeout 1m --endpoint {}", cluster.endpoints().join(","));
    cert(directory, &format!("delegate --ca ca {as_admin}"))?;
    for (name, role) in &subjects {
        cert(
            directory,
            &format!("issue {name} --role {role} --valid-for {lifetime}s --out {name} {as_admin}"),
        )?;
    }
    Ok((cluster, subjects.iter().map(|(name, _)| directory.join(name)).collect()))
}

/// The set-up revokes the first certificates, which `health` reports until every process has the new list.
async fn await_health(cluster: &Cluster) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        tokio::time::sleep(Duration::from_secs(2)).await;
        let groups = cluster.control().get_health(rpc::Empty {}).await?.groups;
        let Some(group) = groups.first() else { return Ok(()) };
        ensure!(began.elapsed() < Duration::from_mins(1), "{} outlasts the set-up", group.code);
    }
}

/// Fails at the first I/O error or stale read.
async fn load(volume: &Volume, end: Instant) -> anyhow::Result<Load> {
    let mut load = Load::default();
    while Instant::now() < end {
        load.rounds += 1;
        let offset = load.rounds % BLOCKS * BLOCK_BYTES as u64;
        let block = load.rounds.to_le_bytes().repeat(BLOCK_BYTES / 8);
        let began = Instant::now();
        volume.write_at(offset, block.clone()).await?;
        ensure!(
            volume.read_at(offset, BLOCK_BYTES as u32).await?[..] == block[..],
            "read stale data at {offset}"
        );
        load.slowest = load.slowest.max(began.elapsed());
        tokio::time::sleep(PAUSE).await;
    }
    Ok(load)
}

/// Fails at the first administrative call that fails.
async fn watch(cluster: &Cluster, holders: &[PathBuf], end: Instant) -> anyhow::Result<Watch> {
    let mut watch = Watch::default();
    while Instant::now() < end {
        let files = holders.iter().flat_map(|holder| CertificateFile::all_in(holder));
        watch.serials.extend(files.map(|file| file.chain[0].serial.clone()));
        for group in cluster.control().get_health(rpc::Empty {}).await?.groups {
            watch.findings.extend(
                group.findings.iter().map(|finding| {
                    format!("{} {}: {}", group.code, finding.subject, finding.message)
                }),
            );
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Ok(watch)
}
