//! The `Attachments` gRPC service, and what other handlers report about heartbeats.

use std::{convert::Infallible, sync::Arc, time::Duration};

use tidewater_proto::{
    feature_level::SEGMENT_PLANNING,
    ids::{SessionId, VolumeId},
    rpc::{self, attachments_server},
};

use super::{
    attachments,
    handover::{announce_handover, claim_lock, watch_handover, withdraw_handover, yield_lock},
    snapshot, unary_service, wire,
};
use crate::{
    consensus::{failure::Failure, group::Group as _},
    health::{
        detector::Millis,
        succession::{Claim, Fate},
    },
    node::Node,
    state::{
        State,
        apply::{attachments::conflict, snapshot::ancestor_attachment},
        command::{Attach, Command},
        outcome::Rejected,
        rows::AttachmentRow,
        snapshot::Op,
    },
    telemetry,
};

/// Interval at which a waiting attach call counts as a heartbeat.
const WAITING_INTERVAL: Duration = Duration::from_secs(1);
const WATCH_INTERVAL: Duration = Duration::from_millis(200);

unary_service! {
    attachments_server::Attachments, attachments_server::AttachmentsServer<Service>;
    send_heartbeats(SessionHeartbeats) -> SessionHeartbeatsReply;
    attribute_attachment(AttributeRequest) -> Empty;
    announce_handover(HandoverRequest) -> AnnounceHandoverReply;
    withdraw_handover(HandoverRequest) -> Empty;
    watch_handover(WatchHandoverRequest) -> Attachment;
    claim_lock(AttachmentRequest) -> Attachment;
    yield_lock(AttachmentRequest) -> Empty;
    open_ancestor(AncestorRequest) -> AttachReply;
    get_ancestor(AncestorRequest) -> Attachment;
    create_temporary_snapshot(CreateSnapshotRequest) -> ListSnapshotsReply;
    release_snapshot(SnapshotRequest) -> Empty;
    report_mount(MountReport) -> Empty;
}

async fn send_heartbeats(
    node: &Node,
    request: rpc::SessionHeartbeats,
) -> Result<rpc::SessionHeartbeatsReply, Failure> {
    // A deposed leader must not keep heartbeats from its successor, or report a new session as ended.
    let term = node.linearized().await?;
    node.check_decides()?;
    let ended = hear(node, term, request.cluster.clone(), &request.sessions)?;
    record_reports(node, term, &request);
    let rpc::SessionHeartbeats { mut sessions, mut usage, mut lost_writes, .. } = request;
    crate::leader::health::resources::hear_client(node, &sessions, request.resources);
    // The access rule covers only `sessions`.
    sessions.sort_unstable();
    usage.retain(|usage| sessions.binary_search(&usage.session).is_ok());
    lost_writes.retain(|session| sessions.binary_search(session).is_ok());
    node.holders().lost_writes.extend(lost_writes.into_iter().map(SessionId));
    let shares = telemetry::accept_usage(node, usage);
    Ok(rpc::SessionHeartbeatsReply { ended, shares })
}

fn record_reports(node: &Node, term: u64, request: &rpc::SessionHeartbeats) {
    let (view, mut detector, now) = (node.live.read(), node.detector(), node.now());
    detector.lead(term, now);
    detector.clients.record(&view.state, request, now);
}

/// Records the heartbeats of `sessions`, and returns those that have ended.
fn hear(node: &Node, term: u64, claimed: String, sessions: &[u64]) -> Result<Vec<u64>, Failure> {
    let state = &node.live.read().state;
    let cluster = &state.cluster().ok_or(Rejected::NoCluster)?.uuid;
    if *cluster != claimed {
        return Err(Failure::OtherCluster { claimed, actual: cluster.clone() });
    }
    let (mut holders, now, mut ended) = (node.holders(), node.now(), Vec::new());
    for session in sessions.iter().copied().map(SessionId) {
        if state.attachments.contains(&session) {
            holders.heard(term, session, now);
        } else {
            ended.push(session.0);
        }
    }
    Ok(ended)
}

async fn attribute_attachment(
    node: &Node,
    rpc::AttributeRequest { session, program, instance }: rpc::AttributeRequest,
) -> Result<rpc::Empty, Failure> {
    let to = (!program.is_empty()).then_some((program, instance));
    node.propose(Command::AttributeAttachment { session: SessionId(session), to }).await?;
    Ok(rpc::Empty {})
}

async fn report_mount(node: &Node, report: rpc::MountReport) -> Result<rpc::Empty, Failure> {
    node.linearized().await?;
    node.mounts().record(&report, node.now());
    Ok(rpc::Empty {})
}

/// Stands in for the heartbeats of a client that is waiting for its session id, until dropped.
pub(super) async fn keep_alive(node: &Node, session: SessionId) -> Infallible {
    loop {
        if let Some(term) = node.raft.led_term() {
            node.holders().heard(term, session, node.now());
        }
        tokio::time::sleep(WAITING_INTERVAL).await;
    }
}

/// The outcome of judging the attachments that a client asks to replace.
pub(super) enum Predecessors {
    /// The client may replace its `own` earlier runs, and `silent` holders.
    Gone { own: Vec<SessionId>, silent: Vec<SessionId> },
    /// The client must first probe the processes with these keys.
    Unknown(Vec<String>),
    /// A holder in the way has not been heard since the client began to wait, and may soon count as silent.
    Undecided,
}

