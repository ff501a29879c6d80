//! Handlers for forced recovery from one replica.

mod decision;

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use tidewater_proto::{
    ids::{SegmentId, ServerId, VolumeId},
    record::{SegmentRecord, SetChange},
    rpc::{self, ForceAction},
};
use tokio::time::timeout;

use self::decision::{Case, Decision, Servers, Step};
use super::{
    segments::{active, change_as_asked, id, record},
    wire,
};
use crate::{
    consensus::{Consensus, Failure, Reply},
    fleet::Liveness,
    leader::jobs::await_heartbeats,
    reports::Fleet,
    state::{ClusterState, command::Command, outcome::Rejected},
};

/// How long a force request waits for the segment to activate. Well below the client's RPC timeout.
const FORCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of segments per page of a plan.
const PLAN_MAX: usize = 1_024;
const ORDERS_MAX: usize = 256;
/// Attempts for a segment whose epoch changes between the decision and its commit.
const TRIES: u32 = 3;

fn servers(state: &ClusterState, consensus: &Consensus, fleet: &Fleet) -> Servers {
    let now = consensus.now();
    let overview = fleet.overview();
    let liveness = state.servers.iter().map(|(&id, _)| (id, overview.detector.judge(id, now)));
    Servers { liveness: liveness.collect() }
}

fn case<'a>(record: &'a SegmentRecord, servers: &'a Servers, fleet: &Fleet) -> Case<'a> {
    // A member that loses data is removed. The last member cannot be, so check whether it has reported a loss.
    let is_lost = match &record.members[..] {
        [last] => !record.is_active() && fleet.lost().contains(record.segment, last.replica),
        _ => false,
    };
    Case { record, servers, is_lost }
}

fn outcome(
    state: &ClusterState,
    record: &SegmentRecord,
    keep_server: u64,
    decision: &Reply<Decision>,
) -> rpc::ForceOutcome {
    let (action, keeps_all_writes, detail) = match decision {
        Ok(Decision { step, loss }) => (step.action(), loss.is_none(), loss.to_string()),
        Err(refusal) => (ForceAction::Refuse, false, refusal.to_string()),
    };
    let volume = state.volumes.get(&record.segment.volume);
    rpc::ForceOutcome {
        segment: Some(record.into()),
        volume_name: volume.map(|volume| volume.name.clone()).unwrap_or_default(),
        action: action.into(),
        keep_server,
        keeps_all_writes,
        detail,
    }
}

pub(super) async fn plan_force(
    consensus: &Consensus,
    fleet: &Fleet,
    request: rpc::PlanForceRequest,
) -> Reply<rpc::PlanForceReply> {
    consensus.authoritative().await?;
    // A new leader does not know yet which servers are down.
    await_heartbeats(consensus, fleet).await;
    let view = consensus.view();
    let state = &view.state;
    let servers = servers(state, consensus, fleet);
    let lost_server = (request.lost_server != 0).then_some(ServerId(request.lost_server));
    check_selection(state, &servers, VolumeId(request.volume), lost_server)?;

    let plan = |case: Case<'_>| {
        let keep = match request.keep_server {
            0 => case.best_server(request.damaged),
            named => Ok(ServerId(named)),
        };
        let keep_server = keep.as_ref().map_or(0, |server| server.0);
        let decision = keep.and_then(|server| {
            if case.needs_no_force(server) && case.record.is_active() {
                return Err(Failure::AllAlive);
            }
            case.decide(server, request.damaged)
        });
        outcome(state, case.record, keep_server, &decision)
    };
    if let Some(index) = request.index {
        let record = record(&view, id(request.volume, index))?;
        let segments = vec![plan(case(&record, &servers, fleet))];
        return Ok(rpc::PlanForceReply { segments, more: false });
    }
    let first = id(request.first_volume, request.first_index);
    let volumes = state.volumes.range(first.volume..).map(|(&volume, _)| volume);
    let volumes = volumes.filter(|volume| request.volume == 0 || volume.0 == request.volume);
    let records = volumes.flat_map(|volume| {
        state.segments_of(volume, if volume == first.volume { first.index } else { 0 })
    });
    let segments: Vec<_> = records
        .map(|record| case(record, &servers, fleet))
        .filter(|case| case.is_blocked() && lost_server.is_none_or(|lost| case.waits_for(lost)))
        .take(PLAN_MAX)
        .map(plan)
        .collect();
    Ok(rpc::PlanForceReply { more: segments.len() == PLAN_MAX, segments })
}

fn check_selection(
    state: &ClusterState,
    servers: &Servers,
    volume: VolumeId,
    lost_server: Option<ServerId>,
) -> Reply<()> {
    if volume.0 != 0 && !state.volumes.contains(&volume) {
        return Err(Rejected::UnknownVolumeId { id: volume }.into());
    }
    match lost_server {
        None if volume.0 == 0 => {
            Err(Failure::Invalid { field: "volume", reason: "a volume or a server is required" })
        }
        Some(server) if !state.servers.contains(&server) => {
            Err(Rejected::UnknownServer { server }.into())
        }
        Some(server) if !servers.is_dead(server) => {
            Err(Rejected::conflict(format!("{server} is not down, so no segment waits for it"))
                .into())
        }
        _ => Ok(()),
    }
}

