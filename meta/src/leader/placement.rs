//! The leader's task that reports poor placement and starts rebalancing migrations.

use std::{sync::Arc, time::Duration};

use tidewater_proto::{
    background::DEFERRAL_MAX,
    ids::{Revision, SegmentId, ServerId},
};

use crate::{
    config::MetaConfig,
    consensus::{Consensus, Reply},
    diagnosis::{Finding, Warnings},
    fleet::Millis,
    predictor::Predictor,
    reports::Fleet,
    schedule::{
        erasure,
        migration::request::{self, Destination, Request},
        rebalance::{self, Goal, fragments, shedding, spread},
        roster,
    },
    state::{
        ClusterState,
        command::Command,
        migration::{Op, Phase, Reason, Start},
        outcome::{Applied, Rejected},
    },
    telemetry::Telemetry,
};

const TICK: Duration = Duration::from_secs(2);
/// A round scans every segment, so an unchanged state is scanned only this often.
const RESCAN_INTERVAL: Millis = 30_000;
/// How long repair must have been idle before servers are evened out.
const CALM: Millis = 60_000;
/// The pause after a rebalancing migration was rolled back.
const BACKOFF: Millis = 10 * 60_000;
/// The pause after a rollback while a server is nearly full, and after a fragment has failed to move.
const SHORT_BACKOFF: Millis = 60_000;
/// The time between searches for the same nearly full servers, while none of their replicas can move.
const SHED_INTERVAL: Millis = 6_000;
/// Rebalancing migrations that may run at a time while servers are nearly full.
const SHEDDING_MAX: usize = 4;
/// The telemetry frames to wait until the reported used space reflects a finished migration. The first frame may still
/// hold older reports.
const FRAMES_TO_SETTLE: u64 = 2;

#[derive(Default)]
struct Rebalancer {
    /// The revision and time of the last scan.
    scanned: Option<(Revision, Millis)>,
    /// The first generation of the space forecast that includes the last migration.
    space_generation: u64,
    /// The generation of the space forecast at the last scan, if a server was filling.
    filling_generation: Option<u64>,
    /// Whether a filling server had replicas that can move at the last scan.
    wants_space: bool,
    /// The hash of the servers' rows, and when it last changed.
    servers: (u64, Millis),
    /// The number of degraded segments, and when it last changed. Segments that stay degraded do not delay rebalancing.
    degraded: (usize, Millis),
    /// When a migration of this task was last rolled back.
    failed: Option<Millis>,
    /// The unfinished migrations that this task started.
    started: Vec<u64>,
    /// The nearly full servers for which the last search found no move, and its time.
    unrelieved: (Vec<ServerId>, Millis),
    /// The first fragment move of the last batch, and the earliest time of the next batch.
    fragments: (Option<Command>, Millis),
    /// When [`Goal::EvenOut`] began to wait for a period of low forecast load.
    deferred_since: Option<Millis>,
}

enum Work {
    Migration(Request),
    Fragments(Vec<Command>),
}

pub(crate) async fn run(
    consensus: &Consensus,
    config: &MetaConfig,
    fleet: &Fleet,
    telemetry: &Telemetry,
    predictor: &Predictor,
    warnings: &Warnings,
) {
    let mut rebalancer = Rebalancer::default();
    loop {
        tokio::time::sleep(TICK).await;
        if consensus.led_term().is_none() {
            rebalancer = Rebalancer::default();
            continue;
        }
        rebalancer.observe(consensus, fleet);
        let work = rebalancer.scan(consensus, config, fleet, telemetry, predictor, warnings);
        let urgent = rebalancer.shed(consensus, fleet, telemetry);
        if urgent.is_some() {
            // The urgent migration replaces the work that the scan found, so the next tick must scan again.
            rebalancer.scanned = None;
        }
        match urgent.map(Work::Migration).or(work) {
            Some(Work::Migration(request)) => {
                match start(consensus, fleet, telemetry, &request).await {
                    Ok(Applied::Id(id)) => rebalancer.started.push(id),
                    outcome => tracing::debug!(?outcome, "rebalancing did not start"),
                }
            }
            Some(Work::Fragments(commands)) => {
                rebalancer.fragments.0 = commands.first().cloned();
                for rejected in consensus.propose_batch(commands).await {
                    tracing::debug!(%rejected, "a fragment did not move");
                }
            }
            None => {}
        }
    }
}

/// Plans a migration against the leader's current view. Commit the result as [`Op::Start`].
pub(crate) fn plan_migration(
    consensus: &Consensus,
    fleet: &Fleet,
    telemetry: &Telemetry,
    request: &Request,
) -> Result<Start, Rejected> {
    // A snapshot, because heartbeats wait for the detector and planning a large volume takes a while.
    let overview = fleet.overview().clone();
    let stored_bytes = |segment| telemetry.stored_bytes(segment);
    request::plan(&consensus.view().state, &overview, consensus.now(), request, &stored_bytes)
}

