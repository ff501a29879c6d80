//! Measures how idle CPU, write rate, failover, healing and start-up depend on the number of segments per server.

use std::{
    path::PathBuf,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use tidewater_client::{BlockDeviceExt, Open, Volume};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, DeviceSpec, stop_at_signal};
use tidewater_proto::{
    geometry::{BLOCK_BYTES, CHUNK_BYTES, SEGMENT_BYTES},
    rpc::{self, Durability},
};
use tokio::{runtime::Runtime, task::JoinSet};

use crate::{
    generator::{Mix, iops},
    health, idle,
    machine::{Probe, memory_mib},
    startup,
    table::{self, Column::Right, print_row, row},
};

const VOLUME: &str = "scale";
const SERVERS: usize = 3;
const VICTIM: Daemon = Daemon::Chunkserver(0);
/// Random writes stay within this many bytes of the first segment.
const HOT_BYTES: u64 = 256 << 20;
const RATE_DEPTH: usize = 16;
const TOUCH_DEPTH: usize = 32;
const SETTLE_LIMIT: Duration = Duration::from_mins(1);
const HEAL_LIMIT: Duration = Duration::from_mins(5);
/// Listing every segment loads the meta leader, so poll slowly.
const HEAL_POLL: Duration = Duration::from_millis(500);
static BLOCK: [u8; BLOCK_BYTES as usize] = [0x5a; BLOCK_BYTES as usize];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Segments per server; each count gets a new cluster
    #[arg(long, value_delimiter = ',', default_value = "1000,10000,30000")]
    #[arg(default_value_if("quick", "true", "10000"))]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=65_536))]
    segments: Vec<u64>,
    /// Keep the written block in every Nth segment and discard it in the others. A kept block takes 1 MiB on
    /// each server
    #[arg(long, value_name = "N", default_value_t = 16)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    keep_every: u64,
    /// Duration of each CPU and IOPS measurement
    #[arg(default_value_if("quick", "true", "2"))]
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Data described by the catalog whose start-up is measured, in GiB; 0 skips the measurement. The catalog
    /// takes about 2 GiB of disk per TiB
    #[arg(long, default_value_t = 4_096, value_parser = clap::value_parser!(u32).range(..=8_192))]
    catalog_gib: u32,
    /// Measure only the targets, briefly. The catalog has as many chunks, but one block checksum in each
    #[arg(long)]
    quick: bool,
    /// Only time `health` and `volume list`, with this many volumes of ten segments
    #[arg(long, value_name = "VOLUMES", num_args = 0..=1, default_missing_value = "10000")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100_000))]
    health: Option<u32>,
    /// Only measure the CPU use of this many idle clones, attached to 20 gateways
    #[arg(long, value_name = "CLONES", num_args = 0..=1, default_missing_value = "5000")]
    #[arg(conflicts_with = "health", value_parser = clap::value_parser!(u32).range(20..=20_000))]
    idle_clones: Option<u32>,
    /// Parent directory of the cluster's data
    #[arg(long)]
    dir: Option<PathBuf>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    stop_at_signal()?;
    if let Some(volumes) = args.health {
        return health::measure(volumes, args.dir.clone());
    }
    if let Some(clones) = args.idle_clones {
        return idle::measure_clones(clones as usize, args.dir.clone());
    }
    let runtime = Runtime::new()?;
    println!(
        "{}",
        table::header(&[
            Right("segments per server"),
            Right("idle CPU, busiest chunkserver"),
            Right("idle CPU, busiest meta node"),
            Right("memory per chunkserver"),
            Right("4 KiB write IOPS, before -> after"),
            Right("all written after a kill"),
            Right("healthy after the restart")
        ])
    );
    print_row!["target at 10,000", "5 %", "", "", "80 %", "10 s", "60 s"];
    for &segments in &args.segments {
        let row = measure(args, &runtime, segments);
        println!("{}", row.with_context(|| format!("measuring {segments} segments"))?);
    }
    if args.catalog_gib > 0 {
        let blocks = if args.quick { 1 } else { (CHUNK_BYTES / BLOCK_BYTES) as usize };
        let start = startup::measure(args.catalog_gib, blocks, args.dir.clone())
            .context("measuring start-up")?;
        println!(
            "\n{}",
            table::header(&[
                Right("data"),
                Right("checksums per chunk"),
                Right("catalog files"),
                Right("start-up, cold cache"),
                Right("target at 4,096 GiB")
            ])
        );
        let mib = start.catalog_bytes >> 20;
        let seconds = start.took.as_secs_f64();
        print_row![
            format!("{} GiB", args.catalog_gib),
            blocks,
            format!("{mib} MiB"),
            format!("{seconds:.1} s"),
            "10 s"
        ];
    }
    Ok(())
}

