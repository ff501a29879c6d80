//! Measures the CPU time and memory of forecasting and planning.
//!
//! `predict_bench forecast | plan | SEED TRACE...`

use std::{error::Error, fs, hint::black_box, time::Duration};

use rand::{Rng, SeedableRng, rngs::StdRng};
use rustix::time::{ClockId, clock_gettime};
use tidewater_meta::predict::{
    affinity::Affinity,
    forecast::{Config, Engine, Quantiles},
    planner::{self, Cluster, Demand, Policy, Server, Share, Volume},
    replay,
};

const STEP: Duration = Duration::from_mins(5);
const HORIZON: usize = 48;

fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// 1,000 volumes with full histories, over one complete retraining cycle. Each has reads, writes,
/// two segments, and the CPU, memory and network use of a program of its own.
fn forecast() -> std::io::Result<()> {
    const SERIES: u64 = 7;
    const CYCLE: u64 = 72;
    let mut engine = Engine::new(Config::new(STEP));
    for key in 0..1000 * SERIES {
        let resource = |offset| (key % SERIES < 4).then_some(key / SERIES * SERIES + offset);
        assert!(engine.track(key, [4, 5, 6].map(resource)));
    }
    let sample = |step: u64, key: u64| {
        let noise = xxhash_rust::xxh3::xxh3_64_with_seed(&step.to_le_bytes(), key) % 50;
        Some((noise + if (step + key) % 288 < 40 { 500 } else { 50 }) as f32)
    };
    let history = engine.config().history as u64;
    for step in 0..history {
        engine.observe(&|key| sample(step, key));
    }
    let start = cpu_seconds();
    for step in history..history + CYCLE {
        engine.observe(&|key| sample(step, key));
        engine.train(&mut || true);
        engine.forecast();
        for key in (0..1000 * SERIES).filter(|key| key % SERIES < 2) {
            black_box(engine.view(key).map(|view| Demand::of(&view, HORIZON, 3)));
        }
    }
    let seconds = (cpu_seconds() - start) / CYCLE as f64;
    let percent = 100.0 * seconds / STEP.as_secs_f64();
    println!("{seconds:.3} CPU-s per step, {percent:.2} % of a core; {:?}", engine.counts());
    let status = fs::read_to_string("/proc/self/status")?;
    println!("{}", status.lines().find(|line| line.starts_with("VmHWM")).unwrap_or_default());
    Ok(())
}

/// 100,000 volumes on 1,000 servers. One volume in 500 is about to overload a slow server.
fn plan() {
    let mut random = StdRng::seed_from_u64(1);
    let volume = |index: usize| {
        let peak = if index.is_multiple_of(500) { 9000.0 } else { random.random_range(5.0..30.0) };
        let load = |step| if (3..12).contains(&step) { peak } else { 5.0 };
        let band = |p50| Quantiles { p20: 0.8 * p50, p50, p90: 1.3 * p50 };
        let first = random.random_range(0..1000);
        Volume {
            bytes: 1 << 30,
            replicas: 3,
            shares: Share::whole(&[0, 330, 660].map(|offset| (first + offset) % 1000)),
            demand: Demand {
                latest: 5.0,
                sustained: 5.0,
                forecast: (0..HORIZON).map(load).map(band).collect(),
            },
            write_fraction: 0.5,
            affinity: Affinity { heat: peak / 9000.0, fit: 1.0, ..Affinity::default() },
            ..Volume::default()
        }
    };
    let mut cluster = Cluster { servers: Vec::new(), volumes: (0..100_000).map(volume).collect() };
    let policy = Policy {
        step_seconds: STEP.as_secs_f64(),
        horizon: HORIZON,
        payback_steps: 6,
        margin_steps: 2,
        bytes_per_second: 1e8,
        probation_seconds: 600.0,
        cooldown_seconds: 7200,
        budget_bytes: u64::MAX,
        moves: 64,
        react_only: false,
    };
    for (name, capacity, free_bytes) in
        [("spare capacity", 1e4, 1 << 40), ("full and overloaded", 2e3, 0)]
    {
        let server = |host: u32| Server {
            host,
            domains: [0, host % 4, host / 20],
            capacity: if host.is_multiple_of(10) { 10.0 * capacity } else { capacity },
            free_bytes,
            accepting: true,
            ..Server::default()
        };
        cluster.servers = (0..1000).map(server).collect();
        let start = cpu_seconds();
        let plan = planner::plan(&cluster, &policy);
        let (seconds, moves, held) = (cpu_seconds() - start, plan.proposals.len(), plan.held.len());
        println!("{name}: {seconds:.3} CPU-s, {moves} moves, {held} volumes held");
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    match arguments.next().ok_or("usage: predict_bench forecast | plan | SEED TRACE...")?.as_str() {
        "forecast" => forecast()?,
        "plan" => plan(),
        seed => {
            for path in arguments {
                let start = cpu_seconds();
                let trace = replay::read(&mut fs::File::open(&path)?)?;
                let report = replay::replay(&trace, seed.parse()?, &mut |_| ());
                eprintln!("{path}: {:.1} CPU-s", cpu_seconds() - start);
                println!("{}", serde_json::to_string(&report)?);
            }
        }
    }
    Ok(())
}
