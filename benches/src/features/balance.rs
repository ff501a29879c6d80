//! Measures the segment planner: one round on a large cluster, the time to relieve a saturated server, the client
//! pause of a handover, and moves under a steady load.

use std::{thread, time::Duration};

use anyhow::{Context, ensure};
use clap::ValueEnum;
use rand::{Rng, SeedableRng, rngs::StdRng, seq::index};
use tidewater_demo::contention::{self, Program, Spec, fleet};
use tidewater_launcher::{Cluster, ClusterSpec};
use tidewater_predict::{
    affinity::Affinity,
    balancer::{self, Cost, HORIZON, RoundLimits, Segment, Server, Timeline, Volume, defaults},
    forecast::Quantiles,
    planner::Demand,
};
use tidewater_proto::rpc;

use crate::{
    gaps::{self, Spread},
    load::Load,
    machine,
    table::{self, RESULTS, print_row},
};

const SERVERS: usize = 1_000;
const SEGMENTS: usize = 1_000_000;
/// The planner's default interval, and the steps of a day at that interval.
const INTERVAL_SECONDS: f64 = 300.0;
const DAY_STEPS: usize = 288;
/// The requests per second that saturate a server of the large cluster.
const CAPACITY: f32 = 20_000.0;
const WRITE_SHARE: f32 = 0.25;
const STEP: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    Round,
    Relief,
    Pause,
    Steady,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Measure only these parts
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Part>,
    /// Volumes that share the 1,000,000 segments of the planning round
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    volumes: u32,
    /// Mean server load in the planning round if all volumes peaked at once, in percent
    #[arg(long, default_value_t = 110, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    load: u16,
    /// Handovers over which the client pause is measured
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    handovers: u32,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let parts = if args.only.is_empty() { Part::value_variants() } else { &args.only };
    println!("{}", table::header(&RESULTS[..2]));
    // The planning round runs first, so that the other parts do not inflate its peak memory.
    for part in Part::value_variants().iter().filter(|part| parts.contains(part)) {
        match part {
            Part::Round => round(args.volumes as usize, f32::from(args.load) / 100.0)?,
            Part::Relief => relief()?,
            Part::Pause => pause(args.handovers)?,
            Part::Steady => steady()?,
        }
    }
    Ok(())
}

/// Draws from a Pareto distribution with a minimum of 1, cut off at `max`.
fn pareto(random: &mut StdRng, shape: f32, max: f32) -> f32 {
    (1.0 - random.random::<f32>()).powf(-1.0 / shape).min(max)
}

/// A daily rhythm that reaches `peak` requests per second. Three in four volumes peak during office hours.
fn daily_load(random: &mut StdRng, timeline: &Timeline, peak: f32) -> balancer::Load {
    let centres = if random.random_bool(0.75) { 108..204 } else { 0..DAY_STEPS };
    let centre = random.random_range(centres);
    let width = random.random_range(6.0..48.0_f32);
    let rate = |step: usize| {
        let distance = (step % DAY_STEPS).abs_diff(centre);
        let distance = distance.min(DAY_STEPS - distance) as f32;
        peak * (0.15 + 0.85 * (-(distance / width).powi(2)).exp())
    };
    let noisy = |slot| rate(timeline.step_of(slot)) * random.random_range(0.9..1.1);
    let rates: Vec<_> = (0..timeline.slots()).map(noisy).collect();
    let band = |p50| Quantiles { p20: 0.9 * p50, p50, p90: 1.2 * p50 };
    let forecast = rates[1..=HORIZON].iter().copied().map(band).collect();
    let part = |share: f32| rates.iter().map(|rate| share * rate).collect();
    balancer::Load {
        reads: part(1.0 - WRITE_SHARE),
        writes: part(WRITE_SHARE),
        demand: Demand { latest: rates[0], sustained: rates[0], forecast },
    }
}

/// Segments on random servers, whose shares of the volume's load follow Zipf's law.
fn segments(random: &mut StdRng, count: usize) -> Vec<Segment> {
    let sum: f32 = (1..=count).map(|rank| 1.0 / rank as f32).sum();
    let segment = |position: usize| {
        let share = 1.0 / (position + 1) as f32 / sum;
        let members = index::sample(random, SERVERS, 3).into_iter().map(|server| server as u32);
        Segment {
            index: position as u32,
            members: members.collect(),
            bytes: 1 << 30,
            reads: share,
            writes: share,
            fixed: false,
        }
    };
    (0..count).map(segment).collect()
}

