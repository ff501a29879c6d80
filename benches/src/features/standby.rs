//! Measures how far a standby in a second cluster lags behind a changing volume, and how long its promotion takes.

use std::{
    ops::Range,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rand::{Rng as _, RngCore as _};
use tidewater_client::{BlockDeviceExt as _, Open, Volume};
use tidewater_launcher::{Cluster, ClusterSpec, Companion, binary, wait_until};
use tidewater_proto::rpc::{self, Durability};
use tokio::time::{interval, sleep};

use crate::table::{self, RESULTS, print_row};

const MIB: u64 = 1 << 20;
const SIZE_MIB: u64 = 10 << 10;
const CHANGING: &str = "changing";
const THIN: &str = "thin";
const COPY_LIMIT: Duration = Duration::from_mins(20);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Data in the 10 GiB volume, in MiB; the run needs three times as much space, and 3 GiB more
    #[arg(long, default_value_t = 2_048, value_parser = clap::value_parser!(u64).range(1..=SIZE_MIB))]
    fill_mib: u64,
    /// Size of each random write, in KiB; smaller writes change more chunks, and need more space
    #[arg(long, default_value_t = 1_024, value_parser = clap::value_parser!(u64).range(4..=1_024))]
    write_kib: u64,
    /// Seconds between backups, in which 1 % of the volume is written
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    every: u64,
    /// Updates of the standby to measure
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Segments with data in the 1 TiB volume
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(1..=1_024))]
    segments: u64,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let spec =
        ClusterSpec { metas: 1, chunkservers: 1, segment_bytes: 1 << 30, ..Default::default() };
    let first = Cluster::start(spec.clone())?;
    let second = Cluster::start(spec)?;
    let directory = first.directory().display();
    std::fs::write(first.directory().join("key"), format!("{:x?}", rand::random::<[u128; 2]>()))?;
    let schedule = |cluster: &Cluster, option: &str, name: &str| {
        let repo = format!("--repo={directory}/repo");
        let key = format!("--key-file={directory}/key");
        let every = format!("--every={}s", args.every);
        Companion::start(
            cluster,
            name,
            &["backup", "schedule", &every, &repo, &key, option, name],
            None,
        )
    };
    println!("{}", table::header(&RESULTS));
    for (name, size, size_mib, chunks) in [
        (CHANGING, "10 GiB", SIZE_MIB, args.fill_mib),
        (THIN, "1 TiB, thin", 1 << 20, args.segments),
    ] {
        first.create_volume(name, size_mib * MIB, 1, Durability::Sync)?;
        let volume = first.block_on(first.control().volume(name).open(Open::exclusive()))?;
        let offset = |chunk: u64| chunk * size_mib / chunks * MIB;
        let writes = stream::iter(0..chunks).map(|n| volume.write_at(offset(n), random(MIB)));
        first.block_on(writes.buffer_unordered(8).try_collect::<()>())?;

        let started = Instant::now();
        let schedules =
            [schedule(&first, "--prefix", name)?, schedule(&second, "--standby", name)?];
        wait_until("the first copy", COPY_LIMIT, || {
            let standby = second.block_on(standby(&second, name)).ok();
            standby
                .and_then(|standby| standby.backup)
                .ok_or_else(|| schedules[0].log() + &schedules[1].log())
        })?;
        let copied = format!("{:.0} s", started.elapsed().as_secs_f64());
        print_row![format!("first copy of {size}, with {chunks} MiB of data"), copied, ""];
        if name == CHANGING {
            let lag_ms = second.block_on(async {
                tokio::select! {
                    lag_ms = lag_range_ms(&second, args.rounds) => lag_ms,
                    error = change(&volume, args, offset) => Err(error),
                }
            })?;
            print_row![
                format!(
                    "least and worst lag, 1 % written every {} s in pieces of {} KiB",
                    args.every, args.write_kib
                ),
                format!("{:.0} and {:.0} s", lag_ms.start as f64 / 1e3, lag_ms.end as f64 / 1e3),
                "at most 120 s",
            ];
        }
        let promotion = format!("{:.2} s", promote(&second, name)?.as_secs_f64());
        print_row![format!("promotion and first write, {size}"), promotion, "under 5 s"];
        first.block_on(volume.close())?;
    }
    Ok(())
}

fn random(len: u64) -> Vec<u8> {
    let mut data = vec![0; len as usize];
    rand::rng().fill_bytes(&mut data);
    data
}

async fn standby(cluster: &Cluster, name: &str) -> anyhow::Result<rpc::Standby> {
    cluster.control().get_standby(name).await?.context("the standby does not exist")
}

/// Overwrites filled chunks at a steady rate, until a write fails or the rate cannot be kept.
async fn change(volume: &Volume, args: &Args, offset: impl Fn(u64) -> u64) -> anyhow::Error {
    let len = args.write_kib << 10;
    let every = Duration::from_secs(args.every);
    let mut ticks = interval(every / (SIZE_MIB * MIB / 100).div_ceil(len) as u32);
    while ticks.tick().await.elapsed() < every {
        let chunk = rand::rng().random_range(0..args.fill_mib);
        let within = rand::rng().random_range(0..MIB / len) * len;
        if let Err(error) = volume.write_at(offset(chunk) + within, random(len)).await {
            return error.into();
        }
    }
    anyhow::anyhow!("the writes are an entire interval behind their schedule")
}

/// Samples the age of the standby's data. The first update is not measured, because it follows the full copy.
async fn lag_range_ms(cluster: &Cluster, rounds: u8) -> anyhow::Result<Range<u64>> {
    let mut least = u64::MAX;
    let mut worst = 0;
    let mut now = standby(cluster, CHANGING).await?;
    for round in 0..=rounds {
        let held = now.backup.clone();
        while now.backup == held {
            ensure!(
                now.lag_ms < 2 * now.every_ms + COPY_LIMIT.as_millis() as u64,
                "the standby has stalled"
            );
            if round > 0 {
                least = least.min(now.lag_ms);
                worst = worst.max(now.lag_ms);
            }
            sleep(Duration::from_millis(100)).await;
            now = standby(cluster, CHANGING).await?;
        }
    }
    Ok(least..worst)
}

fn promote(cluster: &Cluster, name: &str) -> anyhow::Result<Duration> {
    let started = Instant::now();
    let endpoint = &cluster.endpoints()[0];
    let args = ["standby", "promote", name, "--yes", "--endpoint", endpoint];
    let output = Command::new(binary()?).args(args).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let volume = cluster.block_on(cluster.control().volume(name).open(Open::exclusive()))?;
    cluster.block_on(volume.write_at(0, random(4_096)))?;
    let elapsed = started.elapsed();
    cluster.block_on(volume.close())?;
    Ok(elapsed)
}
