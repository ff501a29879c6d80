//! Segments: placement, set changes, reports.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tidewater_proto::{
    ids::{Epoch, ReplicaId, SegmentId, ServerId, SessionId, Token, VolumeId},
    record::{Member, SegmentRecord, SetChange},
    rpc,
};
use tokio::time::timeout;

use super::{run_to_completion, wire};
use crate::{
    config::MetaConfig,
    consensus::{Consensus, Failure, Reply},
    health::detector::Liveness,
    leader::absence::AbsenceLeases,
    raft::live::View,
    reports::Fleet,
    schedule::fleet,
    state::{
        apply::segments::is_news,
        command::{Active, ChangeSet, Command, CreateSegment},
        outcome::Rejected,
    },
    sync::lock,
};

/// Time allowed for a primary to activate.
const ACTIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a force request waits for the segment to activate. Well below the client's RPC timeout.
const FORCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Placement attempts before failing, which gives newly registered servers time to start.
const PLACE_TRIES: u32 = 20;
/// Initial attempts that require a full replica set. Later attempts accept fewer servers.
const FULL_SET_TRIES: u32 = 5;
const PLACE_PAUSE: Duration = Duration::from_millis(100);
const LIST_DEFAULT: u32 = 4_096;
/// Maximum number of segments per reply.
const LIST_MAX: u32 = 16_384;

fn id(volume: u64, index: u32) -> SegmentId {
    SegmentId { volume: VolumeId(volume), index }
}

pub(super) fn record(view: &View, segment: SegmentId) -> Reply<Arc<SegmentRecord>> {
    let found = view.state.segment(segment).cloned();
    found.ok_or(Failure::Rejected(Rejected::UnknownSegment { segment }))
}

pub(super) async fn ensure_segment(
    consensus: &Arc<Consensus>,
    config: &Arc<MetaConfig>,
    fleet: &Arc<Fleet>,
    absence: &Arc<Mutex<AbsenceLeases>>,
    request: rpc::SegmentRequest,
) -> Reply<rpc::Segment> {
    let (consensus, config) = (Arc::clone(consensus), Arc::clone(config));
    let (fleet, absence) = (Arc::clone(fleet), Arc::clone(absence));
    // Cancelling a placement midway would leave its outcome unknown and block absence leases.
    run_to_completion(async move { ensure(&consensus, &config, &fleet, &absence, request).await })
        .await
}

/// Places the segment if necessary and waits until its primary is active.
async fn ensure(
    consensus: &Consensus,
    config: &MetaConfig,
    fleet: &Fleet,
    absence: &Mutex<AbsenceLeases>,
    request: rpc::SegmentRequest,
) -> Reply<rpc::Segment> {
    consensus.authoritative().await?;
    let segment = id(request.volume, request.index);
    let placed = consensus.view().state.segment(segment).is_some();
    if !placed {
        let servers = place_soon(consensus, config, fleet, segment).await?;
        create(consensus, absence, CreateSegment { segment, servers }, SessionId(request.session))
            .await?;
    }
    active(consensus, segment).await
}

/// A guard that blocks absence leases on a volume during a placement.
struct Placing<'a> {
    absence: &'a Mutex<AbsenceLeases>,
    volume: VolumeId,
    /// Whether the outcome is known. If not, leases stay blocked until the next term.
    settled: bool,
}

impl<'a> Placing<'a> {
    fn begin(absence: &'a Mutex<AbsenceLeases>, volume: VolumeId) -> Self {
        lock(absence).begin(volume);
        Self { absence, volume, settled: true }
    }
}

impl Drop for Placing<'_> {
    fn drop(&mut self) {
        lock(self.absence).end(self.volume, self.settled);
    }
}