/// Equal servers, and volumes whose sizes and peaks have heavy tails.
fn large_cluster(volumes: usize, load: f32, timeline: &Timeline) -> balancer::Cluster {
    let mut random = StdRng::seed_from_u64(1);
    let server = |host: u32| Server {
        name: format!("s{host}"),
        host,
        domains: [0, 0, host / 20],
        cost: Cost { read: 1.0 / CAPACITY, write: 1.0 / CAPACITY, byte: 0.0 },
        latency: 0.000_3,
        free_bytes: 1 << 40,
        accepting: true,
        ..Server::default()
    };
    let mut draw = |shape, max| (0..volumes).map(|_| pareto(&mut random, shape, max)).collect();
    let sizes: Vec<_> = draw(1.5, 500.0);
    let peaks: Vec<_> = draw(1.2, 200.0);
    let per_size = (SEGMENTS - volumes) as f32 / sizes.iter().sum::<f32>();
    let mut counts: Vec<_> = sizes.iter().map(|size| 1 + (size * per_size) as usize).collect();
    let left_over = SEGMENTS.saturating_sub(counts.iter().sum());
    counts.iter_mut().take(left_over).for_each(|count| *count += 1);
    // A write loads three servers.
    let requests = load * CAPACITY * SERVERS as f32 / (1.0 + 2.0 * WRITE_SHARE);
    let per_peak = requests / peaks.iter().sum::<f32>();
    let volume = |(number, (count, peak)): (usize, (usize, f32))| Volume {
        name: format!("v{number}"),
        load: daily_load(&mut random, timeline, peak * per_peak),
        read_bytes: 4096.0,
        write_bytes: 4096.0,
        segments: segments(&mut random, count),
        affinity: Affinity { heat: peak.ln() / 200_f32.ln(), fit: 1.0, ..Affinity::default() },
        ..Volume::default()
    };
    balancer::Cluster {
        servers: (0..SERVERS as u32).map(server).collect(),
        volumes: counts.into_iter().zip(peaks).enumerate().map(volume).collect(),
    }
}

/// Measures several planning rounds, each on the result of the previous one, and reports the slowest. One round is not
/// enough, because the first can reach its handover limit and then plans no copies.
fn round(volumes: usize, load: f32) -> anyhow::Result<()> {
    const ROUNDS: usize = 8;
    let timeline = Timeline::predictive(INTERVAL_SECONDS, Some(DAY_STEPS), []);
    let mut cluster = large_cluster(volumes, load, &timeline);
    let policy = RoundLimits {
        bytes_per_second: defaults::COPY_BYTES_PER_SECOND,
        probation_seconds: defaults::PROBATION_STEPS as f64 * INTERVAL_SECONDS,
        budget_bytes: defaults::BUDGET_BYTES,
        migrations: defaults::MIGRATIONS,
        handovers: defaults::HANDOVERS,
    };
    let mut seconds = Vec::new();
    let mut overloaded = Vec::new();
    let mut moves = [0, 0];
    for _ in 0..ROUNDS {
        let began = machine::own_cpu_seconds();
        let plan = balancer::plan(&cluster, &timeline, &policy);
        seconds.push(machine::own_cpu_seconds() - began);
        overloaded.push(plan.servers.iter().filter(|server| server.peak > server.limit).count());
        for proposal in plan.proposals {
            moves[usize::from(proposal.bytes > 0)] += proposal.moves.len();
            for moved in proposal.moves {
                cluster.volumes[proposal.volume].segments[moved.segment].members = moved.target;
            }
        }
    }
    let segments: usize = cluster.volumes.iter().map(|volume| volume.segments.len()).sum();
    let slowest = seconds.iter().copied().fold(0.0, f64::max);
    print_row![
        format!(
            "CPU time of a planning round for {segments} segments of {volumes} volumes on {SERVERS} servers"
        ),
        format!("{:.2} s for the first, {slowest:.2} s for the slowest of {ROUNDS}", seconds[0]),
    ];
    print_row!["peak memory, including the input", format!("{} MiB", machine::own_peak_mib()?)];
    print_row![
        "servers with a forecast overload before each round",
        format!("{overloaded:?}; {} handovers and {} copied segments in all", moves[0], moves[1]),
    ];
    Ok(())
}

fn spec(programs: Vec<Program>) -> Spec {
    Spec { metas: 1, parent: None, step: STEP, programs, seed: 1 }
}

fn decisions(cluster: &Cluster) -> anyhow::Result<Vec<rpc::Decision>> {
    Ok(cluster.block_on(cluster.control().list_decisions(rpc::Empty {}))?.decisions)
}

fn finish(load: &mut contention::Load) -> anyhow::Result<contention::Report> {
    let report = load.finish();
    ensure!(report.wrong.is_none(), "the data check failed: {:?}", report.wrong);
    Ok(report)
}

