//! The `Attachments` gRPC service, and what other handlers report about heartbeats.

use std::{convert::Infallible, sync::Arc, time::Duration};

use tidewater_proto::{
    feature_level::SEGMENT_PLANNING,
    ids::{SessionId, VolumeId},
    rpc::{self, attachments_server},
};

use super::{attachments, failure::Failure, snapshot, unary_service, wire};
use crate::{
    node::{Node, group::Group as _},
    state::{
        State, apply::snapshot::ancestor_attachment, command::Command, outcome::Rejected,
        rows::AttachmentRow, snapshot::Op,
    },
    telemetry,
};

/// Interval at which a waiting attach call counts as a heartbeat.
const WAITING_INTERVAL: Duration = Duration::from_secs(1);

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
    let rpc::SessionHeartbeats { cluster, mut sessions, mut usage } = request;
    let ended = hear(node, term, cluster, &sessions)?;
    // The access rule covers only `sessions`.
    sessions.sort_unstable();
    usage.retain(|usage| sessions.binary_search(&usage.session).is_ok());
    let shares = telemetry::accept_usage(node, usage);
    Ok(rpc::SessionHeartbeatsReply { ended, shares })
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
