//! The leader loop: repeatedly runs the planner and proposes its commands. Plans derive from the replicated
//! state, so a new leader resumes its predecessor's work.

use std::{sync::Arc, time::Duration};

use tokio::time::MissedTickBehavior;

use crate::{
    consensus::group::Group,
    node::Node,
    schedule::{Planner, plan::plan},
    state::command::{Command, Proposal},
};

/// Planning interval while the cluster is idle.
const TICK: Duration = Duration::from_millis(100);
/// Delay before planning after a state change, to batch further changes.
const GAP: Duration = Duration::from_millis(10);

/// Runs the planner whenever this node is the leader. Returns on shutdown.
pub(crate) async fn run(node: Arc<Node<impl Group>>) {
    let mut planner = Planner::default();
    let mut leading: Option<u64> = None;
    let mut has_warned = false;
    let mut moved = node.live.watch();
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let event = async {
            tokio::select! {
                _ = tick.tick() => {}
                Ok(()) = moved.changed(), if leading.is_some() => tokio::time::sleep(GAP).await,
            }
        };
        tokio::select! {
            () = event => {}
            () = node.closing.cancelled() => return,
        }
        let term = node.raft.led_term();
        if let Some(term) = term.filter(|_| term != leading) {
            tracing::info!(node = node.id, term, "became the leader");
            planner = Planner::default();
            node.detector().lead(term, node.now());
            node.absence().lead(term, node.now());
        }
        if term.is_none() || leading.is_some_and(|led| Some(led) != term) {
            node.warnings.end_term();
        }
        leading = term;
        if leading.is_some() {
            let (now, timeouts) = (node.now(), node.config.timeouts());
            let sizes = |segment| node.telemetry.stored_bytes(segment);
            let commands =
                plan(&mut planner, &node.live.read().state, node.detector(), now, timeouts, &sizes);
            let failing = planner.not_rejoining(&node.live.read().state);
            if has_warned || !failing.is_empty() {
                has_warned = !failing.is_empty();
                node.warnings.set("NODE_NOT_REJOINING", failing);
            }
            tokio::select! {
                () = propose(&node, commands) => {}
                () = node.closing.cancelled() => return,
            }
        }
    }
}

/// Proposes a batch and waits until it is applied, so that the next plan sees the result.
async fn propose(node: &Node<impl Group>, commands: Vec<Command>) {
    if commands.is_empty() {
        return;
    }
    let now_ms = node.wall_ms();
    let proposals = commands.into_iter().map(|command| Proposal { now_ms, command }).collect();
    for rejected in node.raft.propose_all(proposals).await.into_iter().filter_map(Result::err) {
        tracing::debug!(%rejected, "planned command was rejected");
    }
}

#[cfg(test)]
mod tests {
    use tokio::{task::JoinHandle, time::sleep};

    use super::*;
    use crate::{
        MetaConfig,
        consensus::group::simulated::SingleNode,
        environment::simulated::Simulated,
        raft::live::{Live, View},
        testing::{MIB, volume},
    };

    const YEAR_MS: u64 = 365 * 24 * 3_600_000;
    const MINUTE: Duration = Duration::from_mins(1);

    type Led = (Arc<Node<SingleNode>>, JoinHandle<()>);

    /// Starts a leader whose wall clock begins at `wall_ms`.
    fn lead(live: &Arc<Live>, term: u64, wall_ms: u64) -> Led {
        let config = MetaConfig::new(term, ([127, 0, 0, 1], 1).into(), "/nowhere".into());
        let group = SingleNode::new(Arc::clone(live));
        group.lead(term);
        let node = Node::new(config, group, Arc::clone(live), Simulated::new(wall_ms));
        let node = Arc::new(node);
        (Arc::clone(&node), tokio::spawn(run(node)))
    }

    async fn stop((node, driver): Led) {
        node.closing.cancel();
        driver.await.expect("no panic");
    }

    #[tokio::test(start_paused = true)]
    async fn warnings_of_a_former_term_are_dropped() {
        let led = lead(&Arc::new(Live::new(View::default())), 1, 0);
        let codes = || led.0.warnings.all().into_keys().collect::<Vec<_>>();
        for code in ["JOB_STUCK", "PLANNER_FAILED"] {
            led.0.warnings.set(code, [Default::default()]);
        }
        sleep(10 * TICK).await;
        assert_eq!(codes(), ["JOB_STUCK", "PLANNER_FAILED"]);
        led.0.raft.lead(3);
        sleep(10 * TICK).await;
        assert_eq!(codes(), ["PLANNER_FAILED"]);
        stop(led).await;
    }

    /// Each leader measures trash time on its own monotonic clock. A leader change loses the unrecorded part,
    /// which is at most ten minutes.
    #[tokio::test(start_paused = true)]
    async fn trash_is_kept_for_its_time_by_leaders_whose_clocks_are_years_apart() {
        for (first, second) in [(0, 50 * YEAR_MS), (50 * YEAR_MS, 0)] {
            let live = Arc::new(Live::new(View::default()));
            let trashed = || live.read().state.index.trashed.len();
            let led = lead(&live, 1, first);
            let commands = vec![
                Command::init("c".to_owned(), MIB),
                Command::CreateVolume(volume("v", 1)),
                Command::DeleteVolume { name: "v".to_owned(), keep_ms: 3_600_000 },
            ];
            propose(&led.0, commands).await;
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
