//! Follows the planner for the fleet and predict scenarios: reports its decisions, and kills and restarts processes
//! during its migrations. Nothing here informs the planner of the load's schedule.

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, Instant},
};

use tidewater_base::failure::{Code, Failure};
use tidewater_launcher::{Cluster, ClusterError, Daemon};
use tidewater_proto::{
    rpc,
    units::{ByteSize, Span},
};

use super::{
    report::Screen,
    script::{STEP, Script},
};
use crate::contention::{self, Load, Report};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the metadata cluster may fail to answer.
const OUTAGE_LIMIT: Duration = Duration::from_mins(1);
/// The states of a migration in which a failed destination causes a rollback.
const UNDER_WAY: [&str; 4] = ["copying", "verifying", "switching", "probation"];

/// Repeats a call until it succeeds, so that an election on a stalled machine does not end the demo.
pub(super) fn retry<T, E: std::fmt::Display>(
    mut call: impl FnMut() -> Result<T, E>,
) -> Result<T, ClusterError> {
    tidewater_launcher::wait_until("the metadata cluster", OUTAGE_LIMIT, || {
        call().map_err(|e| e.to_string())
    })
}

/// The decisions that were carried out, by id.
#[derive(Default)]
pub(super) struct Moves(BTreeMap<u64, rpc::Decision>);

impl Moves {
    pub(super) fn get(&self, id: u64) -> Option<&rpc::Decision> {
        self.0.get(&id)
    }

    /// The number of primaries that were handed over without a copy.
    pub(super) fn handovers(&self) -> u32 {
        self.0.values().filter(|d| d.action == "handover").map(|d| d.segments).sum()
    }

    pub(super) fn copies(&self) -> impl Iterator<Item = &rpc::Decision> {
        self.0.values().filter(|decision| decision.migration.is_some())
    }

    /// The copies that were made for the volume's own load.
    fn own_copies(&self) -> impl Iterator<Item = &rpc::Decision> {
        self.copies().filter(|decision| decision.reason != "make-room")
    }

    pub(super) fn finished(&self) -> impl Iterator<Item = &rpc::Decision> {
        self.own_copies().filter(|decision| decision.migration_state == "done")
    }

    pub(super) fn under_way(&self) -> impl Iterator<Item = &rpc::Decision> {
        self.own_copies().filter(|decision| UNDER_WAY.contains(&decision.migration_state.as_str()))
    }

    pub(super) fn rollbacks(&self) -> usize {
        self.copies().filter(|decision| decision.migration_state == "rolled-back").count()
    }

    /// The number of finished copies that ended before their peak began.
    pub(super) fn early(&self, script: &Script, load: &Load) -> usize {
        let leads = self.finished().filter_map(|decision| lead_seconds(decision, script, load));
        leads.filter(|&lead| lead >= 0.0).count()
    }
}

pub(super) struct Observer<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) load: &'a Load,
    pub(super) screen: &'a Screen,
    pub(super) script: &'a Script,
    pub(super) moves: Moves,
    /// The killed processes, each with the decision whose migration must end before it restarts.
    down: Vec<(Daemon, u64)>,
    /// When the metadata cluster last listed the decisions.
    answered: Instant,
}

impl<'a> Observer<'a> {
    pub(super) fn new(
        cluster: &'a mut Cluster,
        load: &'a Load,
        screen: &'a Screen,
        script: &'a Script,
    ) -> Self {
        let (moves, down) = Default::default();
        Self { cluster, load, screen, script, moves, down, answered: Instant::now() }
    }

    /// Waits briefly, and checks the cluster and the data.
    pub(super) fn tick(&mut self) -> Result<(), Failure> {
        thread::sleep(POLL_INTERVAL);
        if tidewater_launcher::is_interrupted() {
            return Err(ClusterError::Interrupted.into());
        }
        self.cluster.check_alive()?;
        match self.load.with_report(|report| report.wrong.clone()) {
            Some(wrong) => {
                Err(Failure::new(Code::Unhealthy, format!("the workload failed: {wrong}")))
            }
            None => Ok(()),
        }
    }

