//! Measures what telemetry costs in IOPS, by switching it on and off in one cluster under a saturating load.

use std::{fs, thread, time::Duration};

use tidewater_client::Open;
use tidewater_launcher::{Cluster, ClusterSpec, Daemon};
use tidewater_proto::rpc;

use crate::{
    generator::{Mix, iops, prefill},
    table::{
        self,
        Column::{Left, Right},
        print_row,
    },
};

const MIB: u64 = 1 << 20;
/// Small enough for the read cache, because telemetry weighs most where requests are cheapest.
const VOLUME_BYTES: u64 = 32 * MIB;
const QUEUE_DEPTH: usize = 32;
const WRITE_PERCENTS: [u32; 2] = [0, 30];
/// Covers a few heartbeats, which carry the switch to the chunkservers.
const SETTLE: Duration = Duration::from_millis(500);
const TARGET_PERCENT: f64 = 2.0;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Finish within a minute, at the price of a wider error
    #[arg(long)]
    quick: bool,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let (pairs, slice) = if args.quick { (6, 1) } else { (30, 4) };
    let spec =
        ClusterSpec { metas: 1, chunkservers: 3, segment_bytes: 4 * MIB, ..Default::default() };
    let mut cluster = Cluster::start(spec)?;
    cluster.create_volume("v", VOLUME_BYTES, 3, rpc::Durability::Sync)?;
    let open = Open::exclusive().program("bench", "1");
    let volume = cluster.block_on(cluster.control().volume("v").open(open))?;
    cluster.block_on(prefill(&volume, VOLUME_BYTES))?;
    let path = cluster.directory().join("meta-1.toml");
    let config = fs::read_to_string(&path)?;

    // By workload and pair: IOPS with telemetry off and on.
    let mut results = WRITE_PERCENTS.map(|_| vec![[0.0; 2]; pairs]);
    for pair in 0..pairs {
        // Alternating the order cancels drift.
        for enabled in [pair % 2 == 0, pair % 2 == 1] {
            fs::write(&path, format!("telemetry = {enabled}\n{config}"))?;
            cluster.restart(Daemon::Meta(0))?;
            cluster.await_leader()?;
            thread::sleep(SETTLE);
            for (result, writes) in results.iter_mut().zip(WRITE_PERCENTS) {
                let mix = Mix::blocks(QUEUE_DEPTH, f64::from(100 - writes) / 100.0);
                result[pair][usize::from(enabled)] = cluster.block_on(iops(
                    &volume,
                    mix,
                    VOLUME_BYTES,
                    Duration::from_secs(slice),
                ))?;
            }
        }
    }
    let load = format!("4 KiB, queue depth {QUEUE_DEPTH}");
    println!(
        "{}",
        table::header(&[
            Left(&load),
            Right("IOPS off"),
            Right("IOPS on"),
            Right("cost, with standard error"),
            Right("target")
        ])
    );
    for (result, writes) in results.iter().zip(WRITE_PERCENTS) {
        let mean =
            |of: &dyn Fn(&[f64; 2]) -> f64| result.iter().map(of).sum::<f64>() / pairs as f64;
        let off = mean(&|pair| pair[0]);
        let on = mean(&|pair| pair[1]);
        let cost = |pair: &[f64; 2]| 100.0 * (pair[0] - pair[1]) / off;
        let percent = mean(&cost);
        let error = (mean(&|pair| (cost(pair) - percent).powi(2)) / (pairs - 1) as f64).sqrt();
        print_row![
            format!("{writes} % writes"),
            format!("{off:.0}"),
            format!("{on:.0}"),
            format!("{percent:.1} ± {error:.1} %"),
            format!("at most {TARGET_PERCENT} %")
        ];
    }
    Ok(cluster.block_on(volume.close())?)
}
