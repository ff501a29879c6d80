//! Measures tiering: mean read latency on a throttled HDD tier with tiering on and off, and the cost of heat tracking.

use std::{
    collections::BTreeMap,
    fs::File,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::Context;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rand::{Rng, SeedableRng, rngs::StdRng};
use tidewater_chunkserver::tiering::{
    Access, ChunkId, Location, Placement, Policy, Room, SegmentKey,
};
use tidewater_cli::{
    block_trace::{self, Request},
    harness::{Cluster, ClusterSpec, DeviceSpec},
};
use tidewater_client::{BlockDeviceExt as _, Open, Volume};
use tidewater_proto::rpc;

use crate::{
    generator::{self, Mix},
    table::{self, RESULTS, print_row},
};

const MIB: u64 = 1 << 20;
const VOLUME: &str = "v";
const LIMIT: Duration = Duration::from_mins(20);
/// The throttle of the HDD tier.
const HDD_LATENCY: Duration = Duration::from_millis(8);
const HDD_BYTES_PER_SECOND: u64 = 200 * MIB;
/// Longer gaps between requests are shortened to this, which leaves moves less time than the trace does.
const GAP_MAX: Duration = Duration::from_millis(10);
/// Time for a policy to reach the chunkserver.
const POLICY_DELAY: Duration = Duration::from_millis(1_200);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Block traces to replay, such as those of `ms_dtrs` and `cloudphysics_vm`
    traces: Vec<PathBuf>,
    /// Replay 1,000 requests of each trace instead of 20,000, and measure IOPS briefly
    #[arg(long)]
    quick: bool,
    /// Requests to replay from each trace, starting at its middle read
    #[arg(long)]
    requests: Option<usize>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let requests = args.requests.unwrap_or(if args.quick { 1_000 } else { 20_000 });
    println!("{}", table::header(&RESULTS));
    for path in &args.traces {
        latency(path, requests).with_context(|| path.display().to_string())?;
    }
    iops(if args.quick { 2 } else { 10 })?;
    policy_cost();
    Ok(())
}

fn start(devices: Vec<DeviceSpec>, chunks: u64) -> anyhow::Result<(Cluster, Volume)> {
    let spec = ClusterSpec { metas: 1, chunkservers: 1, devices, ..ClusterSpec::default() };
    let cluster = Cluster::start(ClusterSpec { segment_bytes: 1 << 30, ..spec })?;
    cluster.create_volume(VOLUME, chunks * MIB, 1, rpc::Durability::Sync)?;
    let volume = cluster.block_on(cluster.control().volume(VOLUME).open(Open::exclusive()))?;
    Ok((cluster, volume))
}

fn set_tiering(cluster: &Cluster, on: bool) -> anyhow::Result<()> {
    let policy = Some(rpc::TierPolicy { off: !on, ..Default::default() });
    let request = rpc::SetTierPolicyRequest { policy, ..Default::default() };
    cluster.block_on(cluster.control().set_tier_policy(request))?;
    thread::sleep(POLICY_DELAY);
    Ok(())
}

/// Writes the chunks, and waits until they are on devices.
fn fill(cluster: &mut Cluster, volume: &Volume, chunks: &[u64]) -> anyhow::Result<()> {
    let writes =
        stream::iter(chunks).map(|chunk| volume.write_at(chunk * MIB, vec![1; MIB as usize]));
    cluster.block_on(writes.buffered(8).try_collect::<()>())?;
    cluster.await_condition("the data to be destaged", LIMIT, |cluster| {
        let status = cluster.block_on(cluster.control().get_tier_status(rpc::Empty {}));
        let volumes = status.map_err(|error| error.to_string())?.volumes;
        let stored: u64 = volumes.iter().flat_map(|v| &v.heat).flat_map(|h| &h.tier_chunks).sum();
        (stored == chunks.len() as u64).then_some(()).ok_or(format!("{stored} chunks"))
    })?;
    Ok(())
}

/// Returns `count` requests from the trace's middle read on, aligned to sectors, with the untouched chunks between
/// them cut out. Also returns the number of chunks.
fn excerpt(trace: &[Request], count: usize) -> (Vec<Request>, u64) {
    let reads: Vec<_> = (0..trace.len()).filter(|&at| trace[at].is_read).collect();
    let first =
        reads.get(reads.len() / 2).map_or(0, |&at| at.min(trace.len().saturating_sub(count)));
    let mut requests: Vec<_> = trace.iter().skip(first).take(count).copied().collect();
    let mut chunks = BTreeMap::new();
    for request in &mut requests {
        request.offset -= request.offset % 512;
        request.bytes = request.bytes.next_multiple_of(512);
        let touched =
            request.offset / MIB..(request.offset + u64::from(request.bytes)).div_ceil(MIB);
        chunks.extend(touched.map(|chunk| ((request.volume, chunk), 0)));
    }
    chunks.values_mut().zip(0..).for_each(|(position, next)| *position = next);
    for request in &mut requests {
        request.offset =
            chunks[&(request.volume, request.offset / MIB)] * MIB + request.offset % MIB;
    }
    (requests, chunks.len() as u64)
}

