//! Times the rounds of one policy over many volumes, each of which has data on three replicas.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tidewater_client::{BlockDeviceExt as _, Open, rpc};
use tidewater_launcher::{Cluster, ClusterSpec, DeviceSpec};

use super::tidewater;
use crate::table::{self, Column::Right, print_row};

const POLL: Duration = Duration::from_millis(500);
const ROUND_MAX: Duration = Duration::from_mins(10);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Volumes under the policy
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    volumes: u64,
    /// Rounds to measure; each but the first also expires the previous snapshots
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// The policy's interval, which must be longer than a round
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(2..=3_600))]
    seconds: u64,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let device =
        DeviceSpec { capacity_bytes: (256 + 4 * args.volumes) << 20, ..DeviceSpec::default() };
    let cluster = Cluster::start(ClusterSpec {
        metas: 3,
        chunkservers: 3,
        devices: vec![device],
        ..ClusterSpec::default()
    })?;
    fill(&cluster, args.volumes)?;

    println!("{}", table::header(&["round", "created after, s", "expired after, s"].map(Right)));
    let mut last_cut = 0;
    for round in 1..=args.rounds {
        // Intervals count from the Unix epoch.
        let every_ms = u128::from(args.seconds) * 1_000;
        let elapsed_ms = std::time::UNIX_EPOCH.elapsed()?.as_millis() % every_ms;
        thread::sleep(Duration::from_millis((every_ms - elapsed_ms) as u64));
        let started = Instant::now();
        if round == 1 {
            let every = format!("{}s", args.seconds);
            tidewater(
                &cluster,
                &[
                    "policy",
                    "create",
                    "bench",
                    "--prefix",
                    "v",
                    "--every",
                    &every,
                    "--keep-last",
                    "1",
                ],
            )?;
        }
        await_all(&cluster, |volume| newest(volume) > last_cut)?;
        let created = started.elapsed().as_secs_f64();
        last_cut = await_all(&cluster, |volume| volume.snapshots == 1)?;
        let expired = started.elapsed().as_secs_f64();
        print_row![round, format!("{created:.1}"), format!("{expired:.1}")];
        ensure!(expired < args.seconds as f64, "the round outlasted its interval; raise --seconds");
    }
    Ok(())
}

fn fill(cluster: &Cluster, volumes: u64) -> anyhow::Result<()> {
    let names: Vec<_> = (0..volumes).map(|number| format!("v{number}")).collect();
    for name in &names {
        cluster.create_volume(name, 1 << 20, 3, rpc::Durability::Sync)?;
    }
    let write = |name: String| async move {
        let volume = cluster.control().volume(&name).open(Open::exclusive()).await?;
        volume.write_at(0, vec![1_u8; 4096]).await?;
        anyhow::Ok(volume.close().await?)
    };
    cluster.block_on(stream::iter(names).map(Ok).try_for_each_concurrent(16, write))
}

fn newest(volume: &rpc::PolicyVolume) -> u64 {
    volume.newest.as_ref().map_or(0, |snapshot| snapshot.id)
}

/// Waits until every volume is done, and returns the highest id of their snapshots.
fn await_all(
    cluster: &Cluster,
    is_done: impl Fn(&rpc::PolicyVolume) -> bool,
) -> anyhow::Result<u64> {
    let mut listed =
        cluster.block_on(cluster.control().list_policies(rpc::ListPoliciesRequest::default()))?;
    let policy = listed.policies.pop().context("the policy is missing")?;
    let started = Instant::now();
    loop {
        let volumes = cluster.block_on(cluster.control().policy_volumes(&policy))?;
        if volumes.iter().all(&is_done) {
            return volumes.iter().map(newest).max().context("the policy covers no volume");
        }
        ensure!(started.elapsed() < ROUND_MAX, "the round did not finish");
        thread::sleep(POLL);
    }
}
