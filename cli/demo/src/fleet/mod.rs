//! The fleet scenario: ten striped volumes whose peaks collide on equal servers.
//!
//! The planner learns while it is off, and is then switched on. The demo kills the destination of its first copy and
//! the meta leader during the next one. Once the cluster has recovered, it measures one more day.

mod summary;

use std::{collections::BTreeSet, ops::Range};

use tidewater_base::{
    chart,
    failure::{Code, Failure},
};
use tidewater_launcher::Cluster;
use tidewater_proto::{
    rpc,
    units::{ByteSize, Span},
};

use super::{
    Options,
    observer::{self, Observer, retry},
    report::Screen,
    script::{DAY_STEPS, Peaks, STEP, Script},
    trace,
};
use crate::contention::{
    Program, Spec, VOLUME_BYTES,
    fleet::{self, IOPS, PEAK_RATE, PROGRAMS_MAX, SEGMENTS, SERVERS, SLO},
};
use summary::Outcome;

/// A day of the synthetic load, a multiple of four. The scenario takes four days plus the time for the faults.
const SHORT_DAY_STEPS: usize = 28;
/// Each program, with the step in which its peak starts. The order is that of the collisions in `contention::fleet`.
///
/// The planner starts at midnight and copies only in a trough, so three steps on each side of midnight are quiet. The
/// group of four needs the copy, and peaks last because both faults and the copy take about 13 steps.
const PROGRAMS: [(&str, usize); PROGRAMS_MAX] = [
    ("backup", 3),
    ("index", 3),
    ("mail", 8),
    ("wiki", 8),
    ("build", 13),
    ("reports", 13),
    ("shop", 20),
    ("search", 20),
    ("video", 20),
    ("chat", 20),
];
/// A collision takes three steps to build a queue that exceeds the SLO.
const PEAK_STEPS: usize = 5;
const PEAKS: Peaks = Peaks { rate: 0.75 * PEAK_RATE, lead_steps: DAY_STEPS };
/// An overloaded server answers a request up to this many steps after it was issued.
const REPLY_STEPS: usize = 2;

fn script(args: &Options, screen: &Screen) -> Result<Script, Failure> {
    if let Some(path) = &args.trace {
        return Ok(Script::recorded(trace::read(path, trace::choose_fleet)?, PEAKS, screen));
    }
    screen.print_line(&format!(
        "programs   three pairs and a group of four peak together, each once a day; a day lasts {SHORT_DAY_STEPS} s"
    ));
    let daily = |(name, start): (&str, usize)| {
        fleet::daily(name, SHORT_DAY_STEPS, start..start + PEAK_STEPS)
    };
    Ok(Script::daily(PROGRAMS.map(daily).into(), PEAKS))
}

pub(super) fn run(args: &Options, screen: &Screen) -> Result<(), Failure> {
    let seed = args.seed.unwrap_or_else(rand::random);
    tidewater_launcher::stop_at_signal()?;
    screen.print_line(
        "tidewater demo: segments move before their load arrives; every read is checked",
    );
    let script = script(args, screen)?;
    let programs = script.programs.clone();
    let spec = Spec { metas: 3, parent: args.dir.clone(), step: STEP, programs, seed };
    // The days of a trace differ, so only a second cluster can show the same load without the planner.
    let control = script.is_recorded.then(|| fleet::prepare(&Spec { metas: 1, ..spec.clone() }));
    let mut control = control.transpose()?;
    let (mut cluster, mut load) = fleet::prepare(&spec)?;
    fleet::begin(&cluster, &mut load, STEP)?;
    if let Some((cluster, load)) = &mut control {
        fleet::begin(cluster, load, STEP)?;
        screen.print_line(
            "control    a second cluster gets the same load, and its planner stays off",
        );
    }
    screen.print_line(&format!(
        "started    3 meta nodes, {SERVERS} equal servers of {IOPS} IOPS each"
    ));
    let _console = super::announce(args, &cluster, screen)?;
    let count = spec.programs.len();
    let size = ByteSize(VOLUME_BYTES);
    let slo = Span(SLO);
    screen.print_line(&format!(
        "volumes    {count} of {size}, each in {SEGMENTS} segments of which one is hot; SLO p99 {slo}   seed {seed}"
    ));
    screen.print_line(&format!(
        "watch      tidewater --endpoint {} predict status",
        cluster.endpoints().join(",")
    ));
    screen.print_line(&format!("learning   {} s with the planner off", script.learning_steps));

    let observer = Observer::new(&mut cluster, &load, screen, &script);
    let mut stage = Stage { observer, seen: Seen::default(), reported: 0 };
    let result = stage.run();
    let moves = stage.observer.moves;
    let seen = stage.seen;
    if result.as_ref().is_err_and(|failure| failure.code == Code::Interrupted) {
        screen.print_line("stopping");
        return result;
    }
    let report = load.finish();
    let control = control.as_mut().map(|(_, load)| load.finish());
    let reports = (&report, control.as_ref());
    let verdict = summary::print(screen, &script, (&moves, &seen), &load, reports);
    result.and(verdict).map_err(|failure| observer::keep_logs(&mut cluster, failure))
}

