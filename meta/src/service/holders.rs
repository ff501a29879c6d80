//! The `Attachments` gRPC service, and what other handlers report about heartbeats.

use std::{convert::Infallible, sync::Arc, time::Duration};

use tidewater_proto::{
    ids::{SessionId, VolumeId},
    rpc::{self, attachments_server},
};

use super::{
    attachments, clients,
    handover::{
        announce_handover, claim_lock, decline_claim, watch_handover, withdraw_handover, yield_lock,
    },
    snapshot, unary_service, wire,
};
use crate::{
    consensus::{Consensus, Failure, Reply},
    leader::snapshot::Snapshotter,
    reports::{Clients, Fleet},
    state::{
        ClusterState, apply::snapshot::ancestor_attachment, command::Command, outcome::Rejected,
        rows::AttachmentRow, snapshot::Op,
    },
    telemetry::{self, Telemetry},
};

/// Interval at which a waiting attach call counts as a heartbeat.
const WAITING_INTERVAL: Duration = Duration::from_secs(1);

unary_service! {
    attachments_server::Attachments, attachments_server::AttachmentsServer<Service>;
    send_heartbeats(consensus, fleet, clients, telemetry; SessionHeartbeats) -> SessionHeartbeatsReply;
    attribute_attachment(consensus; AttributeRequest) -> Empty;
    announce_handover(consensus; HandoverRequest) -> AnnounceHandoverReply;
    withdraw_handover(consensus; HandoverRequest) -> Empty;
    watch_handover(consensus; WatchHandoverRequest) -> Attachment;
    claim_lock(consensus, snapshotter; AttachmentRequest) -> Attachment;
    decline_claim(consensus; AttachmentRequest) -> Attachment;
    yield_lock(consensus; AttachmentRequest) -> Empty;
    open_ancestor(consensus; AncestorRequest) -> AttachReply;
    get_ancestor(consensus; AncestorRequest) -> Attachment;
    create_temporary_snapshot(consensus, snapshotter; CreateSnapshotRequest) -> ListSnapshotsReply;
    release_snapshot(consensus; SnapshotRequest) -> Empty;
    report_mount(consensus, clients; MountReport) -> Empty;
    sync_clients(consensus, clients; SyncClientsRequest) -> SyncClientsReply in clients;
    list_clients(consensus; ListClientsRequest) -> ListClientsReply in clients;
    forget_client(consensus; ForgetClientRequest) -> Empty in clients;
}

async fn send_heartbeats(
    consensus: &Consensus,
    fleet: &Fleet,
    clients: &Clients,
    telemetry: &Telemetry,
    request: rpc::SessionHeartbeats,
) -> Reply<rpc::SessionHeartbeatsReply> {
    // A deposed leader must not keep heartbeats from its successor, or report a new session as ended.
    let term = consensus.authoritative().await?;
    let ended = hear(consensus, clients, term, request.cluster.clone(), &request.sessions)?;
    let probes = record_reports(consensus, fleet, term, &request);
    let rpc::SessionHeartbeats { mut sessions, mut usage, mut lost_writes, .. } = request;
    clients.record_resources(
        &consensus.view().state,
        &sessions,
        request.resources,
        consensus.now(),
    );
    // Every client sets this field from release 0.4.0.
    if !request.takes_probe_orders {
        clients.holders().outdated.extend(sessions.iter().copied().map(SessionId));
    }
    // The access rule covers only `sessions`.
    sessions.sort_unstable();
    usage.retain(|usage| sessions.binary_search(&usage.session).is_ok());
    lost_writes.retain(|session| sessions.binary_search(session).is_ok());
    clients.holders().lost_writes.extend(lost_writes.into_iter().map(SessionId));
    let shares = telemetry::accept_usage(consensus, telemetry, usage);
    Ok(rpc::SessionHeartbeatsReply { ended, shares, probes })
}

