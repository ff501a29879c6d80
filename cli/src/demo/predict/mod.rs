//! The predict scenario: two programs take turns on a fast server that has room for one.
//!
//! The demo drives the load and injects two faults. It never tells the planner about the schedule.

mod summary;

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, Instant},
};

use tidewater_proto::rpc;

use super::{DemoArgs, report::Screen, trace};
use crate::{
    chart,
    failure::{Code, Failure},
    harness::{
        self, Cluster, ClusterError, Seat,
        contention::{self, FAST, Load, Program, SLO, SLOW_IOPS, Spec, VOLUME_BYTES},
    },
    units::{ByteSize, Span},
};

const STEP: Duration = Duration::from_secs(1);
const DAY_STEPS: usize = 48;
const LEARNING_DAYS: usize = 3;
/// The demo ends after this many days even if it has not shown everything.
const DAYS_MAX: usize = 9;
/// The leader is killed during the migration that follows this many finished moves to the fast server.
const MOVES_BEFORE_LEADER_KILL: usize = 2;
/// The same for the failure of the fast server.
const MOVES_BEFORE_ROLLBACK: usize = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the metadata cluster may fail to answer.
const OUTAGE_LIMIT: Duration = Duration::from_mins(1);

/// The load, and when the planner starts to act.
struct Script {
    programs: Vec<Program>,
    learning_steps: usize,
    last_step: usize,
    /// Whether the load is a recorded trace, which runs to its end and has no faults.
    is_recorded: bool,
}

impl Script {
    fn of(args: &DemoArgs, screen: &Screen) -> Result<Self, Failure> {
        let Some(path) = &args.trace else {
            screen.say(&format!(
                "programs   shop peaks at 06:00 and reports at 18:00; a day lasts {DAY_STEPS} s"
            ));
            let daily = |name, start| Program::daily(name, DAY_STEPS, start..start + 8);
            return Ok(Self {
                programs: vec![daily("shop", 12), daily("reports", 36)],
                learning_steps: LEARNING_DAYS * DAY_STEPS,
                last_step: DAYS_MAX * DAY_STEPS,
                is_recorded: false,
            });
        };
        let trace::Recorded { programs, sources, learning_steps } = trace::read(path)?;
        for (program, source) in programs.iter().zip(sources) {
            screen.say(&format!("program    {} follows {source:?} of the trace", program.name));
        }
        let last_step = programs[0].rates.len();
        Ok(Self { programs, learning_steps, last_step, is_recorded: true })
    }
}

pub(super) fn run(args: &DemoArgs) -> Result<(), Failure> {
    let (seed, screen) = (args.seed.unwrap_or_else(rand::random), Screen::lines());
    harness::stop_at_signal()?;
    screen.say("tidewater demo: volumes move before their load arrives; every read is checked");
    let script = Script::of(args, &screen)?;
    let programs = script.programs.clone();
    let spec = Spec { metas: 3, parent: args.dir.clone(), step: STEP, programs, seed };
    let (mut cluster, mut load) = contention::start(&spec)?;
    let fast = cluster.server_run(FAST)?.server;
    screen.say(&format!(
        "started    3 meta nodes, 3 slow servers ({SLOW_IOPS} IOPS each), and s{fast}: fast, with room for one volume"
    ));
    let _console = super::announce(&cluster, &screen)?;
    let (size, slo) = (ByteSize(VOLUME_BYTES), Span(SLO));
    screen
        .say(&format!("volumes    {size} each, on the slow servers; SLO p99 {slo}   seed {seed}"));
    screen.say(&format!(
        "watch      tidewater --endpoint {} predict status",
        cluster.endpoints().join(",")
    ));
    screen.say(&format!(
        "learning   {} s in shadow mode, in which nothing moves",
        script.learning_steps
    ));

    let mut stage = Stage {
        cluster: &mut cluster,
        load: &load,
        screen: &screen,
        script: &script,
        seen: Seen::default(),
        reported_peaks: vec![0; script.programs.len()],
        down: None,
    };
    let result = stage.run();
    let seen = stage.seen;
    if result.as_ref().is_err_and(|failure| failure.code == Code::Interrupted) {
        screen.say("stopping");
        return result;
    }
    let report = load.finish();
    let verdict = summary::print(&screen, &script, &seen, &load, &report);
    result.and(verdict).map_err(|failure| {
        cluster.keep_folder();
        failure.hint(format!("logs of every process are in {}", cluster.folder().display()))
    })
}

/// Repeats a call until it succeeds, so that an election on a stalled machine does not end the demo.
fn retry<T, E: std::fmt::Display>(
    mut call: impl FnMut() -> Result<T, E>,
) -> Result<T, ClusterError> {
    harness::wait_until("the metadata cluster", OUTAGE_LIMIT, || call().map_err(|e| e.to_string()))
}

/// What has happened so far.
#[derive(Default)]
struct Seen {
    /// The decisions that started a migration, by id.
    moves: BTreeMap<u64, rpc::Decision>,
    /// The decision during whose migration the leader was killed.
    leader_killed: Option<u64>,
    /// The step in which the fast server was killed.
    destination_killed: Option<usize>,
}

impl Seen {
    /// The finished moves that were made for the volume's own load.
    fn finished(&self) -> impl Iterator<Item = &rpc::Decision> {
        self.moves.values().filter(|d| d.reason != "make-room" && d.migration_state == "done")
    }

    fn rolled_back(&self) -> impl Iterator<Item = &rpc::Decision> {
        self.moves.values().filter(|decision| decision.migration_state == "rolled-back")
    }
}