async fn start(
    consensus: &Consensus,
    fleet: &Fleet,
    telemetry: &Telemetry,
    request: &Request,
) -> Reply<Applied> {
    let start = plan_migration(consensus, fleet, telemetry, request)?;
    consensus.propose(Command::Migration(Op::Start(start))).await
}

impl Rebalancer {
    /// Notes changes of the servers, the progress of repair, and the end of this task's migrations.
    fn observe(&mut self, consensus: &Consensus, fleet: &Fleet) {
        let view = consensus.view();
        let now = consensus.now();
        let state = &view.state;
        let unsettled = state.index.unsettled.iter().filter_map(|&id| state.segment(id));
        let degraded = unsettled.filter(|r| r.members.len() < r.replicas.into()).count();
        if degraded != self.degraded.0 {
            self.degraded = (degraded, now);
        }
        if state.servers.hash() != self.servers.0 {
            self.servers = (state.servers.hash(), now);
        }
        self.started.retain(|id| {
            let Some(ended) = state.migrations.history.get(id) else { return true };
            self.space_generation = fleet.overview().forecasts.space.generation + FRAMES_TO_SETTLE;
            self.failed = (ended.phase != Phase::Done).then_some(now).or(self.failed);
            false
        });
    }

    fn is_paused(&self, now: Millis, backoff: Millis) -> bool {
        self.failed.is_some_and(|at| now < at + backoff)
    }

    /// Plans a migration off a nearly full server, if any. Such a migration waits neither for repair nor for other
    /// migrations to end.
    fn shed(
        &mut self,
        consensus: &Consensus,
        fleet: &Fleet,
        telemetry: &Telemetry,
    ) -> Option<Request> {
        let view = consensus.view();
        let now = consensus.now();
        let state = &view.state;
        let full = shedding::nearly_full(state, &fleet.overview(), now);
        let (known, searched) = &self.unrelieved;
        let is_known = now < searched + SHED_INTERVAL && full.iter().all(|id| known.contains(id));
        if full.is_empty()
            || is_known
            || self.is_paused(now, SHORT_BACKOFF)
            || !may_start(state, Goal::Shed)
        {
            return None;
        }
        let overview = fleet.overview().clone();
        let sizes = |segment| telemetry.stored_bytes(segment);
        let request = rebalance::plan(state, &overview, now, Goal::Shed, &sizes);
        self.unrelieved = (if request.is_some() { Vec::new() } else { full }, now);
        request
    }

    /// Refreshes the placement warnings and returns the other work to start, if any.
    fn scan(
        &mut self,
        consensus: &Consensus,
        config: &MetaConfig,
        fleet: &Fleet,
        telemetry: &Telemetry,
        predictor: &Predictor,
        warnings: &Warnings,
    ) -> Option<Work> {
        let view = consensus.view();
        let now = consensus.now();
        let state = &view.state;
        let space = Arc::clone(&fleet.overview().forecasts.space);
        let steady = self.servers.1 + config.repair_delay_ms;
        let calm = self.servers.1.max(self.degraded.1) + CALM;
        let goals = [(Goal::Spread, steady), (Goal::FreeSpace, steady), (Goal::EvenOut, calm)];
        // The forecast's generation restarts when the planner's interval changes.
        self.space_generation = self.space_generation.min(space.generation + FRAMES_TO_SETTLE);
        // Scan again for each new forecast while a server is filling: a load peak that blocked a move may no longer be forecast.
        let filling_generation = (!space.filling.is_empty()).then_some(space.generation);
        let due_at = |time: Millis| goals.iter().filter(move |(_, from)| time >= *from);
        let is_current = self.scanned.is_some_and(|(revision, at)| {
            revision == view.revision()
                && now < at + RESCAN_INTERVAL
                && due_at(at).count() == due_at(now).count()
        });
        // The forecast can change while the state does not, so scans repeat until no filling server has a replica that can move.
        if is_current && filling_generation == self.filling_generation && !self.wants_space {
            return None;
        }
        self.filling_generation = filling_generation;
        let due: Vec<_> = due_at(now).map(|&(goal, _)| goal).collect();
        self.scanned = Some((view.revision(), now));

        let overview = fleet.overview().clone();
        let candidates = roster::spares(state, &overview, now);
        let stored_bytes = |segment| telemetry.stored_bytes(segment);
        let mut drains = rebalance::blocked_drains(state, &candidates, &stored_bytes);
        drains.extend(erasure::status::blocked_drains(state, &candidates));
        warnings.set(Finding::DrainBlocked, drains);
        warnings.set(Finding::ReplicasShareHost, rebalance::shared_hosts(state));
        warnings.set(Finding::FailureDomainShared, spread::findings(state));
        let blocked = rebalance::filling::blocked(state, &overview, now, &stored_bytes);
        self.wants_space = blocked.len() < space.filling.len();
        warnings.set(Finding::NodeFilling, blocked);
        if self.is_paused(now, BACKOFF) {
            return None;
        }
        let is_settled = space.generation >= self.space_generation;
        let may_start =
            |goal: &Goal| may_start(state, *goal) && (*goal != Goal::FreeSpace || is_settled);
        let plan = |goal| rebalance::plan(state, &overview, now, goal, &stored_bytes);
        for goal in due.into_iter().filter(may_start) {
            let request = plan(goal);
            if goal == Goal::EvenOut {
                let is_peak = |server| predictor.is_peak(server, now);
                let meets_peak = request.as_ref().is_some_and(|r| involves(state, r, is_peak));
                if self.defers(meets_peak, now) {
                    continue;
                }
            }
            if request.is_some() {
                return request.map(Work::Migration);
            }
        }
        if now < steady.max(self.fragments.1) {
            return None;
        }
        let commands = fragments::plan(state, &candidates);
        // The planner repeats a move only if the previous attempt was abandoned.
        if Some(commands.first()?) == self.fragments.0.as_ref() {
            self.fragments = (None, now + SHORT_BACKOFF);
            return None;
        }
        Some(Work::Fragments(commands))
    }

