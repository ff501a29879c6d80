//! Measures fair sharing: shares by weight, a quiet volume's latency beside a saturating one, and the cost in IOPS.
//!
//! Every measurement runs on two servers that differ only in the `fair-sharing` key.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use futures::future::{try_join, try_join_all};
use tidewater_client::{BlockDeviceExt as _, Open, Volume};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, DeviceSpec};
use tidewater_proto::rpc::{self, LimitSetting};

use crate::{
    generator::{Generator, Mix, histogram, iops, prefill, saturate},
    number::median,
    table::{
        self,
        Column::{Left, Right},
        print_row,
    },
};

const MIB: u64 = 1 << 20;
const VOLUME_BYTES: u64 = 128 * MIB;
const NAMES: [&str; 2] = ["a", "b"];
const SERVER: Daemon = Daemon::Chunkserver(0);
const LIMIT: Duration = Duration::from_mins(2);
/// The throttled device.
const IOPS: u32 = 1_000;
const BYTES_PER_SECOND: u64 = 100 * MIB;
const LATENCY: Duration = Duration::from_millis(2);
/// Interval between the requests of the quiet volume.
const QUIET_PACE: Duration = Duration::from_millis(10);
/// Covers a few heartbeats, which carry a weight to the chunkserver.
const DELIVERY: Duration = Duration::from_secs(1);
/// Short turns cancel the machine's drift.
const TURN: Duration = Duration::from_millis(100);
/// Turns of each server between restarts.
const TURNS: usize = 8;
const READS: Mix = Mix::random("4 KiB reads", 4096, 32, 1.0);
const WRITES: Mix = Mix::random("4 KiB writes", 4096, 32, 0.0);
const LARGE_WRITES: Mix = Mix::random("128 KiB writes", 128 << 10, 32, 0.0);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Measure briefly, at the price of a wider error
    #[arg(long)]
    quick: bool,
    /// Measure only what sharing costs on an unthrottled device
    #[arg(long)]
    costs_only: bool,
}

/// A server with two filled volumes.
struct Side {
    volumes: Vec<Volume>,
    cluster: Cluster,
    config: String,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let (time, samples) =
        if args.quick { (Duration::from_secs(1), 2) } else { (Duration::from_secs(4), 6) };
    let columns = [Left("measurement"), Right("sharing off"), Right("sharing on"), Right("target")];
    println!("{}", table::header(&columns));
    if args.costs_only {
        return costs(samples);
    }
    let throttled = DeviceSpec {
        iops: Some(IOPS),
        bytes_per_second: Some(BYTES_PER_SECOND),
        added_latency: Some(LATENCY),
        ..DeviceSpec::default()
    };
    let sides = [Side::start(&throttled, false)?, Side::start(&throttled, true)?];
    let compare =
        |title: String, target: &str, measure: &dyn Fn(&Side) -> anyhow::Result<String>| {
            print_row![title, measure(&sides[0])?, measure(&sides[1])?, target];
            anyhow::Ok(())
        };
    // Reads come first, because writes leave data in memory.
    for (quiet, heavy) in [(READS, READS), (READS, LARGE_WRITES), (WRITES, LARGE_WRITES)] {
        let title = format!("p99 of quiet {} beside {}, to p99 alone", quiet.name, heavy.name);
        compare(title, "at most 2", &|side| side.slowdown(quiet, heavy, time))?;
        if heavy.read_ratio > 0.0 {
            let title = format!("{} at weights 100 and 300", READS.name);
            compare(title, "2.55 to 3.45", &|side| side.ratio(READS, time))?;
        }
    }
    let title = format!("{} at weights 100 and 300", LARGE_WRITES.name);
    compare(title, "2.55 to 3.45", &|side| side.ratio(LARGE_WRITES, time))?;
    drop(sides);
    costs(samples)
}

/// Alternates between two unthrottled servers. Each sample restarts them and tries both in both roles, because two
/// server processes can differ in speed for as long as they run.
fn costs(samples: usize) -> anyhow::Result<()> {
    let device = DeviceSpec::default();
    let mut sides = [Side::start(&device, false)?, Side::start(&device, true)?];
    // Writes come last: they leave different amounts of data in each server's memory, which speeds up its reads.
    let cases = [(READS, 1, "at most 2 % less"), (READS, 2, ""), (WRITES, 1, "at most 2 % less")];
    for (mix, volumes, target) in cases {
        let mut rates = Vec::new();
        let mut changes = Vec::new();
        for _ in 0..samples {
            let [off, on] = swap_and_measure(&mut sides, mix, volumes)?;
            let [swapped_off, swapped_on] = swap_and_measure(&mut sides, mix, volumes)?;
            rates.extend([off, swapped_off]);
            changes.push(100.0 * f64::midpoint((on / off).ln(), (swapped_on / swapped_off).ln()));
        }
        let count = samples as f64;
        let mean = changes.iter().sum::<f64>() / count;
        let variance = changes.iter().map(|c| (c - mean).powi(2)).sum::<f64>() / (count - 1.0);
        let users = if volumes == 1 { "one volume" } else { "two volumes" };
        print_row![
            format!("IOPS of {} from {users}, unthrottled", mix.name),
            format!("{:.0}", median(rates)),
            format!("{mean:+.1} ± {:.1} %", (variance / count).sqrt()),
            target
        ];
    }
    Ok(())
}

