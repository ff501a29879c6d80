//! Times `tidewater health` and `volume list` on a cluster with many volumes, when healthy and during an outage.

use std::{
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::ensure;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, DeviceSpec, binary};
use tidewater_proto::{geometry::CHUNK_BYTES, rpc};

use crate::table::{
    self,
    Column::{Left, Right},
    print_row,
};

const SERVERS: usize = 3;
const SEGMENTS_PER_VOLUME: u32 = 10;
/// Volumes created at a time.
const DEPTH: usize = 128;
const RUNS: usize = 9;
const SETTLE_LIMIT: Duration = Duration::from_mins(5);
/// The exit code of `health` with findings.
const UNHEALTHY: i32 = 6;

/// Prints a table of timings for `volumes` volumes of ten segments, each with one replica.
pub fn measure(volumes: u32, parent: Option<PathBuf>) -> anyhow::Result<()> {
    let segments = u64::from(volumes) * u64::from(SEGMENTS_PER_VOLUME);
    let capacity_bytes = (8 << 30) + segments * CHUNK_BYTES;
    let mut cluster = Cluster::start(ClusterSpec {
        chunkservers: SERVERS,
        segment_bytes: CHUNK_BYTES,
        devices: vec![DeviceSpec { capacity_bytes, ..DeviceSpec::default() }],
        parent,
        ..ClusterSpec::default()
    })?;
    let begun = Instant::now();
    cluster.block_on(populate(cluster.endpoints(), volumes, SEGMENTS_PER_VOLUME, 1))?;
    eprintln!("placed {segments} segments in {:.1?}", begun.elapsed());

    let size = format!("{volumes} volumes, {segments} segments");
    let slowest = format!("slowest of {RUNS}");
    println!(
        "{}",
        table::header(&[Left(&size), Left("command"), Right("median"), Right(&slowest)])
    );
    print_row!["target at 10,000 volumes", "`health`", "200 ms", ""];
    await_inactive(&mut cluster, 0)?;
    time(&cluster, "healthy", "health", 0)?;
    time(&cluster, "healthy", "volume list", 0)?;
    cluster.kill_together(&(0..SERVERS).map(Daemon::Chunkserver).collect::<Vec<_>>())?;
    await_inactive(&mut cluster, segments)?;
    time(&cluster, "every chunkserver down", "health", UNHEALTHY)?;
    time(&cluster, "every chunkserver down", "volume list", 0)
}

/// Creates volumes named `volume-N`, and places their `segments` of one chunk each.
pub(crate) async fn populate(
    endpoints: &[String],
    volumes: u32,
    segments: u32,
    replicas: u32,
) -> anyhow::Result<()> {
    let client = tidewater_client::Cluster::builder().endpoints(endpoints).timeout(SETTLE_LIMIT);
    let client = &client.build()?;
    let create = |number| async move {
        let request = rpc::CreateVolumeRequest {
            name: format!("volume-{number}"),
            size_bytes: u64::from(segments) * CHUNK_BYTES,
            replicas,
            ..rpc::CreateVolumeRequest::default()
        };
        let volume = client.create_volume(request).await?.id;
        for index in 0..segments {
            client.ensure_segment(rpc::SegmentRequest { volume, index, session: 0 }).await?;
        }
        anyhow::Ok(())
    };
    stream::iter(0..volumes).map(create).buffer_unordered(DEPTH).try_collect().await
}

/// Fails if a segment lacks a replica, which would make the preceding run look faster than it is. A server that was marked
/// slow stays out of its sets for longer than a run lasts.
pub(crate) fn check_redundancy(cluster: &Cluster) -> anyhow::Result<()> {
    let groups = match cluster.block_on(cluster.control().get_health(rpc::Empty {})) {
        // The binary under test may be release a992f4f, which lacks the health RPC.
        Err(_) if cluster.spec().binary.is_some() => return Ok(()),
        report => report?.groups,
    };
    let firsts: Vec<_> = groups.iter().map(|group| (&group.code, group.findings.first())).collect();
    ensure!(
        groups.iter().all(|group| group.code != "SEGMENT_DEGRADED"),
        "the run is invalid, because the cluster lost redundancy: {firsts:?}"
    );
    Ok(())
}

/// Waits until exactly `expected` segments are inactive, and with 0 until there is no finding at all.
fn await_inactive(cluster: &mut Cluster, expected: u64) -> anyhow::Result<()> {
    Ok(cluster.await_condition("the expected findings", SETTLE_LIMIT, |cluster| {
        let report = cluster.block_on(cluster.control().get_health(rpc::Empty {}));
        let groups = report.map_err(|error| error.to_string())?.groups;
        let totals: Vec<_> =
            groups.iter().map(|group| (group.code.as_str(), group.total)).collect();
        let is_reached =
            totals.contains(&("SEGMENT_INACTIVE", expected)) || expected == 0 && totals.is_empty();
        if is_reached { Ok(()) } else { Err(format!("{totals:?}")) }
    })?)
}

/// Times the whole process, as an operator would.
fn time(cluster: &Cluster, state: &str, verb: &str, code: i32) -> anyhow::Result<()> {
    let mut command = Command::new(binary()?);
    command.args(verb.split(' ')).args(["--endpoint", &cluster.endpoints().join(",")]);
    let mut times = Vec::new();
    for _ in 0..RUNS {
        let begun = Instant::now();
        let output = command.output()?;
        times.push(begun.elapsed().as_millis());
        ensure!(output.status.code() == Some(code), "`{verb}` failed: {output:?}");
    }
    times.sort_unstable();
    print_row![
        state,
        format!("`{verb}`"),
        format!("{} ms", times[RUNS / 2]),
        format!("{} ms", times[RUNS - 1])
    ];
    Ok(())
}