/// Judges the attachments that `args` could replace. A client that says how long it has `waited` does its own waiting,
/// so that it can give up without leaving a request behind that would fence the holder.
pub(super) async fn predecessors(
    node: &Node,
    args: &Attach,
    never_waits: bool,
    claim: &Claim,
    waited: Option<Millis>,
) -> Result<Predecessors, Failure> {
    let since = node.now().saturating_sub(waited.unwrap_or(0));
    loop {
        let term = node.linearized().await?;
        match judge(node, term, args, claim, (!never_waits).then_some(since)) {
            Predecessors::Undecided if waited.is_none() => tokio::time::sleep(WATCH_INTERVAL).await,
            judged => return Ok(judged),
        }
    }
}

fn judge(
    node: &Node,
    term: u64,
    args: &Attach,
    claim: &Claim,
    waiting_since: Option<Millis>,
) -> Predecessors {
    let state = &node.live.read().state;
    let (holders, now) = (node.holders(), node.now());
    let live = state.volume_named(&args.volume);
    let volume = live.or_else(|| state.volume_named(args.volume.rsplit_once('@')?.0));
    let volume = volume.filter(|_| !state.index.requests.contains_key(&args.request));
    let held = || volume.into_iter().flat_map(|v| state.attachments_of(v.id));
    // The two sides of a handover are not in each other's way.
    let is_party = live.is_some_and(|v| {
        v.expects(args, node.wall_ms()) || held().any(|row| v.is_continued(row, args))
    });
    let (mut own, mut silent, mut unknown, mut is_undecided) =
        (Vec::new(), Vec::new(), Vec::new(), false);
    for row in held() {
        let silence = holders.silence(term, row, now);
        let is_own = args.take_over_own && row.holder.is_same(&args.holder);
        let by_name =
            if is_own { claim.judge(row.process.as_deref(), silence) } else { Fate::Kept };
        let conflicts = live.filter(|_| conflict(row, args.mode, args.terms.excludes_writers));
        match (by_name, claim.judge_silence(conflicts.and(silence))) {
            (Fate::Gone, _) => own.push(row.session),
            (Fate::Ask(key), _) => unknown.push(key),
            (_, Fate::Gone) => silent.push(row.session),
            (Fate::Watch, _) | (_, Fate::Watch) => {
                is_undecided |= conflicts.is_some_and(|v| !is_party || v.is_continued(row, args))
                    && waiting_since
                        .is_some_and(|since| !holders.is_heard_since(term, row.session, since));
            }
            (Fate::Kept, _) => {}
        }
    }
    if !unknown.is_empty() {
        Predecessors::Unknown(unknown)
    } else if is_undecided {
        Predecessors::Undecided
    } else {
        Predecessors::Gone { own, silent }
    }
}

/// Fills in the heartbeat ages of attachments that were read from `state`.
pub(super) fn add_ages<'a>(
    node: &Node,
    state: &State,
    attachments: impl IntoIterator<Item = &'a mut rpc::Attachment>,
) {
    let term = node.raft.led_term().unwrap_or_default();
    let (holders, now) = (node.holders(), node.now());
    for attachment in attachments {
        let row = state.attachments.get(&SessionId(attachment.session));
        attachment.heartbeat_age_ms = row.and_then(|row| holders.age(term, row, now));
    }
}

/// Adds what is known about the holder's heartbeat or handover to a refusal that names an attachment.
pub(super) fn explain(node: &Node, rejected: Rejected) -> Rejected {
    let Rejected::Attached { session, .. } = &rejected else { return rejected };
    let (term, view) = (node.raft.led_term().unwrap_or_default(), node.live.read());
    let row = view.state.attachments.get(session);
    let handover = row.and_then(|row| view.state.handover(row.volume));
    let announced =
        handover.map(|to| format!("a handover is announced for one client on host {:?}", to.host));
    match row.and_then(|row| node.holders().advice(term, row, node.now())).or(announced) {
        Some(advice) => Rejected::conflict(format!("{rejected}; {advice}")),
        None => rejected,
    }
}

async fn ancestor<T>(
    node: &Node,
    request: rpc::AncestorRequest,
    describe: impl FnOnce(&State, &AttachmentRow) -> Result<T, Failure>,
) -> Result<T, Failure> {
    node.linearized().await?;
    node.check_decides()?;
    let state = &node.live.read().state;
    describe(
        state,
        &ancestor_attachment(state, SessionId(request.session), VolumeId(request.volume))?,
    )
}

async fn open_ancestor(
    node: &Node,
    request: rpc::AncestorRequest,
) -> Result<rpc::AttachReply, Failure> {
    ancestor(node, request, attachments::reply).await
}

async fn get_ancestor(
    node: &Node,
    request: rpc::AncestorRequest,
) -> Result<rpc::Attachment, Failure> {
    ancestor(node, request, |state, row| Ok(wire::attachment(state, row))).await
}

async fn create_temporary_snapshot(
    node: &Arc<Node>,
    request: rpc::CreateSnapshotRequest,
) -> Result<rpc::ListSnapshotsReply, Failure> {
    node.linearized().await?;
    let temporary = node.live.read().state.check_level(SEGMENT_PLANNING).is_ok();
    snapshot::take(node, request, temporary).await
}

async fn release_snapshot(
    node: &Node,
    rpc::SnapshotRequest { volume, name }: rpc::SnapshotRequest,
) -> Result<rpc::Empty, Failure> {
    node.propose(Command::Snapshot(Op::Release { volume, name })).await?;
    Ok(rpc::Empty {})
}
