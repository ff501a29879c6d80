//! The `Attachments` gRPC service, and what other handlers report about heartbeats.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

use tidewater_proto::{
    feature_level::SEGMENT_PLANNING,
    ids::{SessionId, VolumeId},
    rpc::{self, attachments_server},
};

use super::{attachments, failure::Failure, snapshot, unary_service, wire};
use crate::{
    health::succession::{Claim, Fate},
    node::{Node, group::Group as _},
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
    crate::node::health::resources::hear_client(node, &sessions, request.resources);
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

/// The outcome of judging the attachments that have a client's own names.
pub(super) enum Predecessors {
    /// The client may replace these.
    Gone(Vec<SessionId>),
    /// The client must first probe the processes with these keys.
    Unknown(Vec<String>),
}

/// Judges the attachments that `take_over_own` could replace. If the fate of one that conflicts with `args` depends
/// on its heartbeats, this waits for the next one, or until the holder counts as silent.
pub(super) async fn predecessors(
    node: &Node,
    args: &Attach,
    never_waits: bool,
    claim: &Claim,
) -> Result<Predecessors, Failure> {
    let mut first_heard = BTreeMap::new();
    loop {
        let term = node.linearized().await?;
        let (mut gone, mut unknown, mut is_watching) = (Vec::new(), Vec::new(), false);
        {
            let state = &node.live.read().state;
            let (holders, now) = (node.holders(), node.now());
            let live = state.volume_named(&args.volume);
            let volume = live.or_else(|| state.volume_named(args.volume.rsplit_once('@')?.0));
            let is_retry = state.index.requests.contains_key(&args.request);
            let held =
                volume.filter(|_| !is_retry).into_iter().flat_map(|v| state.attachments_of(v.id));
            for row in held.filter(|row| row.holder.is_same(&args.holder)) {
                let is_in_the_way = live.is_some()
                    && !never_waits
                    && conflict(row, args.mode, args.terms.excludes_writers);
                match claim.judge(row.process.as_deref(), holders.silence(term, row, now)) {
                    Fate::Gone => gone.push(row.session),
                    Fate::Ask(key) => unknown.push(key),
                    Fate::Watch if is_in_the_way => {
                        let heard = holders.heard_at(term, row.session);
                        is_watching |= heard.is_none_or(|at| {
                            *first_heard.entry((term, row.session)).or_insert(at) == at
                        });
                    }
                    Fate::Watch | Fate::Kept => {}
                }
            }
        }
        if !unknown.is_empty() {
            return Ok(Predecessors::Unknown(unknown));
        } else if !is_watching {
            return Ok(Predecessors::Gone(gone));
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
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

/// Adds what is known about the holder's heartbeat to a refusal that names an attachment.
pub(super) fn explain(node: &Node, rejected: Rejected) -> Rejected {
    let Rejected::Attached { session, .. } = &rejected else { return rejected };
    let (term, view) = (node.raft.led_term().unwrap_or_default(), node.live.read());
    let row = view.state.attachments.get(session);
    match row.and_then(|row| node.holders().advice(term, row, node.now())) {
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
    ancestor(node, request, |_, row| Ok(wire::attachment(row))).await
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