/// Overloads a server that is the primary of two volumes, in a new cluster. Measures the time until neither volume
/// misses its SLO again.
fn relief() -> anyhow::Result<()> {
    const ONSET: usize = 15;
    const END: usize = ONSET + 90;
    /// Without this many good steps at the end, the overload may only have paused.
    const CALM_STEPS: usize = 10;
    let programs = ["shop", "search"].map(|name| fleet::daily(name, 2 * END, ONSET..2 * END));
    let (cluster, mut load) = fleet::prepare(&spec(programs.into()))?;
    contention::set_mode(&cluster, "auto", false)?;
    load.begin();
    thread::sleep(STEP * END as u32);
    let first = decisions(&cluster)?.first().map(|decision| load.step_at(decision.created_ms));
    let misses = finish(&mut load)?.misses(fleet::SLO);
    let &(last, _) = misses.last().context("the load did not saturate its server")?;
    let result = match first {
        Some(first) if last + CALM_STEPS < END => {
            format!(
                "{} s (first decision after {:.1} s)",
                last + 1 - ONSET.min(last),
                first - ONSET as f64
            )
        }
        _ => format!("not within {} s", END - CALM_STEPS - ONSET),
    };
    print_row!["time to relieve a saturated server, with default settings", result];
    Ok(())
}

/// Measures the client pause of a handover, as the latency of the slowest request that overlaps it. One reader and one
/// writer each send a request every 10 ms. Equally long windows without a handover give the baseline.
fn pause(handovers: u32) -> anyhow::Result<()> {
    const BYTES: u64 = 4 << 20;
    const GAP: Duration = Duration::from_millis(100);
    let cluster = Cluster::start(ClusterSpec { chunkservers: 3, ..ClusterSpec::default() })?;
    contention::set_mode(&cluster, "off", false)?;
    let volume = cluster.create_volume("small", BYTES, 3, rpc::Durability::Sync)?.id;
    let load = Load::start(cluster.endpoints(), "small", 1, BYTES)?;
    let mut moving = Vec::new();
    let mut idle = Vec::new();
    for _ in 0..handovers {
        let segment = cluster.segments(volume)?.pop().context("the segment is not placed")?;
        let members = segment.members.iter().cycle().take(2 * segment.members.len());
        let next = members.skip_while(|member| member.replica != segment.primary).nth(1);
        let to_server = next.context("the segment has no primary")?.server;
        let request = rpc::MovePrimaryRequest { volume, index: 0, to_server, ..Default::default() };
        let from_us = load.now_us();
        cluster.block_on(cluster.control().move_primary(request))?;
        // The client may learn of the new primary after the call has returned.
        thread::sleep(GAP);
        let to_us = load.now_us();
        thread::sleep(GAP / 2 + Duration::from_micros(to_us - from_us));
        moving.push((from_us, to_us));
        idle.push((load.now_us() - (to_us - from_us), load.now_us()));
        thread::sleep(GAP / 2);
    }
    thread::sleep(Duration::from_secs(1));
    let requests = load.take()?;
    let describe = |windows: &[(u64, u64)]| {
        let slowest = windows.iter().filter_map(|&(from, to)| gaps::slowest(&requests, from, to));
        let spread = Spread::of(slowest.map(|request| request.took_us()));
        let [median, p99] = [0.5, 0.99].map(|share| spread.at(share) as f64 / 1e3);
        format!("median {median:.0} ms, p99 {p99:.0} ms")
    };
    print_row![format!("client pause, {handovers} handovers"), describe(&moving)];
    print_row!["slowest request in equal windows without a handover", describe(&idle)];
    load.finish()
}

/// Ten volumes keep five servers about two thirds busy and leave the sixth almost idle.
fn steady() -> anyhow::Result<()> {
    const STEPS: u32 = 180;
    let program =
        |number| Program { name: format!("v{number}"), rates: vec![0.33 * f64::from(fleet::IOPS)] };
    let (cluster, mut load) = fleet::start(&spec((0..fleet::PROGRAMS_MAX).map(program).collect()))?;
    contention::set_mode(&cluster, "auto", false)?;
    thread::sleep(STEP * STEPS);
    let moves: u32 = decisions(&cluster)?.iter().map(|decision| decision.segments).sum();
    let misses = finish(&mut load)?.misses(fleet::SLO).len();
    print_row![
        format!("segments moved under a steady load, in {STEPS} intervals"),
        format!("{moves} ({misses} volume-seconds over the SLO)"),
    ];
    Ok(())
}