struct Stage<'a> {
    cluster: &'a mut Cluster,
    load: &'a Load,
    screen: &'a Screen,
    script: &'a Script,
    seen: Seen,
    /// For each program, the step up to which peaks have been reported.
    reported_peaks: Vec<usize>,
    /// A killed process, and the decision whose migration must end before it restarts.
    down: Option<(Seat, u64)>,
}

impl Stage<'_> {
    fn run(&mut self) -> Result<(), Failure> {
        while self.load.step() < self.script.learning_steps {
            self.tick()?;
        }
        self.show_forecasts()?;
        retry(|| contention::set_mode(self.cluster, "auto", false))?;
        self.screen.say("planner    auto mode");
        let mut answered = Instant::now();
        while self.load.step() < self.script.last_step {
            self.tick()?;
            match self.cluster.block_on(self.cluster.control().list_decisions(rpc::Empty {})) {
                Ok(reply) => {
                    answered = Instant::now();
                    reply.decisions.into_iter().try_for_each(|decision| self.follow(decision))?;
                }
                Err(error) if error.is_transient() && answered.elapsed() < OUTAGE_LIMIT => {}
                Err(error) => return Err(error.into()),
            }
            let has_failed_over = self.seen.destination_killed.is_some() && self.down.is_none();
            if has_failed_over && self.seen.rolled_back().next().is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Waits briefly, checks the cluster and the data, and reports the peaks that have ended.
    fn tick(&mut self) -> Result<(), Failure> {
        thread::sleep(POLL_INTERVAL);
        if harness::is_interrupted() {
            return Err(ClusterError::Interrupted.into());
        }
        self.cluster.check_alive()?;
        if let Some(wrong) = self.load.with_report(|report| report.wrong.clone()) {
            return Err(Failure::new(Code::Unhealthy, format!("the workload failed: {wrong}")));
        }
        // The last requests of a peak are answered up to a step later.
        let now = self.load.step().saturating_sub(1);
        for (index, program) in self.script.programs.iter().enumerate() {
            let from = self.reported_peaks[index];
            let Some(start) = (from..now).find(|&step| program.is_peak(step)) else { continue };
            let Some(end) = (start..now).find(|&step| !program.is_peak(step)) else { continue };
            self.reported_peaks[index] = end;
            let p99 = self.load.with_report(|report| {
                report.p99(|timing| timing.program == index && (start..end).contains(&timing.step))
            });
            let Some(p99) = p99 else { continue };
            self.screen.say(&format!(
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
        for program in &self.script.programs {
            let request =
                rpc::GetForecastRequest { volume: program.name.clone(), history_steps: 0 };
            let control = self.cluster.control();
            let load = retry(|| self.cluster.block_on(control.get_forecast(request.clone())))?;
            let score = load.summary.clone().unwrap_or_default();
            let period = score.period_ms.map(|ms| Span(Duration::from_millis(ms)).to_string());
            self.screen.say(&format!(
                "learned    {}: period {}, model {}, affinity score {:.0}; requests per second:",
                program.name,
                period.as_deref().unwrap_or("none"),
                score.model,
                score.affinity.unwrap_or_default().score
            ));
            for row in chart::draw(&load, 64, 4) {
                self.screen.say(&row);
            }
        }
        Ok(())
    }

    /// Reports a decision's progress, and injects a fault if one is due.
    fn follow(&mut self, decision: rpc::Decision) -> Result<(), Failure> {
        let (id, has_ended) = (decision.id, decision.migration_ended_ms.is_some());
        let Some(migration) = decision.migration else { return Ok(()) };
        let before = self.seen.moves.insert(id, decision.clone());
        if before.is_none() {
            self.screen.say(&summary::decided(&decision, self.load));
        }
        if has_ended && before.is_none_or(|before| before.migration_ended_ms.is_none()) {
            let request = rpc::MigrationRequest { id: migration, ..Default::default() };
            let control = self.cluster.control();
            let shown = retry(|| self.cluster.block_on(control.get_migration(request.clone())))?;
            self.screen.say(&summary::ended(&decision, &shown, self.script, self.load));
        }
        if let Some((seat, _)) = self.down.take_if(|(_, awaited)| *awaited == id && has_ended) {
            self.screen.say(&format!("restart    {seat}"));
            self.cluster.restart(seat)?;
        }
        let rpc::Decision { reason, migration_state: state, .. } = decision;
        let is_under_way =
            !has_ended && !["planned", "retiring", "rolling-back"].contains(&state.as_str());
        if self.script.is_recorded || reason == "make-room" || !is_under_way || self.down.is_some()
        {
            return Ok(());
        }
        let finished = self.seen.finished().count();
        // The rollback ends the demo, so on a slow machine it waits until a move has been in time.
        let was_early = self.seen.finished().any(|decision| {
            summary::lead_seconds(decision, self.script, self.load).is_some_and(|lead| lead >= 0.0)
        });
        let (victim, role) = match self.seen.leader_killed {
            None if finished >= MOVES_BEFORE_LEADER_KILL => {
                self.seen.leader_killed = Some(id);
                (self.cluster.await_leader()?, "the meta leader")
            }
            Some(_) if finished >= MOVES_BEFORE_ROLLBACK && was_early => {
                self.seen.destination_killed.get_or_insert(self.load.step());
                (FAST, "the destination")
            }
            _ => return Ok(()),
        };
        self.cluster.kill(victim)?;
        self.down = Some((victim, id));
        self.screen
            .say(&format!("kill -9    {victim}, {role}, while migration {migration} is {state}"));
        Ok(())
    }
}