    /// Returns a volume's forecast, and a description of the rhythm behind it.
    pub(super) fn forecast(&self, volume: &str) -> Result<(rpc::VolumeForecast, String), Failure> {
        let request = rpc::GetForecastRequest { volume: volume.to_owned(), history_steps: 0 };
        let control = self.cluster.control();
        let forecast = retry(|| self.cluster.block_on(control.get_forecast(request.clone())))?;
        let score = forecast.summary.clone().unwrap_or_default();
        let period = score.period_ms.map(|ms| Span(Duration::from_millis(ms)).to_string());
        let period = period.as_deref().unwrap_or("none");
        Ok((forecast, format!("period {period}, model {}", score.model)))
    }

    pub(super) fn start_planner(&mut self) -> Result<(), Failure> {
        retry(|| contention::set_mode(self.cluster, "auto", false))?;
        self.screen.print_line("planner    auto mode");
        self.answered = Instant::now();
        Ok(())
    }

    /// Reports new decisions and ended migrations, and restarts the processes that waited for those.
    pub(super) fn poll(&mut self) -> Result<(), Failure> {
        match self.cluster.block_on(self.cluster.control().list_decisions(rpc::Empty {})) {
            Ok(reply) => {
                self.answered = Instant::now();
                let started = reply.decisions.iter().filter(|decision| decision.state == "started");
                let mut minor = 0;
                for decision in started {
                    if is_minor(decision) && self.moves.get(decision.id).is_none() {
                        minor += decision.segments;
                    }
                    self.follow(decision)?;
                }
                if minor > 0 {
                    self.screen
                        .print_line(&format!("handover   {} with a small gain", segments(minor)));
                }
                Ok(())
            }
            Err(error) if error.is_transient() && self.answered.elapsed() < OUTAGE_LIMIT => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn follow(&mut self, decision: &rpc::Decision) -> Result<(), Failure> {
        let before = self.moves.0.insert(decision.id, decision.clone());
        if before.is_none() && !is_minor(decision) {
            self.screen.print_line(&decided(decision, self.load));
        }
        let had_ended = before.is_some_and(|before| before.migration_ended_ms.is_some());
        if had_ended || decision.migration_ended_ms.is_none() {
            return Ok(());
        }
        self.screen.print_line(&ended(
            decision,
            &self.migration(decision)?,
            self.script,
            self.load,
        ));
        for (daemon, _) in self.down.extract_if(.., |(_, awaited)| *awaited == decision.id) {
            self.screen.print_line(&format!("restart    {}", daemon.name()));
            self.cluster.launch(daemon)?;
        }
        Ok(())
    }

    fn migration(&self, decision: &rpc::Decision) -> Result<rpc::Migration, Failure> {
        let id = decision.migration.unwrap_or_default();
        let request = rpc::MigrationRequest { id, ..Default::default() };
        let control = self.cluster.control();
        Ok(retry(|| self.cluster.block_on(control.get_migration(request.clone())))?)
    }

    /// Whether a killed process has not been restarted yet.
    pub(super) fn has_process_down(&self) -> bool {
        !self.down.is_empty()
    }

    pub(super) fn kill_leader(&mut self, during: &rpc::Decision) -> Result<(), Failure> {
        let leader = self.cluster.await_leader()?;
        self.kill(leader, "the meta leader", during)
    }

    /// Kills a server that receives a replica. Returns false if the migration is no longer under way.
    pub(super) fn kill_destination(&mut self, during: &rpc::Decision) -> Result<bool, Failure> {
        let migration = self.migration(during)?;
        let receiver = migration.segments.iter().find_map(|segment| {
            segment.target.iter().copied().find(|server| !segment.source.contains(server))
        });
        let is_under_way = UNDER_WAY.contains(&migration.state.as_str());
        let Some(server) = receiver.filter(|_| is_under_way) else { return Ok(false) };
        let Some(daemon) = retry(|| self.cluster.daemon_of(server))? else { return Ok(false) };
        self.kill(daemon, "the destination", during)?;
        Ok(true)
    }

    fn kill(&mut self, daemon: Daemon, role: &str, during: &rpc::Decision) -> Result<(), Failure> {
        self.cluster.kill(daemon)?;
        self.down.push((daemon, during.id));
        let id = during.migration.unwrap_or_default();
        let state = &during.migration_state;
        let name = daemon.name();
        self.screen
            .print_line(&format!("kill -9    {name}, {role}, while migration {id} is {state}"));
        Ok(())
    }
}

/// Such handovers are counted instead of listed.
fn is_minor(decision: &rpc::Decision) -> bool {
    decision.action == "handover" && decision.promised_gain_seconds < STEP.as_secs_f64()
}

fn segments(count: u32) -> String {
    format!("{count} segment{}", if count == 1 { "" } else { "s" })
}

fn servers(ids: &[u64]) -> String {
    ids.iter().map(|id| format!("s{id}")).collect::<Vec<_>>().join(",")
}

fn decided(decision: &rpc::Decision, load: &Load) -> String {
    let rpc::Decision { id, volume, reason, sources, targets, action, .. } = decision;
    let explanation = decision.explanation.clone().unwrap_or_default();
    let steps = load.step_at(decision.peak_ms) - load.step_at(decision.created_ms);
    let why = match reason.as_str() {
        "make-room" => format!("quiet, and {} needs the room", explanation.room_for),
        "predicted" => format!(
            "{:.0}% load forecast in {:.0} s",
            100.0 * explanation.source_utilisation,
            steps.max(0.0) * STEP.as_secs_f64()
        ),
        _ => "overloaded now".to_owned(),
    };
    format!(
        "{action:10} decision {id}: {} of {volume}, {} -> {}; {why}",
        segments(decision.segments),
        servers(sources),
        servers(targets)
    )
}

/// The seconds from the end of a migration to the start of the real peak that it was made for; negative if it was
/// late. `None` if no peak followed.
fn lead_seconds(decision: &rpc::Decision, script: &Script, load: &Load) -> Option<f64> {
    let start = script.peak_after(&decision.volume, load.step_at(decision.created_ms) as usize)?;
    Some((start as f64 - load.step_at(decision.migration_ended_ms?)) * STEP.as_secs_f64())
}

fn ended(
    decision: &rpc::Decision,
    migration: &rpc::Migration,
    script: &Script,
    load: &Load,
) -> String {
    let rpc::Migration { id, volume, state, detail, .. } = migration;
    if state != "done" {
        return format!("rollback   migration {id} of {volume} ended as {state}: {detail}");
    }
    let took_ms = migration.ended_ms.unwrap_or_default().saturating_sub(migration.started_ms);
    let timing = match lead_seconds(decision, script, load) {
        _ if decision.reason == "make-room" => String::new(),
        Some(lead) if lead >= 0.0 => format!(", {lead:.1} s before the peak"),
        Some(lead) => format!(", {:.1} s after the peak began", -lead),
        None => ", but no peak follows".to_owned(),
    };
    let verified = ByteSize(migration.verified_bytes);
    let seconds = took_ms as f64 / 1e3;
    format!(
        "moved      migration {id} of {volume}: {verified} verified, done in {seconds:.1} s{timing}"
    )
}

/// Prints the end of the summary. Fails if data was wrong, or if one of `expected` was not shown. A recorded trace
/// need not show anything.
pub(super) fn conclude(
    screen: &Screen,
    script: &Script,
    report: &Report,
    expected: &[(bool, &str)],
) -> Result<(), Failure> {
    let requests = report.timings.len();
    let verified = ByteSize(report.bytes_verified);
    screen.print_line(&format!("  verified {verified} in {requests} requests"));
    if let Some(wrong) = &report.wrong {
        screen.print_line(&format!("data check FAIL: {wrong}"));
        return Err(Failure::new(Code::Unhealthy, wrong));
    }
    screen.print_line("data check PASS: nothing acknowledged was lost");
    match expected.iter().find(|(shown, _)| !shown && !script.is_recorded) {
        Some((_, what)) => {
            Err(Failure::new(Code::Unhealthy, format!("the demo did not show {what}")))
        }
        None => Ok(()),
    }
}

/// Prints how the migration ended during which the leader was killed, and returns whether it finished.
pub(super) fn report_leader_kill(screen: &Screen, during: Option<&rpc::Decision>) -> bool {
    let Some(rpc::Decision { migration: Some(id), migration_state, .. }) = during else {
        return false;
    };
    screen.print_line(&format!(
        "  leader   killed during migration {id}, which is {migration_state}"
    ));
    migration_state == "done"
}

/// Keeps the cluster's logs after a failure, and says where they are.
pub(super) fn keep_logs(cluster: &mut Cluster, failure: Failure) -> Failure {
    cluster.keep_directory();
    failure.hint(format!("logs of every process are in {}", cluster.directory().display()))
}