/// What has happened so far.
#[derive(Default)]
struct Seen {
    /// The decision whose destination was killed.
    destination_killed: Option<u64>,
    /// The decision during whose migration the leader was killed.
    leader_killed: Option<u64>,
    /// The steps that show the result with the planner, once they are over.
    measured: Option<Range<usize>>,
    /// The fewest servers that any volume spans at the end.
    narrowest: Option<usize>,
}

struct Stage<'a> {
    observer: Observer<'a>,
    seen: Seen,
    /// The step up to which the load has been reported.
    reported: usize,
}

impl Stage<'_> {
    fn run(&mut self) -> Result<(), Failure> {
        let Observer { load, script, screen, .. } = self.observer;
        while load.step() < script.learning_steps {
            self.tick()?;
        }
        self.show_rhythms()?;
        self.observer.start_planner()?;
        let steps = if script.is_recorded {
            script.learning_steps..script.last_step
        } else {
            self.inject_faults()?;
            screen.print_line(&format!("measuring  {} s without faults", script.day_steps));
            let start = load.step() + 1;
            start..start + script.day_steps
        };
        while load.step() < steps.end {
            self.tick()?;
            self.observer.poll()?;
        }
        self.seen.measured = Some(steps);
        let volumes = retry(|| self.segments())?;
        let width = |segments: &Vec<rpc::Segment>| {
            let members = segments.iter().flat_map(|segment| &segment.members);
            members.map(|member| member.server).collect::<BTreeSet<_>>().len()
        };
        self.seen.narrowest = volumes.iter().map(width).min();
        Ok(())
    }

    /// Waits briefly, and reports each quarter of a day that has ended.
    fn tick(&mut self) -> Result<(), Failure> {
        self.observer.tick()?;
        let Observer { load, script, screen, .. } = self.observer;
        let steps = self.reported..self.reported + script.day_steps / 4;
        if load.step() < steps.end + REPLY_STEPS {
            return Ok(());
        }
        self.reported = steps.end;
        let is_busy = |program: &&Program| steps.clone().any(|s| program.rate(s) >= PEAKS.rate);
        let busy: Vec<_> = script.programs.iter().filter(is_busy).map(|p| &*p.name).collect();
        let when = if script.is_recorded {
            format!("steps {:3}-{:3}", steps.start, steps.end - 1)
        } else {
            let day = steps.start / script.day_steps + 1;
            let step = steps.start % script.day_steps;
            format!("day {day} {:02}:00", 24 * step / script.day_steps)
        };
        let outcome = load.with_report(|report| Outcome::of(report, &steps));
        screen.print_line(format!("load       {when}  {outcome}   {}", busy.join(" ")).trim_end());
        Ok(())
    }

    fn show_rhythms(&self) -> Result<(), Failure> {
        let Observer { script, screen, .. } = self.observer;
        screen.print_line(&format!("learned    the forecast for the next {} s:", script.day_steps));
        for Program { name, .. } in &script.programs {
            let (forecast, rhythm) = self.observer.forecast(name)?;
            let medians = forecast.forecast.iter().take(script.day_steps).map(|point| point.p50);
            let bars = chart::sparkline(medians, PEAK_RATE as f32);
            screen.print_line(&format!("  {name:8} {bars}  {rhythm}"));
        }
        Ok(())
    }

    /// Injects both faults and waits until the cluster has recovered, or until the script ends.
    fn inject_faults(&mut self) -> Result<(), Failure> {
        let Observer { load, script, .. } = self.observer;
        while load.step() < script.last_step && !self.has_recovered() {
            self.tick()?;
            self.observer.poll()?;
            let is_intact = |d: &&rpc::Decision| Some(d.id) != self.seen.destination_killed;
            let Some(decision) = self.observer.moves.under_way().find(is_intact).cloned() else {
                continue;
            };
            if self.seen.destination_killed.is_none() {
                let is_killed = self.observer.kill_destination(&decision)?;
                self.seen.destination_killed = is_killed.then_some(decision.id);
            } else if self.needs_leader_kill() {
                self.observer.kill_leader(&decision)?;
                self.seen.leader_killed = Some(decision.id);
            }
        }
        Ok(())
    }

    fn leader_kill_state(&self) -> Option<&str> {
        Some(&self.observer.moves.get(self.seen.leader_killed?)?.migration_state)
    }

    /// A migration can be rolled back for another cause, such as a stalled machine. The next one then takes its place.
    fn needs_leader_kill(&self) -> bool {
        self.leader_kill_state().is_none_or(|state| state == "rolled-back")
            && self.observer.cluster.daemons().all(|daemon| {
                !matches!(daemon, tidewater_launcher::Daemon::Meta(_))
                    || self.observer.cluster.is_running(daemon)
            })
    }

    fn has_recovered(&self) -> bool {
        let is_healthy =
            |segment: &rpc::Segment| segment.members.len() >= segment.replicas as usize;
        self.leader_kill_state() == Some("done")
            && !self.observer.has_process_down()
            && self.segments().is_ok_and(|volumes| volumes.iter().flatten().all(is_healthy))
    }

    /// The segments of each volume.
    fn segments(&self) -> Result<Vec<Vec<rpc::Segment>>, tidewater_client::MetaError> {
        let cluster: &Cluster = self.observer.cluster;
        let request = rpc::ListVolumesRequest::default();
        let volumes = cluster.block_on(cluster.control().list_volumes(request))?.volumes;
        volumes.iter().map(|volume| cluster.segments(volume.id)).collect()
    }
}
