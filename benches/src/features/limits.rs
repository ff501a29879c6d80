//! Measures how closely a saturated volume keeps to its limits, and what a limit that never binds costs.

use std::time::Duration;

use futures::future::try_join_all;
use tidewater_client::{Open, Volume};
use tidewater_launcher::{Cluster, ClusterSpec};
use tidewater_proto::rpc::{self, LimitSetting};

use crate::{
    generator::{Mix, iops, prefill},
    table::{
        self,
        Column::{Left, Right},
        print_row,
    },
};

const MIB: u32 = 1 << 20;
const VOLUME_BYTES: u64 = 32 << 20;
const TARGET_PERCENT: f64 = 5.0;
/// Time for a new limit to arrive and for its burst to be spent.
const SETTLE: Duration = Duration::from_millis(500);
/// Two heartbeats, after which sessions have divided a limit.
const DIVIDE: Duration = Duration::from_millis(4_500);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Finish within a minute, at the price of a wider error
    #[arg(long)]
    quick: bool,
}

struct Case {
    mix: Mix,
    setting: LimitSetting,
    limit: u32,
    /// How many of the two open sessions are busy.
    busy: usize,
}

fn cases() -> [Case; 6] {
    let case = |setting, limit, busy, name, block_bytes, depth, read_ratio| Case {
        mix: Mix::random(name, block_bytes, depth, read_ratio),
        setting,
        limit,
        busy,
    };
    let requests = LimitSetting::Iops;
    let bytes = LimitSetting::Bandwidth;
    [
        case(requests, 100, 1, "4 KiB reads, depth 1", 4096, 1, 1.0),
        case(requests, 1_000, 1, "4 KiB, 30 % writes, depth 32", 4096, 32, 0.7),
        case(requests, 5_000, 1, "4 KiB reads, depth 128", 4096, 128, 1.0),
        case(bytes, 10 * MIB, 1, "64 KiB writes, depth 8", 64 << 10, 8, 0.0),
        case(bytes, 32 * MIB, 1, "4 MiB reads, larger than the burst", 4 * MIB, 2, 1.0),
        case(requests, 1_000, 2, "4 KiB reads, depth 16 in each of two sessions", 4096, 16, 1.0),
    ]
}

/// Replaces the volume's limits with this one.
fn set(cluster: &Cluster, setting: LimitSetting, value: Option<u64>) -> anyhow::Result<()> {
    let change = |each: LimitSetting| each.change(value.filter(|_| each == setting));
    let changes = [LimitSetting::Iops, LimitSetting::Bandwidth].map(change).into();
    let request = rpc::SetVolumeLimitsRequest { volume: "v".to_owned(), changes };
    cluster.block_on(cluster.control().set_volume_limits(request))?;
    Ok(())
}

/// The combined IOPS of `volumes`, after a warm-up of `settle`.
fn measure(
    cluster: &Cluster,
    volumes: &[Volume],
    mix: Mix,
    [settle, time]: [Duration; 2],
) -> anyhow::Result<f64> {
    let rates = volumes.iter().map(|volume| async move {
        iops(volume, mix, VOLUME_BYTES, settle).await?;
        iops(volume, mix, VOLUME_BYTES, time).await
    });
    Ok(cluster.block_on(try_join_all(rates))?.into_iter().sum())
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let (time, pairs) = if args.quick { (3, 2) } else { (10, 20) };
    let cluster = Cluster::start(ClusterSpec { metas: 1, chunkservers: 3, ..Default::default() })?;
    cluster.create_volume("v", VOLUME_BYTES, 3, rpc::Durability::Sync)?;
    let open = || cluster.block_on(cluster.control().volume("v").open(Open::shared()));
    let volumes = [open()?, open()?];
    cluster.block_on(prefill(&volumes[0], VOLUME_BYTES))?;

    let columns =
        [Left("load"), Right("limit"), Right("measured"), Right("error"), Right("target")];
    println!("{}", table::header(&columns));
    for Case { mix, setting, limit, busy } in cases() {
        set(&cluster, setting, Some(limit.into()))?;
        let settle = if busy > 1 { DIVIDE } else { SETTLE };
        let rate = measure(&cluster, &volumes[..busy], mix, [settle, Duration::from_secs(time)])?;
        let (limit, measured, unit) = if setting == LimitSetting::Iops {
            (f64::from(limit), rate, "IOPS")
        } else {
            (f64::from(limit / MIB), rate * f64::from(mix.block_bytes) / f64::from(MIB), "MiB/s")
        };
        print_row![
            mix.name,
            format!("{limit} {unit}"),
            format!("{measured:.1} {unit}"),
            format!("{:+.1} %", 100.0 * (measured / limit - 1.0)),
            format!("within {TARGET_PERCENT} %")
        ];
    }

    let mut sums = [0.0; 2];
    for pair in 0..pairs {
        // Alternating the order cancels drift.
        for is_limited in [pair % 2 == 0, pair % 2 == 1] {
            set(&cluster, LimitSetting::Iops, is_limited.then_some(100_000_000))?;
            sums[usize::from(is_limited)] +=
                measure(&cluster, &volumes[..1], Mix::blocks(32, 1.0), [SETTLE, 2 * SETTLE])?;
        }
    }
    let [without, with] = sums.map(|sum| sum / f64::from(pairs));
    println!(
        "\n4 KiB reads at depth 32: {without:.0} IOPS without a limit, and {with:.0} IOPS under one that never binds"
    );
    cluster.block_on(try_join_all(volumes.map(Volume::close)))?;
    Ok(())
}