/// Commits a placement after other sessions' absence leases have expired.
async fn create(
    consensus: &Consensus,
    absence: &Mutex<AbsenceLeases>,
    args: CreateSegment,
    session: SessionId,
) -> Reply<()> {
    let volume = args.segment.volume;
    let mut placing = Placing::begin(absence, volume);
    loop {
        let term = consensus.linearized().await?;
        let wait_ms = {
            let (mut leases, now) = (lock(absence), consensus.now());
            leases.lead(term, now);
            leases.wait_ms(volume, session, now)
        };
        if wait_ms == 0 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(wait_ms)).await;
    }
    placing.settled = false;
    let created = consensus.propose(Command::CreateSegment(args)).await;
    placing.settled = matches!(created, Ok(_) | Err(Failure::Rejected(_)));
    created.map(|_| ())
}

/// Returns a segment's record, or an absence lease if the segment is not placed.
pub(super) async fn find_segment(
    consensus: &Consensus,
    absence: &Mutex<AbsenceLeases>,
    request: rpc::SegmentRequest,
) -> Reply<rpc::FindSegmentReply> {
    let term = consensus.authoritative().await?;
    let segment = id(request.volume, request.index);
    // During a handover, one side's lease would delay the other side's first write to a segment.
    let is_moving = consensus.view().state.incoming(segment.volume).is_some();
    // Grant the lease before the lookup, so that any later placement sees it.
    let absent_ms = if is_moving {
        0
    } else {
        let (mut leases, now) = (lock(absence), consensus.now());
        leases.lead(term, now);
        leases.grant(segment.volume, SessionId(request.session), now)
    };
    let view = consensus.view();
    if !view.state.volumes.contains(&segment.volume) {
        return Err(Rejected::UnknownVolumeId { id: segment.volume }.into());
    }
    let next = view.state.segments_of(segment.volume, segment.index).next();
    Ok(match next {
        Some(record) if record.segment == segment => rpc::FindSegmentReply {
            segment: Some(record.as_ref().into()),
            servers: wire::addresses_of(&view.state, std::iter::once(record.as_ref())),
            ..rpc::FindSegmentReply::default()
        },
        next => rpc::FindSegmentReply {
            absent_before: next.map_or(u32::MAX, |record| record.segment.index),
            absent_ms,
            ..rpc::FindSegmentReply::default()
        },
    })
}

/// Places the segment, waiting a little for servers that are just starting.
async fn place_soon(
    consensus: &Consensus,
    config: &MetaConfig,
    fleet: &Fleet,
    segment: SegmentId,
) -> Reply<Vec<ServerId>> {
    for tries in 0..PLACE_TRIES {
        match place(consensus, config, fleet, segment, tries < FULL_SET_TRIES) {
            Err(Failure::Unplaced(_)) => tokio::time::sleep(PLACE_PAUSE).await,
            placed => return placed,
        }
    }
    place(consensus, config, fleet, segment, false)
}

fn place(
    consensus: &Consensus,
    config: &MetaConfig,
    fleet: &Fleet,
    segment: SegmentId,
    full: bool,
) -> Reply<Vec<ServerId>> {
    let view = consensus.view();
    let volume = view.state.volumes.get(&segment.volume);
    let volume = volume.ok_or(Rejected::UnknownVolumeId { id: segment.volume })?;
    let mut detector = fleet.detector();
    let servers = fleet::place_for(
        &view.state,
        &detector,
        consensus.now(),
        volume,
        segment.index,
        full,
        config.place_by_load,
    )?;
    detector.headroom_mut().record_placement(segment, &servers);
    Ok(servers)
}

async fn active(consensus: &Consensus, segment: SegmentId) -> Reply<rpc::Segment> {
    let ready = |view: &View| match record(view, segment) {
        Ok(record) => record.is_active().then(|| Ok(record.as_ref().into())),
        Err(gone) => Some(Err(gone)),
    };
    consensus.wait_until(ACTIVE_TIMEOUT, "the primary to activate", ready).await?
}