fn measure(args: &Args, runtime: &Runtime, segments: u64) -> anyhow::Result<String> {
    let capacity_bytes = (8 << 30) + 3 * segments * CHUNK_BYTES;
    let mut cluster = Cluster::start(ClusterSpec {
        chunkservers: SERVERS,
        segment_bytes: SEGMENT_BYTES,
        journal_bytes: 512 << 20,
        devices: vec![DeviceSpec { capacity_bytes, ..DeviceSpec::default() }],
        parent: args.dir.clone(),
        ..ClusterSpec::default()
    })?;
    let size_bytes = segments * SEGMENT_BYTES;
    let id = cluster.create_volume(VOLUME, size_bytes, SERVERS as u32, Durability::Sync)?.id;
    let client = runtime.block_on(tidewater_client::Cluster::connect(cluster.endpoints()))?;
    let volume = Arc::new(runtime.block_on(client.volume(VOLUME).open(Open::exclusive()))?);
    let time = Duration::from_secs(args.seconds);
    let touch = || runtime.block_on(touch_all(&volume, segments, args.keep_every));

    let write_rate =
        |time| runtime.block_on(iops(&volume, Mix::blocks(RATE_DEPTH, 0.0), HOT_BYTES, time));

    // Warm up, so that the baseline does not pay for placement and allocation.
    write_rate(time / 2)?;
    let before = write_rate(time)?;
    eprintln!("placed {segments} segments in {:.1?}", touch()?);
    await_health(&mut cluster, id)?;
    idle::settle(&mut cluster, SETTLE_LIMIT)?;
    let [chunkserver, meta, memory] = idle_cost(&cluster, time)?;
    let after = write_rate(time)?;

    cluster.kill(VICTIM)?;
    let failover = touch()?.as_secs_f64();
    eprintln!("wrote every segment within {failover:.1} s of the kill");
    let restarted = Instant::now();
    cluster.restart(VICTIM)?;
    await_health(&mut cluster, id)?;
    let healed = restarted.elapsed().as_secs_f64();
    let kept = 100.0 * after / before;
    Ok(row![
        segments,
        chunkserver,
        meta,
        memory,
        format!("{before:.0} -> {after:.0} ({kept:.0} %)"),
        format!("{failover:.1} s"),
        format!("{healed:.1} s")
    ])
}

/// The table's cells for idle CPU and memory.
fn idle_cost(cluster: &Cluster, time: Duration) -> anyhow::Result<[String; 3]> {
    let daemons = cluster.running_by_pid();
    let (chunkservers, metas): (Vec<u32>, Vec<u32>) =
        daemons.keys().partition(|pid| matches!(daemons[pid], Daemon::Chunkserver(_)));
    let probe = Probe::now(&cluster.pids())?;
    thread::sleep(time);
    let used = probe.used()?;
    let [chunkserver, meta] = [&chunkservers, &metas].map(|pids| {
        let seconds =
            used.servers.iter().filter(|(pid, _)| pids.contains(pid)).map(|(_, cpu)| *cpu);
        100.0 * seconds.fold(0.0, f64::max) / used.time.as_secs_f64()
    });
    let memory = memory_mib(&chunkservers)? / SERVERS as f64;
    Ok([format!("{chunkserver:.1} %"), format!("{meta:.1} %"), format!("{memory:.0} MiB")])
}

/// Writes one block to every segment. Returns the time taken, including the discards.
pub(super) async fn touch_all(
    volume: &Arc<Volume>,
    segments: u64,
    keep_every: u64,
) -> anyhow::Result<Duration> {
    let begun = Instant::now();
    let mut writers = JoinSet::new();
    for index in 0..segments {
        if writers.len() == TOUCH_DEPTH
            && let Some(written) = writers.join_next().await
        {
            written??;
        }
        let volume = Arc::clone(volume);
        let offset = index * SEGMENT_BYTES;
        writers.spawn(async move {
            volume.write_at(offset, &BLOCK[..]).await?;
            if !index.is_multiple_of(keep_every) {
                volume.discard(offset..offset + CHUNK_BYTES).await?;
            }
            anyhow::Ok(())
        });
    }
    writers.join_all().await.into_iter().collect::<anyhow::Result<()>>()?;
    Ok(begun.elapsed())
}

/// Waits until every segment is active and fully replicated.
fn await_health(cluster: &mut Cluster, volume: u64) -> anyhow::Result<()> {
    let is_degraded =
        |s: &&rpc::Segment| s.members.len() < SERVERS || s.active_epoch != Some(s.epoch);
    Ok(cluster.await_condition("full redundancy", HEAL_LIMIT, |cluster| {
        let mut first = 0;
        loop {
            let request = rpc::ListSegmentsRequest { volume, first, limit: 0, linearizable: true };
            let page = cluster.block_on(cluster.control().list_segments(request));
            let page = page.map_err(|error| error.to_string())?.segments;
            let Some(last) = page.last() else { return Ok(()) };
            if let Some(segment) = page.iter().find(is_degraded) {
                thread::sleep(HEAL_POLL);
                return Err(format!("segment {} is degraded", segment.index));
            }
            first = last.index + 1;
        }
    })?)
}