    /// Whether [`Goal::EvenOut`] waits for lower load. The wait is bounded, because the servers involved may never be
    /// lightly loaded at the same time.
    fn defers(&mut self, meets_peak: bool, now: Millis) -> bool {
        self.deferred_since = meets_peak.then(|| self.deferred_since.unwrap_or(now));
        self.deferred_since.is_some_and(|since| Duration::from_millis(now - since) < DEFERRAL_MAX)
    }
}

/// Whether a source or a destination of the migration satisfies `matches`.
fn involves(state: &ClusterState, request: &Request, matches: impl Fn(ServerId) -> bool) -> bool {
    let Destination::Exact(targets) = &request.destination else { return false };
    targets.iter().any(|(&index, targets)| {
        let record = state.segment(SegmentId { volume: request.spec.volume, index });
        let sources = record.into_iter().flat_map(|record| &record.members);
        sources.map(|member| member.server).chain(targets.iter().copied()).any(&matches)
    })
}

/// Rebalancing migrations run one at a time, unless servers are nearly full. `EvenOut` also waits for migrations of any
/// other kind.
fn may_start(state: &ClusterState, goal: Goal) -> bool {
    let running = &state.migrations.running;
    let own = running.iter().filter(|(_, row)| row.spec.reason == Reason::Rebalance).count();
    match goal {
        Goal::Shed => own < SHEDDING_MAX,
        Goal::Spread | Goal::FreeSpace => own == 0,
        Goal::EvenOut => running.len() == 0,
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::ids::{ServerId, VolumeId};

    use super::*;
    use crate::{
        schedule::migration::{
            request::{self, Destination},
            tests::Model,
        },
        state::migration::Spec,
    };

    #[test]
    fn space_rebalancing_waits_for_a_trough_until_its_deadline() {
        let mut rebalancer = Rebalancer::default();
        let late = DEFERRAL_MAX.as_millis() as Millis;
        let scans = [(true, 0), (true, late - 1), (true, late), (false, late), (true, late)];
        let deferred = scans.map(|(meets_peak, now)| rebalancer.defers(meets_peak, now));
        assert_eq!(deferred, [true, true, false, false, true]);
    }

    #[test]
    fn urgent_goals_do_not_wait_for_another_migration() {
        for (reason, expected) in [(Reason::Predicted, true), (Reason::Rebalance, false)] {
            let Model { mut log, overview, now, .. } = Model::new(4, 1);
            let request = Request {
                spec: Spec {
                    volume: VolumeId(1),
                    reason,
                    decision: None,
                    probation_ms: 0,
                    request: 0,
                },
                actor: String::new(),
                destination: Destination::Servers([2, 3, 4].map(ServerId).into()),
                segments: None,
                primary: None,
            };
            let start = request::plan(&log.state, &overview, now, &request, &|_| None).unwrap();
            log.run(Command::Migration(Op::Start(start))).unwrap();
            let found = [Goal::Shed, Goal::Spread, Goal::FreeSpace, Goal::EvenOut]
                .map(|goal| may_start(&log.state, goal));
            assert_eq!(found, [true, expected, expected, false]);
            let is_urgent = |id| crate::schedule::migration::is_urgent_on(&log.state, ServerId(id));
            assert_eq!(((1..=4).any(is_urgent), is_urgent(5)), (expected, false));
        }
    }
}