/// Returns the probes that the sessions must make.
fn record_reports(
    consensus: &Consensus,
    fleet: &Fleet,
    term: u64,
    request: &rpc::SessionHeartbeats,
) -> Vec<rpc::SessionProbeOrder> {
    let view = consensus.view();
    let mut overview = fleet.overview();
    let now = consensus.now();
    overview.detector.lead(term, now);
    overview.detector.clients.record(&view.state, request, now);
    overview.detector.sides.exchange(&view.state, request)
}

/// Records the heartbeats of `sessions`, and returns those that have ended.
fn hear(
    consensus: &Consensus,
    clients: &Clients,
    term: u64,
    claimed: String,
    sessions: &[u64],
) -> Reply<Vec<u64>> {
    let state = &consensus.view().state;
    let cluster = &state.cluster().ok_or(Rejected::NoCluster)?.uuid;
    if *cluster != claimed {
        return Err(Failure::OtherCluster { claimed, actual: cluster.clone() });
    }
    let mut holders = clients.holders();
    let now = consensus.now();
    let mut ended = Vec::new();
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
    consensus: &Consensus,
    rpc::AttributeRequest { session, program, instance }: rpc::AttributeRequest,
) -> Reply<rpc::Empty> {
    let to = (!program.is_empty()).then_some((program, instance));
    consensus.execute(Command::AttributeAttachment { session: SessionId(session), to }).await
}

async fn report_mount(
    consensus: &Consensus,
    clients: &Clients,
    report: rpc::MountReport,
) -> Reply<rpc::Empty> {
    consensus.linearized().await?;
    clients.mounts().record(&report, consensus.now());
    Ok(rpc::Empty {})
}

/// Stands in for the heartbeats of a client that is waiting for its session id, until dropped.
pub(super) async fn keep_alive(
    consensus: &Consensus,
    clients: &Clients,
    session: SessionId,
) -> Infallible {
    loop {
        if let Some(term) = consensus.led_term() {
            clients.holders().heard(term, session, consensus.now());
        }
        tokio::time::sleep(WAITING_INTERVAL).await;
    }
}

/// Fills in the heartbeat ages of attachments that were read from `state`.
pub(super) fn add_ages<'a>(
    consensus: &Consensus,
    clients: &Clients,
    state: &ClusterState,
    attachments: impl IntoIterator<Item = &'a mut rpc::Attachment>,
) {
    let term = consensus.led_term().unwrap_or_default();
    let holders = clients.holders();
    let now = consensus.now();
    for attachment in attachments {
        let row = state.attachments.get(&SessionId(attachment.session));
        attachment.heartbeat_age_ms = row.and_then(|row| holders.age(term, row, now));
    }
}

async fn ancestor<T>(
    consensus: &Consensus,
    request: rpc::AncestorRequest,
    describe: impl FnOnce(&ClusterState, &AttachmentRow) -> Reply<T>,
) -> Reply<T> {
    consensus.authoritative().await?;
    let state = &consensus.view().state;
    describe(
        state,
        &ancestor_attachment(state, SessionId(request.session), VolumeId(request.volume))?,
    )
}

async fn open_ancestor(
    consensus: &Consensus,
    request: rpc::AncestorRequest,
) -> Reply<rpc::AttachReply> {
    ancestor(consensus, request, attachments::reply).await
}

async fn get_ancestor(
    consensus: &Consensus,
    request: rpc::AncestorRequest,
) -> Reply<rpc::Attachment> {
    ancestor(consensus, request, |state, row| Ok(wire::attachment(state, row))).await
}

async fn create_temporary_snapshot(
    consensus: &Arc<Consensus>,
    snapshotter: &Arc<Snapshotter>,
    request: rpc::CreateSnapshotRequest,
) -> Reply<rpc::ListSnapshotsReply> {
    snapshot::take(consensus, snapshotter, request, true).await
}

async fn release_snapshot(
    consensus: &Consensus,
    rpc::SnapshotRequest { volume, name }: rpc::SnapshotRequest,
) -> Reply<rpc::Empty> {
    consensus.execute(Command::Snapshot(Op::Release { volume, name })).await
}
