//! Measures snapshots: how long a cut holds writes, discarding a clone, and reads with many snapshots. Also
//! measures backups.

mod backups;

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use clap::ValueEnum;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rand::Rng as _;
use tidewater_client::{BlockDevice as _, BlockDeviceExt as _, Open, Volume};
use tidewater_launcher::{Cluster, ClusterSpec};
use tidewater_proto::{
    numeric::{Rank, percentile},
    rpc,
};
use tokio::time::sleep;

use crate::{
    generator::{self, Mix},
    table::{self, RESULTS, print_row},
};

const MIB: u64 = 1 << 20;
const BLOCK: u64 = 4096;
const SEGMENT_BYTES: u64 = 16 * MIB;
const DEPTH: usize = 32;

/// Volumes of each kind that are discarded.
const DISCARDS: usize = 5;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Case {
    /// Reads of a volume with many snapshots
    Io,
    /// How long a snapshot of many segments holds writes
    Hold,
    /// Discarding a clone and a plain volume
    Discard,
    /// A small backup in a large repository, and the requests of a prune
    Backup,
    /// Backups and restores with and without encryption
    Encryption,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The cases to run; all by default
    cases: Vec<Case>,
    /// Use a smaller volume and shorter runs
    #[arg(long)]
    quick: bool,
    /// Placed segments of the volume whose hold is measured
    #[arg(long, default_value_t = 1_024)]
    segments: u64,
    /// Snapshots of the volume whose reads are measured
    #[arg(long, default_value_t = 100)]
    snapshots: u64,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let (bytes, window) = if args.quick { (256 * MIB, 2) } else { (2_048 * MIB, 10) };
    let window = Duration::from_secs(window);
    let start = |segment_bytes| {
        Cluster::start(ClusterSpec { chunkservers: 3, segment_bytes, ..Default::default() })
    };
    let runs = |case| args.cases.is_empty() || args.cases.contains(&case);
    println!("{}", table::header(&RESULTS));
    if runs(Case::Io) {
        let cluster = start(SEGMENT_BYTES)?;
        cluster.block_on(reads(&cluster, bytes, args.snapshots, window))?;
    }
    if runs(Case::Hold) {
        let cluster = start(SEGMENT_BYTES)?;
        cluster.block_on(hold(&cluster, args.segments))?;
    }
    if runs(Case::Discard) {
        let cluster = start(1_024 * MIB)?;
        cluster.block_on(discard(&cluster))?;
    }
    if runs(Case::Backup) {
        backups::beside_others(&start(1_024 * MIB)?)?;
        backups::prune_requests()?;
    }
    if runs(Case::Encryption) {
        backups::encryption(&start(1_024 * MIB)?, bytes / 2)?;
    }
    Ok(())
}

async fn create(cluster: &Cluster, name: &str, size_bytes: u64) -> anyhow::Result<Volume> {
    let request = rpc::CreateVolumeRequest {
        name: name.to_owned(),
        size_bytes,
        replicas: 3,
        ..Default::default()
    };
    cluster.control().create_volume(request).await?;
    Ok(cluster.control().volume(name).open(Open::exclusive()).await?)
}

async fn snapshot(cluster: &Cluster, volume: &str, name: String) -> anyhow::Result<()> {
    let request = rpc::CreateSnapshotRequest { volumes: vec![volume.to_owned()], name, request: 0 };
    cluster.control().create_snapshot(request).await?;
    Ok(())
}

/// Writes `len` bytes at every multiple of `step`.
async fn fill(volume: &Volume, step: u64, len: u64) -> anyhow::Result<()> {
    fill_until(volume, volume.info().size_bytes, step, len).await
}

async fn fill_until(volume: &Volume, end: u64, step: u64, len: u64) -> anyhow::Result<()> {
    let mut data = vec![0; len as usize];
    rand::rng().fill(&mut data[..]);
    let offsets = (0..end).step_by(step as usize);
    let writes = stream::iter(offsets).map(|offset| volume.write_at(offset, data.clone()));
    Ok(writes.buffer_unordered(DEPTH).try_collect().await?)
}

/// Random 4 KiB reads per second.
async fn iops(volume: &Volume, window: Duration) -> anyhow::Result<f64> {
    let mix = Mix::blocks(DEPTH, 1.0);
    generator::iops(volume, mix, volume.info().size_bytes, window).await
}