/// Lists segments on any node. Unless `linearizable` is set the result may be stale, which clients discover
/// when a chunkserver rejects a request.
pub(super) async fn list_segments(
    consensus: &Consensus,
    request: rpc::ListSegmentsRequest,
) -> Reply<rpc::ListSegmentsReply> {
    if request.linearizable {
        consensus.linearized().await?;
    }
    consensus.check_decides()?;
    let limit = if request.limit == 0 { LIST_DEFAULT } else { request.limit.min(LIST_MAX) };
    let view = consensus.view();
    let records: Vec<_> = view
        .state
        .segments_of(VolumeId(request.volume), request.first)
        .take(limit as usize)
        .collect();
    Ok(rpc::ListSegmentsReply {
        servers: wire::addresses_of(&view.state, records.iter().map(AsRef::as_ref)),
        segments: records.into_iter().map(|record| record.as_ref().into()).collect(),
    })
}

pub(super) async fn report_active(
    consensus: &Consensus,
    request: rpc::ReportActiveRequest,
) -> Reply<rpc::Empty> {
    consensus.authoritative().await?;
    let server = ServerId(request.server);
    let reports = request.reports.iter().map(|r| Active {
        segment: id(r.volume, r.index),
        epoch: Epoch(r.epoch),
        token: Token(r.token),
    });
    let news: Vec<_> = {
        let view = consensus.view();
        let known =
            |r: &Active| view.state.segment(r.segment).is_some_and(|c| is_news(c, server, r));
        reports.filter(known).collect()
    };
    if !news.is_empty() {
        consensus.propose(Command::ReportActive { server, reports: news }).await?;
    }
    Ok(rpc::Empty {})
}

pub(super) async fn report_deleted(
    consensus: &Consensus,
    request: rpc::ReportDeletedRequest,
) -> Reply<rpc::Empty> {
    let server = ServerId(request.server);
    let copy = |r: &rpc::DeletedReport| (id(r.volume, r.index), ReplicaId(r.replica));
    let copies: Vec<_> = request.reports.iter().map(copy).collect();
    if !copies.is_empty() {
        consensus.propose(Command::ReportDeleted { server, copies }).await?;
    }
    Ok(rpc::Empty {})
}

/// Proposes an operator's replica set change. An empty `actor` defaults to "operator".
async fn change_as_asked(
    consensus: &Consensus,
    (segment, expected_epoch): (SegmentId, Epoch),
    change: SetChange,
    actor: String,
    reason: &str,
) -> Reply<()> {
    let actor = wire::actor(&actor);
    let (proposer, reason) = (None, reason.to_owned());
    let args = ChangeSet { segment, expected_epoch, change, proposer, actor, reason };
    consensus.propose(Command::ChangeSet(args)).await?;
    Ok(())
}

/// Forces an unavailable segment to continue from the replica on one server.
pub(super) async fn force_segment(
    consensus: &Consensus,
    fleet: &Fleet,
    request: rpc::ForceSegmentRequest,
) -> Reply<rpc::Segment> {
    consensus.authoritative().await?;
    let segment = id(request.volume, request.index);
    let server = ServerId(request.keep_server);
    let current = record(&consensus.view(), segment)?;
    let was_alone = matches!(&current.members[..], [last] if last.server == server);
    if !was_alone {
        give_up_others(consensus, fleet, &current, &request).await?;
    }
    // The kept server may still be down, but one that is merely suspect is expected to activate.
    if request.damaged || was_alone && !is_dead(consensus, fleet, server) {
        await_last(consensus, fleet, segment, &request).await?;
    }
    Ok(record(&consensus.view(), segment)?.as_ref().into())
}

fn is_alive(consensus: &Consensus, fleet: &Fleet, server: ServerId) -> bool {
    fleet.detector().judge(server, consensus.now()) == Liveness::Alive
}

fn is_dead(consensus: &Consensus, fleet: &Fleet, server: ServerId) -> bool {
    fleet.detector().judge(server, consensus.now()).is_dead()
}

/// Waits briefly for activation, which fails if a live server has lost its replica.
async fn becomes_active(consensus: &Consensus, segment: SegmentId) -> bool {
    matches!(timeout(FORCE_TIMEOUT, active(consensus, segment)).await, Ok(Ok(_)))
}