pub(super) async fn force_segments(
    consensus: &Consensus,
    fleet: &Fleet,
    request: rpc::ForceSegmentsRequest,
) -> Reply<rpc::ForceSegmentsReply> {
    if request.segments.len() > ORDERS_MAX {
        return Err(Failure::Invalid { field: "segments", reason: "more than 256 at once" });
    }
    consensus.authoritative().await?;
    if request.only_blocked {
        await_heartbeats(consensus, fleet).await;
    }
    let forcing = Forcing {
        consensus,
        fleet,
        actor: &request.actor,
        reason: &request.reason,
        damaged: request.damaged,
        only_blocked: request.only_blocked,
    };
    // The segments share their waits for activation.
    let mut running = Vec::new();
    for order in &request.segments {
        running.push(forcing.run(id(order.volume, order.index), ServerId(order.keep_server)));
    }
    let decisions = join_all(running).await;

    let view = consensus.view();
    let mut segments = Vec::new();
    for (order, decision) in request.segments.iter().zip(decisions) {
        let decision = match decision {
            Err(failure) if !request.only_blocked || !is_refusal(&failure) => return Err(failure),
            decision => decision,
        };
        match record(&view, id(order.volume, order.index)) {
            Ok(now) => segments.push(outcome(&view.state, &now, order.keep_server, &decision)),
            Err(_) if request.only_blocked => {}
            Err(gone) => return Err(gone),
        }
    }
    Ok(rpc::ForceSegmentsReply { segments })
}

/// Whether `failure` concerns only its segment, rather than the leader or its quorum.
fn is_refusal(failure: &Failure) -> bool {
    matches!(
        failure,
        Failure::Rejected(_)
            | Failure::AllAlive
            | Failure::BetterReplica { .. }
            | Failure::KeptIsLost { .. }
    )
}

/// The parts of a request that its segments share.
struct Forcing<'a> {
    consensus: &'a Consensus,
    fleet: &'a Fleet,
    actor: &'a str,
    reason: &'a str,
    damaged: bool,
    only_blocked: bool,
}

impl Forcing<'_> {
    async fn run(&self, segment: SegmentId, keep: ServerId) -> Reply<Decision> {
        let before = self.record(segment)?;
        let may_activate =
            !self.only_blocked && self.judge(&before, |case| case.needs_no_force(keep));
        if may_activate && self.becomes_active(segment).await {
            return Err(Failure::AllAlive);
        }
        let mut tries = 1;
        let decision = loop {
            match self.decide_and_commit(segment, keep).await {
                Err(Failure::Rejected(Rejected::StaleEpoch { .. })) if tries < TRIES => tries += 1,
                done => break done?,
            }
        };
        let must_activate = match decision.step {
            Step::Skip | Step::Retire { .. } => false,
            Step::Force { .. } => self.damaged,
            // The kept server may still be down, but one that is merely suspect is expected to activate.
            Step::Await | Step::Done => self.damaged || !self.liveness(keep).is_dead(),
        };
        if must_activate {
            self.await_last(segment, keep).await?;
        }
        Ok(decision)
    }

    async fn decide_and_commit(&self, segment: SegmentId, keep: ServerId) -> Reply<Decision> {
        let current = self.record(segment)?;
        let decision = self.judge(&current, |case| {
            if self.only_blocked && !case.is_blocked() {
                return Ok(Decision::NOT_BLOCKED);
            }
            case.decide(keep, self.damaged)
        })?;
        match &decision.step {
            Step::Skip | Step::Await | Step::Done => {}
            &Step::Force { keep } => {
                self.change(&current, SetChange::Force { keep, damaged: false }).await?;
            }
            Step::Retire { replicas } => {
                let reason = format!("given up by {}: {}", wire::actor(self.actor), self.reason);
                for &replica in replicas {
                    let expected_epoch = current.epoch;
                    let reason = reason.clone();
                    let retire = Command::Retire { segment, replica, expected_epoch, reason };
                    self.consensus.propose(retire).await?;
                }
            }
        }
        Ok(decision)
    }

    /// Waits for the set's only member to activate. If activation fails and the request sets `damaged`, salvages that replica.
    async fn await_last(&self, segment: SegmentId, kept: ServerId) -> Reply<()> {
        if self.becomes_active(segment).await || !self.damaged && self.liveness(kept).is_dead() {
            return Ok(());
        }
        if self.damaged {
            let current = self.record(segment)?;
            let salvage = SetChange::Force { keep: current.primary, damaged: true };
            self.change(&current, salvage).await?;
            // Salvage can fail too, if no data remains.
            if self.liveness(kept) != Liveness::Alive || self.becomes_active(segment).await {
                return Ok(());
            }
        }
        Err(Failure::KeptIsLost { kept })
    }

    /// Waits briefly for activation, which fails if a live server has lost its replica.
    async fn becomes_active(&self, segment: SegmentId) -> bool {
        matches!(timeout(FORCE_TIMEOUT, active(self.consensus, segment)).await, Ok(Ok(_)))
    }

    async fn change(&self, current: &SegmentRecord, change: SetChange) -> Reply<()> {
        let at = (current.segment, current.epoch);
        change_as_asked(self.consensus, at, change, self.actor.to_owned(), self.reason).await
    }

    fn judge<T>(&self, record: &SegmentRecord, question: impl FnOnce(Case<'_>) -> T) -> T {
        let servers = servers(&self.consensus.view().state, self.consensus, self.fleet);
        question(case(record, &servers, self.fleet))
    }

    fn record(&self, segment: SegmentId) -> Reply<Arc<SegmentRecord>> {
        record(&self.consensus.view(), segment)
    }

    fn liveness(&self, server: ServerId) -> Liveness {
        self.fleet.overview().detector.judge(server, self.consensus.now())
    }
}
