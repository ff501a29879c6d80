//! Measures how much deferrable work a periodic load pushes out of its peaks, and what that costs the work.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use tidewater_client::{Open, Volume};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, DeviceSpec};
use tidewater_proto::rpc;

use crate::{
    generator::{Generator, Mix, prefill},
    scrape,
    table::{self, RESULTS, print_row},
};

const MIB: u64 = 1 << 20;
const VOLUME_BYTES: u64 = 64 * MIB;
const LIMIT: Duration = Duration::from_mins(2);
/// These reads are too long for the block cache, so each is one operation of the device.
const READS: Mix = Mix::random("uncached reads", 64 << 10, 1, 1.0);
const DEVICE_IOPS: u32 = 500;
/// Interval between client reads during a load peak.
const PEAK_PACE: Duration = Duration::from_millis(5);
/// Interval between client reads outside the peaks.
const QUIET_PACE: Duration = Duration::from_millis(50);
/// A period is a peak and a trough of this many forecast steps each.
const HALF_STEPS: u32 = 12;
/// Periods after which the forecast is expected to have found the pattern.
const LEARNING_PERIODS: usize = 4;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Use periods of 6 s instead of 12 s, and measure two instead of six
    #[arg(long)]
    quick: bool,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let (step_ms, measured) = if args.quick { (250, 2) } else { (500, 6) };
    let devices = vec![DeviceSpec { iops: Some(DEVICE_IOPS), ..DeviceSpec::default() }];
    let spec = ClusterSpec { metas: 1, chunkservers: 1, devices, ..Default::default() };
    let mut cluster = Cluster::start(spec)?;
    let volume = fill(&mut cluster)?;
    let settings =
        rpc::SetPredictSettingsRequest { interval_ms: Some(step_ms), ..Default::default() };
    cluster.block_on(cluster.control().set_predict_settings(settings))?;

    let half = Duration::from_millis(step_ms) * HALF_STEPS;
    let mut until = Instant::now();
    let mut half_period = |pace| {
        let before = background_bytes(&cluster)?;
        until += half;
        let generator = Generator::new(READS, 0..VOLUME_BYTES, Some(pace));
        let is_running = || Instant::now() < until;
        cluster.block_on(generator.work(&volume, rand::random(), is_running, |_| Ok(())))?;
        anyhow::Ok(background_bytes(&cluster)? - before)
    };
    let mut periods = Vec::new();
    for _ in 0..LEARNING_PERIODS + measured {
        periods.push([half_period(QUIET_PACE)?, half_period(PEAK_PACE)?]);
    }

    let describe = |range: Range<usize>| {
        let seconds = 2.0 * half.as_secs_f64() * range.len() as f64;
        let [quiet, peak] =
            [0, 1].map(|i| periods[range.clone()].iter().map(|p| p[i]).sum::<f64>());
        let share = 100.0 * quiet / (quiet + peak);
        let rate = (quiet + peak) / MIB as f64 / seconds;
        format!("{share:.0} % of {rate:.1} MiB/s")
    };
    println!("{}", table::header(&RESULTS));
    print_row!["scrub bytes outside the peaks, first period", describe(0..1), ""];
    let learned = describe(LEARNING_PERIODS..periods.len());
    print_row!["scrub bytes outside the peaks, with a forecast", learned, "80 %"];
    Ok(cluster.block_on(volume.close())?)
}

/// Creates a volume, and waits until the scrub has data to read.
fn fill(cluster: &mut Cluster) -> anyhow::Result<Volume> {
    cluster.create_volume("v", VOLUME_BYTES + MIB, 1, rpc::Durability::Sync)?;
    let volume = cluster.block_on(async {
        let volume = cluster.control().volume("v").open(Open::exclusive()).await?;
        prefill(&volume, VOLUME_BYTES).await?;
        anyhow::Ok(volume)
    })?;
    cluster.destage()?;
    cluster.await_condition("the scrub to begin", LIMIT, |cluster| {
        let bytes = background_bytes(cluster).map_err(|error| error.to_string())?;
        if bytes > 0.0 { Ok(()) } else { Err("no bytes".to_owned()) }
    })?;
    Ok(volume)
}

fn background_bytes(cluster: &Cluster) -> anyhow::Result<f64> {
    let text = scrape::metrics(cluster.metrics_address(Daemon::Chunkserver(0)))?;
    scrape::total(&text, "tidewater_background_bytes_total").context("the server has no budget")
}
