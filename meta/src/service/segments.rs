//! Segments: placement, set changes, reports.

use std::{sync::Arc, time::Duration};

use tidewater_proto::{
    ids::{Epoch, ReplicaId, SegmentId, ServerId, SessionId, Token, VolumeId},
    record::{Member, SegmentRecord, SetChange},
    rpc,
};
use tokio::time::timeout;

use super::wire;
use crate::{
    consensus::failure::Failure,
    health::detector::Liveness,
    node::Node,
    raft::live::View,
    schedule::fleet,
    state::{
        apply::segments::is_news,
        command::{Active, ChangeSet, Command, CreateSegment},
        outcome::Rejected,
    },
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

pub(super) fn record(view: &View, segment: SegmentId) -> Result<Arc<SegmentRecord>, Failure> {
    let found = view.state.segment(segment).cloned();
    found.ok_or(Failure::Rejected(Rejected::UnknownSegment { segment }))
}

/// Places the segment if necessary and waits until its primary is active.
pub(super) async fn ensure(
    node: &Node,
    request: rpc::SegmentRequest,
) -> Result<rpc::Segment, Failure> {
    node.linearized().await?;
    node.check_decides()?;
    let segment = id(request.volume, request.index);
    let placed = node.live.read().state.segment(segment).is_some();
    if !placed {
        let servers = place_soon(node, segment).await?;
        create(node, CreateSegment { segment, servers }, SessionId(request.session)).await?;
    }
    active(node, segment).await
}

/// A guard that blocks absence leases on a volume during a placement.
struct Placing<'a> {
    node: &'a Node,
    volume: VolumeId,
    /// Whether the outcome is known. If not, leases stay blocked until the next term.
    settled: bool,
}

impl<'a> Placing<'a> {
    fn begin(node: &'a Node, volume: VolumeId) -> Self {
        node.absence().begin(volume);
        Self { node, volume, settled: true }
    }
}

impl Drop for Placing<'_> {
    fn drop(&mut self) {
        self.node.absence().end(self.volume, self.settled);
    }
}

/// Commits a placement after other sessions' absence leases have expired.
async fn create(node: &Node, args: CreateSegment, session: SessionId) -> Result<(), Failure> {
    let volume = args.segment.volume;
    let mut placing = Placing::begin(node, volume);
    loop {
        let term = node.linearized().await?;
        let wait_ms = {
            let (mut absence, now) = (node.absence(), node.now());
            absence.lead(term, now);
            absence.wait_ms(volume, session, now)
        };
        if wait_ms == 0 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(wait_ms)).await;
    }
    placing.settled = false;
    let created = node.propose(Command::CreateSegment(args)).await;
    placing.settled = matches!(created, Ok(_) | Err(Failure::Rejected(_)));
    created.map(|_| ())
}

