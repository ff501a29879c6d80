//! The predict scenario: two programs take turns on a fast server that has room for one.
//!
//! The demo drives the load and injects two faults. It never informs the planner of the schedule.

mod summary;

use tidewater_base::{
    chart,
    failure::{Code, Failure},
};
use tidewater_proto::units::{ByteSize, Span};

use super::{
    Options,
    observer::{self, Observer},
    report::Screen,
    script::{DAY_STEPS, Peaks, STEP, Script},
    trace,
};
use crate::contention::{self, FAST, OVERLOAD_RATE, Program, SLO, SLOW_IOPS, Spec, VOLUME_BYTES};

/// The leader is killed during the migration that follows this many finished moves to the fast server.
const MOVES_BEFORE_LEADER_KILL: usize = 2;
/// The same for the failure of the fast server.
const MOVES_BEFORE_ROLLBACK: usize = 4;
const PEAKS: Peaks = Peaks { rate: OVERLOAD_RATE, lead_steps: DAY_STEPS / 2 };

fn script(args: &Options, screen: &Screen) -> Result<Script, Failure> {
    if let Some(path) = &args.trace {
        return Ok(Script::recorded(trace::read(path, trace::choose_pair)?, PEAKS, screen));
    }
    screen.print_line(&format!(
        "programs   shop peaks at 06:00 and reports at 18:00; a day lasts {DAY_STEPS} s"
    ));
    let daily = |name, start| Program::daily(name, DAY_STEPS, start..start + 8);
    Ok(Script::daily(vec![daily("shop", 12), daily("reports", 36)], PEAKS))
}

pub(super) fn run(args: &Options) -> Result<(), Failure> {
    let seed = args.seed.unwrap_or_else(rand::random);
    let screen = Screen::lines();
    tidewater_launcher::stop_at_signal()?;
    screen.print_line(
        "tidewater demo: replicas move before their load arrives; every read is checked",
    );
    let script = script(args, &screen)?;
    let programs = script.programs.clone();
    let spec = Spec { metas: 3, parent: args.dir.clone(), step: STEP, programs, seed };
    let (mut cluster, mut load) = contention::start(&spec)?;
    let fast = cluster.server_run(FAST)?.server;
    screen.print_line(&format!(
        "started    3 meta nodes, 3 slow servers ({SLOW_IOPS} IOPS each), and s{fast}: fast, with room for one volume"
    ));
    let _console = super::announce(args, &cluster, &screen)?;
    let size = ByteSize(VOLUME_BYTES);
    let slo = Span(SLO);
    screen.print_line(&format!(
        "volumes    {size} each, on the slow servers; SLO p99 {slo}   seed {seed}"
    ));
    screen.print_line(&format!(
        "watch      tidewater --endpoint {} predict status",
        cluster.endpoints().join(",")
    ));
    screen.print_line(&format!(
        "learning   {} s in shadow mode, in which nothing moves",
        script.learning_steps
    ));

    let mut stage = Stage {
        observer: Observer::new(&mut cluster, &load, &screen, &script),
        faults: Faults::default(),
        reported_peaks: vec![0; script.programs.len()],
    };
    let result = stage.run();
    let moves = stage.observer.moves;
    let faults = stage.faults;
    if result.as_ref().is_err_and(|failure| failure.code == Code::Interrupted) {
        screen.print_line("stopping");
        return result;
    }
    let report = load.finish();
    let verdict = summary::print(&screen, &script, (&moves, &faults), &load, &report);
    result.and(verdict).map_err(|failure| observer::keep_logs(&mut cluster, failure))
}

/// The faults that have been injected.
#[derive(Default)]
struct Faults {
    /// The decision during whose migration the leader was killed.
    leader_killed: Option<u64>,
    /// The step in which the fast server was killed.
    destination_killed: Option<usize>,
}

struct Stage<'a> {
    observer: Observer<'a>,
    faults: Faults,
    /// For each program, the step up to which peaks have been reported.
    reported_peaks: Vec<usize>,
}

impl Stage<'_> {
    fn run(&mut self) -> Result<(), Failure> {
        let Observer { load, script, .. } = self.observer;
        while load.step() < script.learning_steps {
            self.tick()?;
        }
        self.show_forecasts()?;
        self.observer.start_planner()?;
        while load.step() < script.last_step {
            self.tick()?;
            self.observer.poll()?;
            if script.is_recorded || self.observer.has_process_down() {
                continue;
            }
            if self.faults.destination_killed.is_some() && self.observer.moves.rollbacks() > 0 {
                break;
            }
            self.inject_fault()?;
        }
        Ok(())
    }

    /// Waits briefly, and reports the peaks that have ended.
    fn tick(&mut self) -> Result<(), Failure> {
        self.observer.tick()?;
        let Observer { load, script, screen, .. } = self.observer;
        // The last requests of a peak are answered up to a step later.
        let now = load.step().saturating_sub(1);
        for (index, program) in script.programs.iter().enumerate() {
            let from = self.reported_peaks[index];
            let Some(start) = (from..now).find(|&step| program.is_peak(step)) else { continue };
            let Some(end) = (start..now).find(|&step| !program.is_peak(step)) else { continue };
            self.reported_peaks[index] = end;
            let p99 = load.with_report(|report| {
                report.p99(|timing| timing.program == index && (start..end).contains(&timing.step))
            });
            let Some(p99) = p99 else { continue };
            screen.print_line(&format!(
                "peak       day {} {:8} p99 {:4} ms   SLO {}",
                start / DAY_STEPS + 1,
                program.name,
                p99.as_millis(),
                if p99 <= SLO { "met" } else { "missed" }
            ));
        }
        Ok(())
    }

    fn show_forecasts(&self) -> Result<(), Failure> {
        let Observer { script, screen, .. } = self.observer;
        for Program { name, .. } in &script.programs {
            let (forecast, rhythm) = self.observer.forecast(name)?;
            let affinity = forecast.summary.as_ref().and_then(|summary| summary.affinity);
            screen.print_line(&format!(
                "learned    {name}: {rhythm}, affinity score {:.0}; requests per second:",
                affinity.unwrap_or_default().score
            ));
            for row in chart::draw(&forecast, 64, 4) {
                screen.print_line(&row);
            }
        }
        Ok(())
    }

    /// Injects a fault if one is due and a migration is under way.
    fn inject_fault(&mut self) -> Result<(), Failure> {
        let Observer { load, script, ref moves, .. } = self.observer;
        let Some(decision) = moves.under_way().next().cloned() else { return Ok(()) };
        let finished = moves.finished().count();
        // The rollback ends the demo, so on a slow machine it waits until a move has been in time.
        let is_rollback_due = finished >= MOVES_BEFORE_ROLLBACK && moves.early(script, load) > 0;
        if self.faults.leader_killed.is_none() {
            if finished >= MOVES_BEFORE_LEADER_KILL {
                self.observer.kill_leader(&decision)?;
                self.faults.leader_killed = Some(decision.id);
            }
        } else if is_rollback_due && self.observer.kill_destination(&decision)? {
            self.faults.destination_killed.get_or_insert(load.step());
        }
        Ok(())
    }
}