/// Waits for the only member to activate. If it does not and `damaged` is set, salvages its remaining data.
async fn await_last(
    consensus: &Consensus,
    fleet: &Fleet,
    segment: SegmentId,
    request: &rpc::ForceSegmentRequest,
) -> Reply<()> {
    let kept = ServerId(request.keep_server);
    if becomes_active(consensus, segment).await
        || !request.damaged && is_dead(consensus, fleet, kept)
    {
        return Ok(());
    }
    if request.damaged {
        let current = record(&consensus.view(), segment)?;
        let change = SetChange::Force { keep: current.primary, damaged: true };
        let (at, actor) = ((segment, current.epoch), request.actor.clone());
        change_as_asked(consensus, at, change, actor, &request.reason).await?;
        // Salvage can fail too, if no data remains.
        if !is_alive(consensus, fleet, kept) || becomes_active(consensus, segment).await {
            return Ok(());
        }
    }
    Err(Failure::KeptIsLost { kept })
}

/// Reduces the replica set to the replica that the operator chose to keep.
async fn give_up_others(
    consensus: &Consensus,
    fleet: &Fleet,
    before: &SegmentRecord,
    request: &rpc::ForceSegmentRequest,
) -> Reply<()> {
    let (segment, server) = (before.segment, ServerId(request.keep_server));
    let is_there = |m: &Member| m.server == server || is_alive(consensus, fleet, m.server);
    if before.members.iter().all(is_there) && becomes_active(consensus, segment).await {
        return Err(Failure::AllAlive);
    }
    let current = record(&consensus.view(), segment)?;
    let learners = current.learners.iter().filter(|learner| !learner.fresh);
    let mut copies = current.members.iter().chain(&current.former).chain(learners);
    let kept = copies.find(|member| member.server == server);
    let keep = kept.ok_or(Rejected::UnknownServer { server })?.replica;
    // Every member holds all acknowledged writes, because a member that loses data is removed. The last
    // member cannot be removed, so check whether it has reported a loss.
    let is_lost = match &current.members[..] {
        [last] => !current.is_active() && fleet.lost().contains(segment, last.replica),
        _ => false,
    };
    let is_better = |m: &&Member| match current.member(keep) {
        Some(kept) => {
            m.replica != keep
                && is_alive(consensus, fleet, m.server)
                && !is_alive(consensus, fleet, kept.server)
        }
        // A suspect member may only be late, and is still better than a non-member.
        None => !is_dead(consensus, fleet, m.server),
    };
    if let Some(better) = current.members.iter().find(is_better).filter(|_| !is_lost) {
        return Err(Failure::BetterReplica { better: better.server });
    }
    let change = SetChange::Force { keep, damaged: false };
    let (at, actor) = ((segment, current.epoch), request.actor.clone());
    change_as_asked(consensus, at, change, actor, &request.reason).await
}

pub(super) async fn move_primary(
    consensus: &Consensus,
    fleet: &Fleet,
    request: rpc::MovePrimaryRequest,
) -> Reply<rpc::Segment> {
    consensus.authoritative().await?;
    let segment = id(request.volume, request.index);
    let current = record(&consensus.view(), segment)?;
    let server = ServerId(request.to_server);
    let member = current.members.iter().find(|m| m.server == server);
    let member = member.ok_or(Rejected::UnknownServer { server })?;
    {
        let (cooldown_ms, wall_ms) =
            (consensus.view().state.predict_settings().cooldown_ms, consensus.wall_ms());
        let moved = &mut fleet.detector().moved_by_operator;
        moved.retain(|_, at_ms| at_ms.abs_diff(wall_ms) < cooldown_ms);
        moved.insert(segment, wall_ms);
    }
    if member.replica != current.primary {
        let change = SetChange::Handover { to: member.replica };
        let (at, reason) = ((segment, current.epoch), "asked to move the primary");
        change_as_asked(consensus, at, change, request.actor, reason).await?;
    }
    active(consensus, segment).await
}