fn latency(path: &Path, count: usize) -> anyhow::Result<()> {
    let (requests, chunks) = excerpt(&block_trace::read(File::open(path)?)?, count);
    // A tenth of the data, and the device's reserve for new writes.
    let fast = chunks.div_ceil(10);
    let nvme_bytes = (fast + 4 + 1 + 3 * (fast / 60).max(1)) * MIB;
    let nvme = DeviceSpec { capacity_bytes: nvme_bytes, ..DeviceSpec::default() };
    let hdd = DeviceSpec {
        name: "hdd".to_owned(),
        tier: rpc::Tier::Hdd,
        capacity_bytes: (2 * chunks + 256) * MIB,
        bytes_per_second: Some(HDD_BYTES_PER_SECOND),
        added_latency: Some(HDD_LATENCY),
        ..DeviceSpec::default()
    };
    let mean_ms = |on: bool| {
        let (mut cluster, volume) = start(vec![nvme.clone(), hdd.clone()], chunks)?;
        // Both runs start with the same arbitrary chunks on the fast tier.
        let mut order: Vec<_> = (0..chunks).collect();
        order.sort_by_key(|chunk| chunk.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        fill(&mut cluster, &volume, &order)?;
        set_tiering(&cluster, on)?;
        replay(&cluster, &volume, &requests)
    };
    // The two clusters mostly wait for their throttles, so they can share the machine.
    let (off, on) = thread::scope(|scope| {
        let off = scope.spawn(|| mean_ms(false));
        let on = mean_ms(true);
        anyhow::Ok((off.join().expect("no panic")?, on?))
    })?;
    let name = path.file_name().unwrap_or_default().display();
    print_row![
        format!("mean read latency, {name}, {} requests on {chunks} MiB", requests.len()),
        format!("{on:.2} ms on, {off:.2} ms off ({:.2}x)", on / off),
        "at most 0.5x"
    ];
    Ok(())
}

/// Issues one request at a time. Returns the mean read latency in milliseconds.
fn replay(cluster: &Cluster, volume: &Volume, requests: &[Request]) -> anyhow::Result<f64> {
    let (mut spent, mut reads) = (Duration::ZERO, 0);
    for (number, request) in requests.iter().enumerate() {
        let began = Instant::now();
        if request.is_read {
            cluster.block_on(volume.read_at(request.offset, request.bytes))?;
            (spent, reads) = (spent + began.elapsed(), reads + 1);
        } else {
            cluster.block_on(volume.write_at(request.offset, vec![2; request.bytes as usize]))?;
        }
        let gap = requests.get(number + 1).map_or(0, |next| next.time_us - request.time_us);
        thread::sleep(Duration::from_micros(gap).min(GAP_MAX).saturating_sub(began.elapsed()));
    }
    Ok(spent.as_secs_f64() * 1e3 / f64::from(reads))
}

/// Compares random 4 KiB reads at queue depth 32 with tracking on and off, in alternating rounds.
fn iops(rounds: usize) -> anyhow::Result<()> {
    const CHUNKS: u64 = 256;
    let hdd = DeviceSpec { name: "hdd".to_owned(), tier: rpc::Tier::Hdd, ..Default::default() };
    let (mut cluster, volume) = start(vec![DeviceSpec::default(), hdd], CHUNKS)?;
    fill(&mut cluster, &volume, &(0..CHUNKS).collect::<Vec<_>>())?;
    let mut best = [0.0_f64; 2];
    for on in [false, true, true, false].into_iter().cycle().take(2 * rounds) {
        set_tiering(&cluster, on)?;
        let reads =
            generator::iops(&volume, Mix::blocks(32, 1.0), CHUNKS * MIB, Duration::from_secs(2));
        let rate = cluster.block_on(reads)?;
        best[usize::from(on)] = best[usize::from(on)].max(rate);
    }
    let [off, on] = best;
    let cost = 100.0 * (1.0 - on / off);
    print_row![
        format!("4 KiB read IOPS, best of {rounds}"),
        format!("{on:.0} on, {off:.0} off (cost {cost:.1} %)"),
        "at most 3 %"
    ];
    Ok(())
}

/// One TiB of full segments, a tenth of it on the fast tier.
struct Tebibyte;

impl Placement for Tebibyte {
    fn list(&self, segment: SegmentKey, into: &mut Vec<Location>) -> bool {
        let tier = if segment.1 < 102 { 0 } else { 2 };
        into.extend((0..1_024).map(|chunk| Location { chunk, tier, draining: false }));
        true
    }

    fn holds(&self, _: ChunkId) -> bool {
        true
    }

    fn tier(&self, _: ChunkId) -> Option<usize> {
        None
    }

    fn leads(&self, _: SegmentKey) -> bool {
        true
    }
}

fn policy_cost() {
    const ACCESSES: u32 = 1_000_000;
    let (mut policy, mut random) = (Policy::new(HDD_LATENCY), StdRng::seed_from_u64(1));
    let room = |capacity| Some(Room { capacity, ..Room::default() });
    policy.set_rooms([room(102 << 10), None, room(1 << 20)]);
    (0..1_024).for_each(|index| policy.add_segment((1, index)));
    while policy.surveys() == 0 {
        policy.tick(Duration::ZERO, &Tebibyte);
    }
    let began = Instant::now();
    for number in 0..ACCESSES {
        let (segment, offset) =
            ((1, random.random_range(0..102)), random.random_range(0..1 << 18) << 12);
        let access = Access { segment, offset, bytes: 4096, is_read: true };
        policy.access(Duration::from_micros(10) * number, &access, &Tebibyte);
    }
    print_row![
        "CPU per tracked fast-tier request",
        format!("{} ns", (began.elapsed() / ACCESSES).as_nanos()),
        ""
    ];
    let mib = policy.memory_bytes() as f64 / MIB as f64;
    print_row!["heat records per stored TiB", format!("{mib:.1} MiB"), "at most 16 MiB"];
}