/// Returns a segment's record, or an absence lease if the segment is not placed.
pub(super) async fn find(
    node: &Node,
    request: rpc::SegmentRequest,
) -> Result<rpc::FindSegmentReply, Failure> {
    let term = node.linearized().await?;
    node.check_decides()?;
    let segment = id(request.volume, request.index);
    // During a handover, one side's lease would delay the other side's first write to a segment.
    let is_moving = node.live.read().state.incoming(segment.volume).is_some();
    // Grant the lease before the lookup, so that any later placement sees it.
    let absent_ms = if is_moving {
        0
    } else {
        let (mut absence, now) = (node.absence(), node.now());
        absence.lead(term, now);
        absence.grant(segment.volume, SessionId(request.session), now)
    };
    let view = node.live.read();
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
async fn place_soon(node: &Node, segment: SegmentId) -> Result<Vec<ServerId>, Failure> {
    for tries in 0..PLACE_TRIES {
        match place(node, segment, tries < FULL_SET_TRIES) {
            Err(Failure::Unplaced(_)) => tokio::time::sleep(PLACE_PAUSE).await,
            placed => return placed,
        }
    }
    place(node, segment, false)
}

fn place(node: &Node, segment: SegmentId, full: bool) -> Result<Vec<ServerId>, Failure> {
    let view = node.live.read();
    let volume = view.state.volumes.get(&segment.volume);
    let volume = volume.ok_or(Rejected::UnknownVolumeId { id: segment.volume })?;
    let mut detector = node.detector();
    let servers = fleet::place_for(
        &view.state,
        &detector,
        node.now(),
        volume,
        segment.index,
        full,
        node.config.place_by_load,
    )?;
    detector.headroom_mut().record_placement(segment, &servers);
    Ok(servers)
}

async fn active(node: &Node, segment: SegmentId) -> Result<rpc::Segment, Failure> {
    let ready = |view: &View| match record(view, segment) {
        Ok(record) => record.is_active().then(|| Ok(record.as_ref().into())),
        Err(gone) => Some(Err(gone)),
    };
    node.wait_until(ACTIVE_TIMEOUT, "the primary to activate", ready).await?
}

/// Lists segments on any node. Unless `linearizable` is set the result may be stale, which clients discover
/// when a chunkserver rejects a request.
pub(super) async fn list(
    node: &Node,
    request: &rpc::ListSegmentsRequest,
) -> Result<rpc::ListSegmentsReply, Failure> {
    if request.linearizable {
        node.linearized().await?;
    }
    node.check_decides()?;
    let limit = if request.limit == 0 { LIST_DEFAULT } else { request.limit.min(LIST_MAX) };
    let view = node.live.read();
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
    node: &Node,
    request: rpc::ReportActiveRequest,
) -> Result<rpc::Empty, Failure> {
    node.linearized().await?;
    node.check_decides()?;
    let server = ServerId(request.server);
    let reports = request.reports.iter().map(|r| Active {
        segment: id(r.volume, r.index),
        epoch: Epoch(r.epoch),
        token: Token(r.token),
    });
    let news: Vec<_> = {
        let view = node.live.read();
        let known =
            |r: &Active| view.state.segment(r.segment).is_some_and(|c| is_news(c, server, r));
        reports.filter(known).collect()
    };
    if !news.is_empty() {
        node.propose(Command::ReportActive { server, reports: news }).await?;
    }
    Ok(rpc::Empty {})
}

pub(super) async fn report_deleted(
    node: &Node,
    request: rpc::ReportDeletedRequest,
) -> Result<rpc::Empty, Failure> {
    let server = ServerId(request.server);
    let copy = |r: &rpc::DeletedReport| (id(r.volume, r.index), ReplicaId(r.replica));
    let copies: Vec<_> = request.reports.iter().map(copy).collect();
    if !copies.is_empty() {
        node.propose(Command::ReportDeleted { server, copies }).await?;
    }
    Ok(rpc::Empty {})
}

/// Proposes an operator's replica set change. An empty `actor` defaults to "operator".
async fn change_as_asked(
    node: &Node,
    (segment, expected_epoch): (SegmentId, Epoch),
    change: SetChange,
    actor: String,
    reason: &str,
) -> Result<(), Failure> {
    let actor = if actor.is_empty() { "operator".to_owned() } else { actor };
    let (proposer, reason) = (None, reason.to_owned());
    let args = ChangeSet { segment, expected_epoch, change, proposer, actor, reason };
    node.propose(Command::ChangeSet(args)).await?;
    Ok(())
}

/// Forces an unavailable segment to continue from the replica on one server.
pub(super) async fn force(
    node: &Node,
    request: rpc::ForceSegmentRequest,
) -> Result<rpc::Segment, Failure> {
    node.linearized().await?;
    node.check_decides()?;
    let segment = id(request.volume, request.index);
    let server = ServerId(request.keep_server);
    let current = record(&node.live.read(), segment)?;
    let was_alone = matches!(&current.members[..], [last] if last.server == server);
    if !was_alone {
        give_up_others(node, &current, &request).await?;
    }
    // The kept server may still be down, but one that is merely suspect is expected to activate.
    if request.damaged || was_alone && !is_dead(node, server) {
        await_last(node, segment, &request).await?;
    }
    Ok(record(&node.live.read(), segment)?.as_ref().into())
}

fn is_alive(node: &Node, server: ServerId) -> bool {
    node.detector().judge(server, node.now()) == Liveness::Alive
}

fn is_dead(node: &Node, server: ServerId) -> bool {
    node.detector().judge(server, node.now()).is_dead()
}

/// Waits briefly for activation, which fails if a live server has lost its replica.
async fn becomes_active(node: &Node, segment: SegmentId) -> bool {
    matches!(timeout(FORCE_TIMEOUT, active(node, segment)).await, Ok(Ok(_)))
}

/// Waits for the only member to activate. If it does not and `damaged` is set, salvages its remaining data.
async fn await_last(
    node: &Node,
    segment: SegmentId,
    request: &rpc::ForceSegmentRequest,
) -> Result<(), Failure> {
    let kept = ServerId(request.keep_server);
    if becomes_active(node, segment).await || !request.damaged && is_dead(node, kept) {
        return Ok(());
    }
    if request.damaged {
        let current = record(&node.live.read(), segment)?;
        let change = SetChange::Force { keep: current.primary, damaged: true };
        let (at, actor) = ((segment, current.epoch), request.actor.clone());
        change_as_asked(node, at, change, actor, &request.reason).await?;
        // Salvage can fail too, if no data remains.
        if !is_alive(node, kept) || becomes_active(node, segment).await {
            return Ok(());
        }
    }
    Err(Failure::KeptIsLost { kept })
}

/// Reduces the replica set to the replica that the operator chose to keep.
async fn give_up_others(
    node: &Node,
    before: &SegmentRecord,
    request: &rpc::ForceSegmentRequest,
) -> Result<(), Failure> {
    let (segment, server) = (before.segment, ServerId(request.keep_server));
    let is_there = |m: &Member| m.server == server || is_alive(node, m.server);
    if before.members.iter().all(is_there) && becomes_active(node, segment).await {
        return Err(Failure::AllAlive);
    }
    let current = record(&node.live.read(), segment)?;
    let learners = current.learners.iter().filter(|learner| !learner.fresh);
    let mut copies = current.members.iter().chain(&current.former).chain(learners);
    let kept = copies.find(|member| member.server == server);
    let keep = kept.ok_or(Rejected::UnknownServer { server })?.replica;
    // Every member holds all acknowledged writes, because a member that loses data is removed. The last
    // member cannot be removed, so check whether it has reported a loss.
    let is_lost = match &current.members[..] {
        [last] => !current.is_active() && node.lost().contains(segment, last.replica),
        _ => false,
    };
    let is_better = |m: &&Member| match current.member(keep) {
        Some(kept) => m.replica != keep && is_alive(node, m.server) && !is_alive(node, kept.server),
        // A suspect member may only be late, and is still better than a non-member.
        None => !is_dead(node, m.server),
    };
    if let Some(better) = current.members.iter().find(is_better).filter(|_| !is_lost) {
        return Err(Failure::BetterReplica { better: better.server });
    }
    let change = SetChange::Force { keep, damaged: false };
    let (at, actor) = ((segment, current.epoch), request.actor.clone());
    change_as_asked(node, at, change, actor, &request.reason).await
}

pub(super) async fn move_primary(
    node: &Node,
    request: rpc::MovePrimaryRequest,
) -> Result<rpc::Segment, Failure> {
    node.linearized().await?;
    node.check_decides()?;
    let segment = id(request.volume, request.index);
    let current = record(&node.live.read(), segment)?;
    let server = ServerId(request.to_server);
    let member = current.members.iter().find(|m| m.server == server);
    let member = member.ok_or(Rejected::UnknownServer { server })?;
    if member.replica != current.primary {
        let change = SetChange::Handover { to: member.replica };
        let (at, reason) = ((segment, current.epoch), "asked to move the primary");
        change_as_asked(node, at, change, request.actor, reason).await?;
    }
    active(node, segment).await
}
