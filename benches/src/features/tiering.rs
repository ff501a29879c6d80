//! Measures tiering: read latency on hard disks with one arm, the speed of prefetching, and the cost of heat tracking.

use std::{
    fs::File,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::Context;
use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom as _};
use tidewater_base::block_trace::{self, Request};
use tidewater_chunkserver::tiering::{
    Access, ChunkId, Location, Placement, Room, SegmentKey, ShardTiering,
};
use tidewater_demo::slow_tier::{Excerpt, HDD_LATENCY, Rig, Tiering, mean_ms, side_by_side};
use tidewater_launcher::DeviceSpec;
use tidewater_proto::rpc;

use crate::{
    generator::{self, Mix},
    table::{self, RESULTS, print_row},
};

const MIB: u64 = 1 << 20;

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
    /// Shorten the gaps between requests to this many milliseconds, which leaves moves less time than the trace does;
    /// 0 reads as fast as possible
    #[arg(long, default_value_t = 10)]
    gap_ms: u64,
    /// Leave out the traces' writes
    #[arg(long)]
    reads_only: bool,
    /// Only replay the traces
    #[arg(long)]
    traces_only: bool,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    println!("{}", table::header(&RESULTS));
    for path in &args.traces {
        latency(path, args).with_context(|| path.display().to_string())?;
    }
    if !args.traces_only {
        first_hit()?;
        let hdd = DeviceSpec { name: "hdd".to_owned(), tier: rpc::Tier::Hdd, ..Default::default() };
        let rounds = if args.quick { 3 } else { 10 };
        iops(vec![DeviceSpec::default(), hdd], Tiering::Off, rounds)?;
        iops(vec![DeviceSpec::default()], Tiering::Reacting, rounds)?;
        policy_cost();
    }
    Ok(())
}

fn latency(path: &Path, args: &Args) -> anyhow::Result<()> {
    let mut trace = block_trace::read(File::open(path)?)?;
    trace.retain(|request| request.is_read || !args.reads_only);
    let count = args.requests.unwrap_or(if args.quick { 1_000 } else { 20_000 });
    let Excerpt { requests, chunks, .. } =
        Excerpt::new(&trace, count, usize::MAX, Duration::from_millis(args.gap_ms));
    let means = side_by_side([Tiering::Off, Tiering::Reacting, Tiering::Predicting], |tiering| {
        // With tiering off, the policy learns nothing, so that run replays only a sample and does not outlast the others.
        let sample: Vec<_> = requests[requests.len() / 2..].iter().step_by(4).copied().collect();
        let is_off = tiering == Tiering::Off;
        let found =
            Rig::tiered(chunks, tiering, None)?.play(if is_off { &sample } else { &requests })?;
        Ok(mean_ms(&found[if is_off { 0 } else { found.len() / 2 }..]))
    })?;
    let name = path.file_name().unwrap_or_default().display();
    let off = means[0];
    let reacting = means[1];
    let predicting = means[2];
    print_row![
        format!("mean read latency, {name}, second half of {} on {chunks} MiB", requests.len()),
        format!(
            "{off:.2} ms off, {reacting:.2} ms reacting, {predicting:.2} ms predicting ({:.2}x)",
            predicting / reacting
        ),
        "at most 0.8x"
    ];
    Ok(())
}

/// Measures how soon a prefetched chunk (a guess) serves a read. Chunks are read in fixed pairs, and the pairs in
/// random order, so only the first read of a pair can trigger the prefetch of the second chunk.
fn first_hit() -> anyhow::Result<()> {
    const PAIRS: u64 = 128;
    const PAIR_GAP_US: u64 = 120_000;
    const LEARNING_ROUNDS: usize = 2;
    const DELAYS_MS: [u64; 3] = [20, 40, 60];
    let rig = Rig::tiered(4 * PAIRS, Tiering::Predicting, None)?;
    let mut random = StdRng::seed_from_u64(1);
    // Even chunks only, so that no read looks sequential.
    let mut chunks: Vec<_> = (0..2 * PAIRS).map(|chunk| 2 * chunk).collect();
    chunks.shuffle(&mut random);
    let mut pairs = chunks.as_chunks::<2>().0.to_vec();
    for (round, delay_ms) in
        [DELAYS_MS[2]; LEARNING_ROUNDS].into_iter().chain(DELAYS_MS).enumerate()
    {
        pairs.shuffle(&mut random);
        let read = |time_us, chunk: u64| Request {
            time_us,
            offset: chunk * MIB,
            bytes: 32 << 10,
            volume: 0,
            is_read: true,
        };
        let both = |(number, [first, second]): (u64, &[u64; 2])| {
            let start = number * PAIR_GAP_US;
            [read(start, *first), read(start + 1_000 * delay_ms, *second)]
        };
        let found = rig.play(&(0..).zip(&pairs).flat_map(both).collect::<Vec<_>>())?;
        let missed = found.as_chunks::<2>().0.iter().filter(|[first, _]| *first >= HDD_LATENCY);
        let hits = missed.clone().filter(|[_, second]| *second < HDD_LATENCY / 2).count();
        if round >= LEARNING_ROUNDS {
            print_row![
                format!("hits {delay_ms} ms after the miss that triggers the guess"),
                format!("{hits} of {}", missed.count()),
                ""
            ];
        }
    }
    Ok(())
}

/// Compares random 4 KiB reads at queue depth 32 under the default policy and under `base`, in alternating rounds.
fn iops(devices: Vec<DeviceSpec>, base: Tiering, rounds: usize) -> anyhow::Result<()> {
    const CHUNKS: u64 = 256;
    let tiers = devices.len();
    let rig = Rig::start(devices, CHUNKS, None)?;
    let mut best = [0.0_f64; 2];
    for on in [false, true, true, false].into_iter().cycle().take(2 * rounds) {
        rig.set(if on { Tiering::Predicting } else { base })?;
        let mix = Mix::blocks(32, 1.0);
        let length = Duration::from_secs(2);
        let rate = rig.cluster.block_on(generator::iops(&rig.volume, mix, CHUNKS * MIB, length))?;
        best[usize::from(on)] = best[usize::from(on)].max(rate);
    }
    let [off, on] = best;
    let cost = 100.0 * (1.0 - on / off);
    print_row![
        format!("4 KiB read IOPS, {tiers}-tier server, best of {rounds}"),
        format!("{on:.0} by default, {off:.0} {base:?} (cost {cost:.1} %)"),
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
    let mut policy = ShardTiering::new(HDD_LATENCY);
    let mut random = StdRng::seed_from_u64(1);
    let room = |capacity| Some(Room { capacity, ..Room::default() });
    policy.set_rooms([room(102 << 10), None, room(1 << 20)]);
    (0..1_024).for_each(|index| policy.inventory.add_segment((1, index)));
    while policy.chunks.surveys() == 0 {
        policy.tick(Duration::ZERO, &Tebibyte);
    }
    let began = Instant::now();
    for number in 0..ACCESSES {
        let segment = (1, random.random_range(0..102));
        let offset = random.random_range(0..1 << 18) << 12;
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