async fn reads(
    cluster: &Cluster,
    bytes: u64,
    snapshots: u64,
    window: Duration,
) -> anyhow::Result<()> {
    let plain = create(cluster, "plain", bytes).await?;
    let layered = create(cluster, "layered", bytes).await?;
    for volume in [&plain, &layered] {
        fill(volume, MIB, MIB).await?;
    }
    for index in 0..snapshots {
        snapshot(cluster, "layered", format!("s{index}")).await?;
        let offset = rand::random_range(0..bytes / BLOCK) * BLOCK;
        for volume in [&plain, &layered] {
            volume.write_at(offset, vec![2; BLOCK as usize]).await?;
        }
    }
    // The first pass only warms the caches. The later passes alternate between the volumes, to cancel out drift.
    let mut sums = [0.0; 2];
    for pass in 0..3 {
        for (sum, volume) in sums.iter_mut().zip([&plain, &layered]) {
            let rate = iops(volume, window).await?;
            *sum += if pass == 0 { 0.0 } else { rate / 2.0 };
        }
    }
    let [none, many] = sums;
    let share = 100.0 * sums[1] / sums[0];
    print_row![
        format!("read IOPS, no snapshot and {snapshots}"),
        format!("{none:.0} and {many:.0} ({share:.0} %)"),
        "at least 90 %"
    ];
    Ok(())
}

/// Measures how long a snapshot holds writes, as the latency of the slowest write that overlaps it. The writes are
/// discards of a hole, so that the figure includes no copy-on-write.
async fn hold(cluster: &Cluster, segments: u64) -> anyhow::Result<()> {
    let volume = create(cluster, "wide", segments * SEGMENT_BYTES).await?;
    fill(&volume, SEGMENT_BYTES, BLOCK).await?;
    let mut holds = Vec::new();
    for round in 0..9 {
        sleep(Duration::from_millis(500)).await;
        let stop = AtomicBool::new(false);
        let start = round % segments * SEGMENT_BYTES + MIB;
        let cut = async {
            sleep(Duration::from_millis(20)).await;
            let taken = snapshot(cluster, "wide", format!("s{round}")).await;
            stop.store(true, Relaxed);
            taken
        };
        let write = async {
            let mut slowest = Duration::ZERO;
            while !stop.load(Relaxed) {
                let began = Instant::now();
                volume.discard(start..start + MIB).await?;
                slowest = slowest.max(began.elapsed());
            }
            anyhow::Ok(slowest)
        };
        holds.push(tokio::try_join!(cut, write)?.1.as_millis() as u64);
    }
    let first = holds[0];
    let [median, worst] = [50.0, 100.0]
        .map(|percent| percentile(&mut holds, percent, Rank::Exceeding).unwrap_or(first));
    print_row![
        format!("write hold, {segments} placed segments"),
        format!("median {median} ms, first {first} ms, worst {worst} ms"),
        "at most 100 ms"
    ];
    Ok(())
}

/// Measures discards of 4 GiB volumes that read as 64 MiB of data followed by holes: a plain volume, a written clone
/// and a new clone. Only the new clone's time includes placing its first segment.
async fn discard(cluster: &Cluster) -> anyhow::Result<()> {
    const SIZE: u64 = 4_096 * MIB;
    let filled = async |name: &str| {
        let volume = create(cluster, name, SIZE).await?;
        fill_until(&volume, 64 * MIB, MIB, MIB).await?;
        anyhow::Ok(volume)
    };
    let cloned = async |name: String| {
        let volume = "image".to_owned();
        let snapshot = "s".to_owned();
        let request = rpc::CloneSnapshotRequest {
            volume,
            snapshot,
            name: name.clone(),
            size_bytes: None,
            ..Default::default()
        };
        cluster.control().clone_snapshot(request).await?;
        anyhow::Ok(cluster.control().volume(&name).open(Open::exclusive()).await?)
    };
    filled("image").await?.close().await?;
    snapshot(cluster, "image", "s".to_owned()).await?;
    let mut times = [const { Vec::new() }; 3];
    for round in 0..DISCARDS {
        let plain = filled(&format!("plain-{round}")).await?;
        let written = cloned(format!("written-{round}")).await?;
        written.write_at(0, vec![1; BLOCK as usize]).await?;
        let new = cloned(format!("new-{round}")).await?;
        for (volume, times) in [plain, written, new].into_iter().zip(&mut times) {
            sleep(Duration::from_secs(1)).await;
            let began = Instant::now();
            volume.discard(0..SIZE).await?;
            times.push(began.elapsed());
            let first = volume.read_at(63 * MIB, BLOCK as u32).await?;
            anyhow::ensure!(first.iter().all(|&byte| byte == 0), "discarded data is still there");
            volume.close().await?;
        }
    }
    let [plain, written, new] = times.map(|mut times: Vec<Duration>| {
        times.sort_unstable();
        times[DISCARDS / 2].as_secs_f64() * 1e3
    });
    print_row![
        "discard of a plain 4 GiB volume with 64 MiB of data, median",
        format!("{plain:.1} ms"),
        ""
    ];
    for (kind, ms) in [("a clone of it in use", written), ("a new clone of it", new)] {
        print_row![
            format!("discard of {kind}"),
            format!("{ms:.1} ms ({:.1} times)", ms / plain),
            "at most 3 times"
        ];
    }
    Ok(())
}
