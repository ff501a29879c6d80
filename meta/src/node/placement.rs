//! The leader's task that reports poor placement and starts rebalancing migrations.

use std::{sync::Arc, time::Duration};

use tidewater_proto::ids::Revision;

use super::{Node, group::Group};
use crate::{
    health::{detector::Millis, fleet},
    schedule::{
        erasure,
        migration::request::Request,
        rebalance::{self, Goal},
    },
    service::{self, failure::Failure},
    state::{
        command::Command,
        migration::{Op, Phase},
        outcome::Applied,
    },
};

const TICK: Duration = Duration::from_secs(2);
/// A round scans every segment, so an unchanged state is scanned only this often.
const RESCAN_INTERVAL: Millis = 30_000;
/// How long the cluster must need no repair before replica counts are evened out.
const CALM: Millis = 60_000;
/// The pause after a rebalancing migration was rolled back.
const BACKOFF: Millis = 10 * 60_000;

#[derive(Default)]
struct Rebalancer {
    /// The revision and time of the last scan.
    scanned: Option<(Revision, Millis)>,
    /// The last time that a segment needed repair or the set of servers changed.
    disturbed: Millis,
    servers_hash: u64,
    resumes: Millis,
    /// The migration that this task started last.
    started: Option<u64>,
}

pub(super) async fn run(node: Arc<Node>) {
    let mut rebalancer = Rebalancer::default();
    while node.closing.run_until_cancelled(tokio::time::sleep(TICK)).await.is_some() {
        if node.raft.led_term().is_none() {
            rebalancer = Rebalancer::default();
        } else if let Some(request) = rebalancer.scan(&node) {
            match start(&node, &request).await {
                Ok(Applied::Id(id)) => rebalancer.started = Some(id),
                outcome => tracing::debug!(?outcome, "rebalancing did not start"),
            }
        }
    }
}

async fn start(node: &Node, request: &Request) -> Result<Applied, Failure> {
    let start = service::migration::plan(node, request)?;
    node.propose(Command::Migration(Op::Start(start))).await
}

impl Rebalancer {
    /// Refreshes the placement warnings and returns the migration to start, if any.
    fn scan(&mut self, node: &Node) -> Option<Request> {
        let (view, now) = (node.live.read(), node.now());
        let state = &view.state;
        let mut unsettled = state.index.unsettled.iter().filter_map(|&id| state.segment(id));
        let is_degraded = unsettled.any(|record| record.members.len() < record.replicas.into());
        if is_degraded || self.servers_hash != state.servers.hash() {
            (self.disturbed, self.servers_hash) = (now, state.servers.hash());
        }
        if let Some(ended) = self.started.and_then(|id| state.migrations.history.get(&id)) {
            self.started = None;
            self.resumes = if ended.phase == Phase::Done { now } else { now + BACKOFF };
        }
        let goals = [(Goal::SeparateHosts, node.config.repair_delay_ms), (Goal::EvenOut, CALM)];
        let disturbed = self.disturbed;
        let due_at = |time: Millis| goals.iter().filter(move |(_, calm)| time >= disturbed + calm);
        let is_current = self.scanned.is_some_and(|(revision, at)| {
            revision == view.revision()
                && now < at + RESCAN_INTERVAL
                && due_at(at).count() == due_at(now).count()
        });
        if is_current {
            return None;
        }
        let due: Vec<_> = due_at(now).map(|&(goal, _)| goal).collect();
        self.scanned = Some((view.revision(), now));

        let detector = node.detector().clone();
        let candidates = fleet::candidates(state, &detector, now);
        let mut drains = rebalance::blocked_drains(state, &candidates);
        drains.extend(erasure::status::blocked_drains(state, &candidates));
        node.warnings.set("DRAIN_BLOCKED", drains);
        node.warnings.set("REPLICAS_SHARE_HOST", rebalance::shared_hosts(state));
        let is_idle = state.index.unsettled.is_empty() && state.migrations.running.len() == 0;
        if !is_idle || now < self.resumes || state.check_upgraded().is_err() {
            return None;
        }
        due.into_iter().find_map(|goal| rebalance::plan(state, &detector, now, goal))
    }
}
