//! Measures the planner: moves that finish before the peak, SLO violations against reacting, moves under steady
//! load, and the CPU time and memory of forecasting at scale.

use std::{hint::black_box, thread, time::Duration};

use anyhow::Context;
use tidewater_demo::contention::{self, Program, SLO, SLOW_IOPS, Spec};
use tidewater_meta::predict::{
    forecast::{Config, Engine},
    planner::Demand,
};
use tidewater_proto::rpc;

use crate::{
    machine,
    table::{self, RESULTS, print_row},
};

const DAY_STEPS: usize = 48;
const LEARNING_DAYS: usize = 3;
/// The planner's default interval and its horizon.
const INTERVAL: Duration = Duration::from_mins(5);
const HORIZON: usize = 48;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Use days of 24 s instead of 48 s, and fewer of them; takes about four minutes
    #[arg(long)]
    quick: bool,
    /// Measure only CPU time and memory, without clusters
    #[arg(long)]
    cost_only: bool,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    println!("{}", table::header(&RESULTS));
    // This comes first, so that the peak memory is its own.
    forecasting(args.quick)?;
    if args.cost_only { Ok(()) } else { clusters(args.quick) }
}

/// What happened after the days of learning.
struct Run {
    /// All migrations that the planner started.
    migrations: usize,
    /// Those made for the volume's own load.
    moves: usize,
    early: usize,
    violation: Duration,
}

fn observe(programs: &[Program], react_only: bool, quick: bool) -> anyhow::Result<Run> {
    let (step, days) =
        if quick { (Duration::from_millis(500), 4) } else { (Duration::from_secs(1), 8) };
    let steps = LEARNING_DAYS * DAY_STEPS..(LEARNING_DAYS + days) * DAY_STEPS;
    let spec = Spec { metas: 1, parent: None, step, programs: programs.into(), seed: 1 };
    let (cluster, mut load) = contention::start(&spec)?;
    let wait_for = |end| thread::sleep(step * usize::saturating_sub(end, load.step()) as u32);
    wait_for(steps.start);
    contention::set_mode(&cluster, "auto", react_only)?;
    wait_for(steps.end);
    let mut decisions =
        cluster.block_on(cluster.control().list_decisions(rpc::Empty {}))?.decisions;
    let report = load.finish();
    anyhow::ensure!(report.wrong.is_none(), "the data check failed: {:?}", report.wrong);

    decisions.retain(|decision| decision.migration.is_some());
    let migrations = decisions.len();
    decisions.retain(|decision| decision.reason != "make-room");
    let is_early = |decision: &rpc::Decision| {
        let program = programs.iter().find(|program| program.name == decision.volume)?;
        let decided = load.step_at(decision.created_ms) as usize;
        let peak = (decided..decided + DAY_STEPS / 2).find(|&step| program.is_peak(step))?;
        let ended = load.step_at(decision.migration_ended_ms?);
        Some(decision.migration_state == "done" && ended <= peak as f64)
    };
    let violated = |program| {
        let p99 = |step| report.p99(|timing| (timing.program, timing.step) == (program, step));
        steps.clone().filter(|&step| p99(step) > Some(SLO)).count() as u32
    };
    Ok(Run {
        migrations,
        moves: decisions.len(),
        early: decisions.iter().filter(|decision| is_early(decision) == Some(true)).count(),
        violation: step * (0..programs.len()).map(violated).sum(),
    })
}

/// Runs three clusters side by side. They mostly wait.
fn clusters(quick: bool) -> anyhow::Result<()> {
    let daily = |name, start| Program::daily(name, DAY_STEPS, start..start + 8);
    let periodic = [daily("shop", 12), daily("reports", 36)];
    let steady = [Program { name: "steady".to_owned(), rates: vec![0.7 * f64::from(SLOW_IOPS)] }];
    let [predicting, reacting, idle] = thread::scope(|scope| {
        [(&periodic[..], false), (&periodic, true), (&steady, false)]
            .map(|(programs, react_only)| scope.spawn(move || observe(programs, react_only, quick)))
            .map(|thread| thread.join().ok().context("a run panicked")?)
    });
    let predicting = predicting?;
    let reacting = reacting?;
    let idle = idle?;
    let Run { early, moves, violation, .. } = predicting;
    let percent = 100 * early / moves.max(1);
    print_row![
        "moves finished before the peak",
        format!("{percent} % ({early} of {moves})"),
        ">= 80 %"
    ];
    let ours = violation.as_secs_f64();
    let theirs = reacting.violation.as_secs_f64();
    let ratio = format!("{:.2} ({ours:.1} s against {theirs:.1} s)", ours / theirs);
    print_row!["time in SLO violation, relative to reacting", ratio, "<= 0.5"];
    print_row!["moves under a steady load", idle.migrations, "0"];
    Ok(())
}

/// 1,000 volumes with full histories. Each has reads, writes, two segments, and the CPU, memory and network use of a
/// program of its own. Every series is fitted once, which is one retraining cycle of 72 steps; `quick` charges that
/// to 12 steps, and so overstates the cost.
fn forecasting(quick: bool) -> anyhow::Result<()> {
    const SERIES: u64 = 7;
    let steps = if quick { 12 } else { 72 };
    let mut engine = Engine::new(Config::new(INTERVAL));
    for key in 0..1000 * SERIES {
        let resource = |offset| (key % SERIES < 4).then_some(key / SERIES * SERIES + offset);
        anyhow::ensure!(engine.track(key, [4, 5, 6].map(resource)), "over the memory limit");
    }
    let sample = |step: u64, key: u64| {
        let noise = (step << 32 | key).wrapping_mul(0x9e37_79b9_7f4a_7c15).swap_bytes() % 50;
        Some((noise + if (step + key) % 288 < 40 { 500 } else { 50 }) as f32)
    };
    let history = engine.config().history as u64;
    for step in 0..history {
        engine.observe(&|key| sample(step, key));
    }
    let start = machine::own_cpu_seconds();
    for step in history..history + steps {
        engine.observe(&|key| sample(step, key));
        engine.train(&mut || true);
        engine.forecast();
        for key in (0..1000 * SERIES).filter(|key| key % SERIES < 2) {
            black_box(engine.view(key).map(|view| Demand::of(&view, HORIZON, 3)));
        }
    }
    let percent =
        100.0 * (machine::own_cpu_seconds() - start) / steps as f64 / INTERVAL.as_secs_f64();
    print_row![
        "forecasting and training for 1,000 volumes",
        format!("{percent:.2} % of a core"),
        "<= 10 %",
    ];
    let mib = machine::own_peak_mib()?;
    print_row!["peak memory of the models for 1,000 volumes", format!("{mib} MiB"), "<= 256 MiB"];
    Ok(())
}