/// Restarts the servers in each other's role. Returns the mean IOPS with sharing off and on.
fn swap_and_measure(sides: &mut [Side; 2], mix: Mix, volumes: usize) -> anyhow::Result<[f64; 2]> {
    sides.swap(0, 1);
    for (side, is_on) in sides.iter_mut().zip([false, true]) {
        side.set_sharing(is_on)?;
        // Warms up the caches.
        side.total_iops(mix, volumes)?;
    }
    let mut means = [0.0; 2];
    for turn in 0..TURNS {
        for side in [turn % 2, 1 - turn % 2] {
            means[side] += sides[side].total_iops(mix, volumes)? / TURNS as f64;
        }
    }
    Ok(means)
}

impl Side {
    fn start(device: &DeviceSpec, shares_fairly: bool) -> anyhow::Result<Self> {
        let cluster = Cluster::start(ClusterSpec {
            metas: 1,
            chunkservers: 1,
            segment_bytes: 2 * VOLUME_BYTES,
            cache_bytes: Some(4 * MIB),
            scrub_bytes_per_second: Some(0),
            devices: vec![device.clone()],
            ..ClusterSpec::default()
        })?;
        let config = fs::read_to_string(cluster.directory().join(format!("{SERVER}.toml")))?;
        let mut side = Self { volumes: Vec::new(), cluster, config };
        for name in NAMES {
            side.cluster.create_volume(name, 2 * VOLUME_BYTES, 1, rpc::Durability::Sync)?;
            let volume = side.cluster.block_on(async {
                let open = Open::exclusive().io_timeout(LIMIT);
                let volume = side.cluster.control().volume(name).open(open).await?;
                prefill(&volume, VOLUME_BYTES).await?;
                anyhow::Ok(volume)
            })?;
            side.volumes.push(volume);
        }
        side.cluster.destage()?;
        // The restart also ends the contention that filling caused.
        side.set_sharing(shares_fairly)?;
        Ok(side)
    }

    fn set_sharing(&mut self, is_on: bool) -> anyhow::Result<()> {
        let path = self.cluster.directory().join(format!("{SERVER}.toml"));
        fs::write(path, format!("fair-sharing = {is_on}\n{}", self.config))?;
        self.cluster.restart(SERVER)?;
        self.cluster.block_on(self.volumes[0].read_at(0, 4096))?;
        Ok(())
    }

    /// Sets the weight of the second volume.
    fn set_weight(&self, weight: Option<u64>) -> anyhow::Result<()> {
        let changes = vec![LimitSetting::Weight.change(weight)];
        let request = rpc::SetVolumeLimitsRequest { volume: NAMES[1].to_owned(), changes };
        self.cluster.block_on(self.cluster.control().set_volume_limits(request))?;
        thread::sleep(DELIVERY);
        Ok(())
    }

    fn total_iops(&self, mix: Mix, volumes: usize) -> anyhow::Result<f64> {
        let each = self.volumes[..volumes].iter().map(|v| iops(v, mix, VOLUME_BYTES, TURN));
        Ok(self.cluster.block_on(try_join_all(each))?.iter().sum())
    }

    /// The ratio between the requests of two saturating volumes, of which the second has three times the weight.
    fn ratio(&self, mix: Mix, time: Duration) -> anyhow::Result<String> {
        self.set_weight(Some(300))?;
        let run = |time| {
            let load = |volume| saturate(volume, mix, VOLUME_BYTES, time, rand::random());
            self.cluster.block_on(try_join(load(&self.volumes[0]), load(&self.volumes[1])))
        };
        // The first run spends the credit that idle volumes have.
        run(time / 2)?;
        let (light, heavy) = run(time)?;
        self.set_weight(None)?;
        Ok(format!("{:.2}", heavy.len() as f64 / light.len() as f64))
    }

    /// The p99 in microseconds of paced requests at depth 1.
    async fn quiet_p99(&self, mix: Mix, time: Duration) -> anyhow::Result<f64> {
        let generator = Generator::new(mix, 0..VOLUME_BYTES, Some(QUIET_PACE));
        let mut latency_us = histogram();
        let until = Instant::now() + time;
        let record = |issued: Instant| {
            latency_us.saturating_record(issued.elapsed().as_micros() as u64);
            Ok(())
        };
        generator.work(&self.volumes[0], rand::random(), || Instant::now() < until, record).await?;
        Ok(latency_us.value_at_quantile(0.99) as f64)
    }

    fn slowdown(&self, quiet: Mix, heavy: Mix, time: Duration) -> anyhow::Result<String> {
        let alone = self.cluster.block_on(self.quiet_p99(quiet, time))?;
        let neighbour = saturate(&self.volumes[1], heavy, VOLUME_BYTES, time, rand::random());
        let (beside, _) =
            self.cluster.block_on(try_join(self.quiet_p99(quiet, time), neighbour))?;
        Ok(format!("{:.1} ({:.1} / {:.1} ms)", beside / alone, beside / 1e3, alone / 1e3))
    }
}
