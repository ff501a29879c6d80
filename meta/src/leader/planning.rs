//! The leader loop: repeatedly runs the planner and proposes its commands. Plans derive from the replicated
//! state, so a new leader resumes its predecessor's work.

use std::{sync::Mutex, time::Duration};

use tidewater_proto::ids::MetaId;
use tokio::time::MissedTickBehavior;

use super::{absence::AbsenceLeases, trail};
use crate::{
    config::MetaConfig,
    consensus::{Consensus, group::Group},
    diagnosis::Warnings,
    fleet::slowness::Limits,
    reports::Fleet,
    schedule::{Planner, Timeouts, plan::plan},
    sync::lock,
    telemetry::Telemetry,
};

/// Planning interval while the cluster is idle.
const TICK: Duration = Duration::from_millis(100);
/// Delay before planning after a state change, to batch further changes.
const GAP: Duration = Duration::from_millis(10);

/// Runs the planner whenever this node is the leader. Never returns.
pub(crate) async fn run(
    consensus: &Consensus<impl Group>,
    config: &MetaConfig,
    fleet: &Fleet,
    telemetry: &Telemetry,
    warnings: &Warnings,
    absence: &Mutex<AbsenceLeases>,
) {
    let mut planner = Planner::default();
    let mut leading: Option<u64> = None;
    let mut moved = consensus.live.watch();
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            Ok(()) = moved.changed(), if leading.is_some() => tokio::time::sleep(GAP).await,
        }
        let term = consensus.led_term();
        if let Some(term) = term.filter(|_| term != leading) {
            tracing::info!(node = %MetaId(consensus.id), term, "became the leader");
            planner = Planner::default();
            fleet.overview().detector.lead(term, consensus.now());
            lock(absence).lead(term, consensus.now());
        }
        if term.is_none() || leading.is_some_and(|led| Some(led) != term) {
            warnings.end_term();
        }
        leading = term;
        if leading.is_some() {
            let now = consensus.now();
            let mut timeouts = timeouts(config);
            // An activation ends with the commit of the primary's report.
            timeouts.activation += consensus.commit_allowance().as_millis() as u64;
            let sizes = |segment| telemetry.stored_bytes(segment);
            let commands = {
                let state = &consensus.view().state;
                let planned = plan(&mut planner, state, fleet.overview(), now, timeouts, &sizes);
                // The event of a server's death must precede those of the failover that it causes.
                let mut commands =
                    trail::due(state, &fleet.overview().detector, now, consensus.wall_ms());
                commands.extend(planned);
                commands
            };
            // The next plan must see the result of this one.
            for rejected in consensus.propose_batch(commands).await {
                tracing::debug!(%rejected, "planned command was rejected");
            }
        }
    }
}

/// The timeouts used by the planner.
pub(crate) fn timeouts(config: &MetaConfig) -> Timeouts {
    Timeouts {
        dead_after: config.server_dead_after_ms,
        repair_delay: config.repair_delay_ms,
        activation: config.activation_ms,
        prefers_redundancy: config.prefer_redundancy,
        slow: Limits {
            factor: config.slow_factor,
            floor_us: config.slow_floor_us,
            after: config.slow_after_ms,
            hold: config.slow_hold_ms,
        },
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::{task::JoinHandle, time::sleep};

    use super::*;
    use crate::{
        consensus::group::simulated::SingleNode,
        diagnosis::Finding,
        environment::simulated::Simulated,
        raft::live::{Live, View},
        state::command::Command,
        testing::{MIB, volume},
    };

    const YEAR_MS: u64 = 365 * 24 * 3_600_000;
    const MINUTE: Duration = Duration::from_mins(1);

    struct Led {
        consensus: Arc<Consensus<SingleNode>>,
        warnings: Arc<Warnings>,
        driver: JoinHandle<Option<()>>,
    }

    /// Starts a leader whose wall clock begins at `wall_ms`.
    fn lead(live: &Arc<Live>, term: u64, wall_ms: u64) -> Led {
        let config = MetaConfig::new(term, ([127, 0, 0, 1], 1).into(), "/nowhere".into());
        let group = SingleNode::new(Arc::clone(live));
        group.lead(term);
        let environment = Simulated::new(wall_ms);
        let (peers, disk, clients) = Default::default();
        let consensus = Arc::new(Consensus::new(
            term,
            group,
            Arc::clone(live),
            peers,
            disk,
            clients,
            environment,
        ));
        let warnings = Arc::new(Warnings::default());
        let shared = (Arc::clone(&consensus), Arc::clone(&warnings));
        let driver = tokio::spawn(async move {
            let (consensus, warnings) = shared;
            let fleet = Fleet::new(config.server_dead_after_ms, consensus.now());
            let telemetry = Telemetry::new(&config.dir, crate::TelemetryConfig::default());
            let absence = Mutex::default();
            let planning = run(&consensus, &config, &fleet, &telemetry, &warnings, &absence);
            consensus.closing.run_until_cancelled(planning).await
        });
        Led { consensus, warnings, driver }
    }

    async fn stop(Led { consensus, driver, .. }: Led) {
        consensus.closing.cancel();
        driver.await.expect("no panic");
    }

    #[tokio::test(start_paused = true)]
    async fn warnings_of_a_former_term_are_dropped() {
        let led = lead(&Arc::new(Live::new(View::default())), 1, 0);
        let raised = || led.warnings.all().into_keys().collect::<Vec<_>>();
        for finding in [Finding::JobStuck, Finding::PlannerFailed] {
            led.warnings.set(finding, [Default::default()]);
        }
        sleep(10 * TICK).await;
        assert_eq!(raised(), [Finding::JobStuck, Finding::PlannerFailed]);
        led.consensus.raft.lead(3);
        sleep(10 * TICK).await;
        assert_eq!(raised(), [Finding::PlannerFailed]);
        stop(led).await;
    }

    /// Each leader measures trash time on its own monotonic clock. A leader change loses the unrecorded part,
    /// which is at most ten minutes.
    #[tokio::test(start_paused = true)]
    async fn trash_retention_is_unaffected_by_clock_skew_between_leaders() {
        for (first, second) in [(0, 50 * YEAR_MS), (50 * YEAR_MS, 0)] {
            let live = Arc::new(Live::new(View::default()));
            let trashed = || live.read().state.index.trashed.len();
            let led = lead(&live, 1, first);
            let commands = vec![
                Command::init("c".to_owned(), MIB),
                Command::CreateVolume(volume("v", 1)),
                Command::DeleteVolume { name: "v".to_owned(), keep_ms: 3_600_000 },
            ];
            led.consensus.propose_batch(commands).await;
            sleep(25 * MINUTE).await;
            stop(led).await;
            let led = lead(&live, 2, second);
            sleep(34 * MINUTE).await;
            assert_eq!(trashed(), 1, "retained for the first hour");
            sleep(11 * MINUTE).await;
            assert_eq!(trashed(), 0, "purged after 70 minutes");
            stop(led).await;
        }
    }
}
