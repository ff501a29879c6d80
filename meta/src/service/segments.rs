//! Segments: placement, set changes, reports.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tidewater_proto::{
    ids::{Epoch, ReplicaId, SegmentId, ServerId, SessionId, Token, VolumeId},
    record::{SegmentRecord, SetChange},
    rpc,
};

use super::{run_to_completion, wire};
use crate::{
    config::MetaConfig,
    consensus::{Consensus, Failure, Reply},
    leader::absence::AbsenceLeases,
    raft::live::View,
    reports::Fleet,
    schedule::{connected, roster},
    state::{
        apply::segments::is_news,
        command::{Active, ChangeSet, Command, CreateSegment},
        outcome::Rejected,
    },
    sync::lock,
};

/// Time allowed for a primary to activate.
const ACTIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Placement attempts before failing, which gives newly registered servers time to start.
const PLACE_TRIES: u32 = 20;
/// Initial attempts that require a full replica set. Later attempts accept fewer servers.
const FULL_SET_TRIES: u32 = 5;
const PLACE_PAUSE: Duration = Duration::from_millis(100);
/// A placement waits for probes for at most this many pauses, a little longer than clients have to answer.
const PROBE_CHECKS: u32 = 90;
const PROBE_PAUSE: Duration = Duration::from_millis(50);
const LIST_DEFAULT: u32 = 4_096;
/// Maximum number of segments per reply.
const LIST_MAX: u32 = 16_384;

pub(super) fn id(volume: u64, index: u32) -> SegmentId {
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
    let consensus = Arc::clone(consensus);
    let config = Arc::clone(config);
    let fleet = Arc::clone(fleet);
    let absence = Arc::clone(absence);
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
        await_probes(consensus, fleet, segment.volume).await;
        let servers = place_soon(consensus, config, fleet, segment).await?;
        let _in_flight = InFlight { fleet, segment };
        create(consensus, absence, CreateSegment { segment, servers }, SessionId(request.session))
            .await?;
    }
    active(consensus, segment).await
}

/// Waits for the first probes of new servers, and in a partition for the volume's clients to show their side.
async fn await_probes(consensus: &Consensus, fleet: &Fleet, volume: VolumeId) {
    let is_ready = || {
        connected::prepare(
            &consensus.view().state,
            &mut fleet.overview().detector,
            volume,
            consensus.now(),
        )
    };
    for _ in 0..PROBE_CHECKS {
        if is_ready() {
            return;
        }
        tokio::time::sleep(PROBE_PAUSE).await;
    }
}

/// A guard that ends the accounting of a placement that [`place`] has decided.
struct InFlight<'a> {
    fleet: &'a Fleet,
    segment: SegmentId,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.fleet.overview().reservations.placing.remove(&self.segment);
    }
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
            let mut leases = lock(absence);
            let now = consensus.now();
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
        let mut leases = lock(absence);
        let now = consensus.now();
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
    let mut overview = fleet.overview();
    // A repeated request must not count the segment twice.
    if let Some(servers) = overview.reservations.placing.get(&segment) {
        return Ok(servers.clone());
    }
    let servers = roster::place_for(
        &view.state,
        &overview,
        consensus.now(),
        volume,
        segment.index,
        full,
        config.place_by_load,
    )?;
    overview.forecasts.headroom.record_placement(segment, &servers);
    overview.reservations.placing.insert(segment, servers.clone());
    Ok(servers)
}

pub(super) async fn active(consensus: &Consensus, segment: SegmentId) -> Reply<rpc::Segment> {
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
pub(super) async fn change_as_asked(
    consensus: &Consensus,
    (segment, expected_epoch): (SegmentId, Epoch),
    change: SetChange,
    actor: String,
    reason: &str,
) -> Reply<()> {
    let actor = wire::actor(&actor);
    let proposer = None;
    let reason = reason.to_owned();
    let args = ChangeSet { segment, expected_epoch, change, proposer, actor, reason };
    consensus.propose(Command::ChangeSet(args)).await?;
    Ok(())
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
        let cooldown_ms = consensus.view().state.predict_settings().cooldown_ms;
        let wall_ms = consensus.wall_ms();
        let moved = &mut fleet.overview().moved_by_operator;
        moved.retain(|_, at_ms| at_ms.abs_diff(wall_ms) < cooldown_ms);
        moved.insert(segment, wall_ms);
    }
    if member.replica != current.primary {
        let change = SetChange::Handover { to: member.replica };
        let at = (segment, current.epoch);
        let reason = "asked to move the primary";
        change_as_asked(consensus, at, change, request.actor, reason).await?;
    }
    active(consensus, segment).await
}
