//! Handlers for attaching and detaching volumes.

mod decision;
mod request;

use std::time::Duration;

use tidewater_proto::{
    ids::{SessionId, VolumeId},
    rpc,
};

use self::{
    decision::{Decision, Facts, decide},
    request::{Access, Request},
};
use super::{access, holders, live, snapshot::describe_contents, wire};
use crate::{
    config::MetaConfig,
    consensus::{Consensus, Failure, Reply},
    raft::live::View,
    reports::Clients,
    state::{
        ClusterState,
        apply::attachments::is_fenced,
        command::Command,
        outcome::{Applied, Rejected},
        precondition::Precondition,
        rows::{AttachState, AttachmentRow, Liveness},
        snapshot::SnapshotKey,
    },
};

/// How long a forced detach waits for fencing. Shorter than the client's RPC timeout.
const FENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an attach waits for the segments that its client does not need. It allows for the replacement of a dead primary.
const INACTIVE_WAIT: Duration = Duration::from_secs(3);
const AWAITED: &str = "the volume's chunkservers to acknowledge the fencing token (`tidewater health` shows which are down)";
/// Interval at which the leader decides again while it waits for a holder to count as silent.
const DECISION_INTERVAL: Duration = Duration::from_millis(200);

/// Attaches a volume and waits until its segments have fenced the older tokens. After a timeout the attachment
/// remains, and a retry resumes the wait.
pub(super) async fn attach(
    consensus: &Consensus,
    config: &MetaConfig,
    clients: &Clients,
    mut request: rpc::AttachRequest,
) -> Reply<rpc::AttachReply> {
    // A new leader must know the feature level before it decides which rules apply.
    let mut term = consensus.linearized().await?;
    access::name_reader(&consensus.view().state, &mut request);
    let preconditions = preconditions(&request);
    let demands_chunks = request.demands_chunks;
    {
        let state = &consensus.view().state;
        if let Some(volume) = state.volume_named(&request.volume) {
            check_client(state, volume.id, demands_chunks)?;
        }
    }
    let request = Request::parse(request)?;
    let waiting_since = consensus.now().saturating_sub(request.waited.unwrap_or(0));
    let (command, liveness) = loop {
        let decision = {
            let facts = Facts {
                state: &consensus.view().state,
                holders: &clients.holders(),
                term,
                now: consensus.now(),
                wall_ms: consensus.wall_ms(),
                waiting_since,
            };
            decide(&request, &facts)?
        };
        match decision {
            Decision::Propose { command, liveness } => break (command, liveness),
            Decision::Probe(predecessors) => {
                return Ok(rpc::AttachReply { predecessors, ..rpc::AttachReply::default() });
            }
            // A client that does its own waiting can give up without leaving behind a request that would fence the
            // holder.
            Decision::Wait if request.waited.is_some() => {
                return Ok(rpc::AttachReply { undecided: true, ..rpc::AttachReply::default() });
            }
            Decision::Wait => {
                tokio::time::sleep(DECISION_INTERVAL).await;
                term = consensus.linearized().await?;
            }
        }
    };
    let applied = consensus.propose(consensus.guard(preconditions, *command).await?).await?;
    let Applied::Session(session) = applied else { return Err(Failure::Unexpected { applied }) };
    confirm_access(consensus, &request.access, demands_chunks, session).await?;
    let keep_alive = holders::keep_alive(consensus, clients, session);
    tokio::select! {
        fenced = await_fencing(consensus, config, request.needed_segments, session) => fenced?,
        never = keep_alive, if liveness != Liveness::Unmonitored => match never {},
    }
    let state = &consensus.view().state;
    reply(state, state.attachments.get(&session).ok_or(Failure::AttachmentEnded)?)
}

fn preconditions(request: &rpc::AttachRequest) -> [Option<Precondition>; 2] {
    let rpc::AttachRequest { volume, snapshot, roll_back_to, .. } = request;
    let snapshot = if snapshot.is_empty() { roll_back_to } else { snapshot };
    [
        Precondition::volume(volume, request.volume_id),
        Precondition::snapshot(volume, snapshot, request.snapshot_id),
    ]
}

/// Refuses a client that would read zeroes in place of the data that a live restore has yet to copy.
fn check_client(
    state: &ClusterState,
    volume: VolumeId,
    demands_chunks: bool,
) -> Result<(), Rejected> {
    if demands_chunks {
        return Ok(());
    }
    state.check_restored(volume, "attached by a client older than release 0.5.0")
}

/// Detaches the new session if the client or its key does not suit its volume. The check before the proposal is not
/// enough: a resumption names no volume, and a name may have passed to another volume meanwhile.
async fn confirm_access(
    consensus: &Consensus,
    access: &Access,
    demands_chunks: bool,
    session: SessionId,
) -> Reply<()> {
    let checked = {
        let state = &consensus.view().state;
        state.attachments.get(&session).map_or(Ok(()), |row| {
            check_client(state, row.volume, demands_chunks)?;
            access.check(state, row.volume)
        })
    };
    if checked.is_err() {
        drop(consensus.propose(Command::Detach { session, force: false }).await);
    }
    Ok(checked?)
}

/// Waits until the attachment is ready, or else until its first `needed_segments` have acknowledged the token. The client then
/// fences each remaining segment by itself before it uses that segment (docs/internals/protocol.md).
async fn await_fencing(
    consensus: &Consensus,
    config: &MetaConfig,
    needed_segments: Option<u32>,
    session: SessionId,
) -> Reply<()> {
    let may_start = |view: &View, needed: Option<u32>| {
        let Some(row) = view.state.attachments.get(&session) else {
            return Some(Err(Failure::AttachmentEnded));
        };
        let has_needed = |count| {
            let records = view.state.segments_of(row.volume, 0);
            records
                .take_while(|record| record.segment.index < count)
                .all(|record| record.is_active())
        };
        (row.state != AttachState::Fencing || needed.is_some_and(has_needed)).then_some(Ok(()))
    };
    if needed_segments.is_some() {
        match consensus.wait_until(INACTIVE_WAIT, AWAITED, |view| may_start(view, None)).await {
            Err(Failure::Waiting { .. }) => {}
            waited => return waited?,
        }
    }
    let limit = config.attach_timeout();
    match consensus.wait_until(limit, AWAITED, |view| may_start(view, needed_segments)).await {
        Err(late @ Failure::Waiting { limit_ms, .. }) => {
            Err(name_only_replica(&consensus.view().state, session, limit_ms).unwrap_or(late))
        }
        waited => waited?,
    }
}

/// Explains a timeout if the attach waits for a segment that has one member. The caller may be a cluster manager that has
/// just switched that host off.
fn name_only_replica(state: &ClusterState, session: SessionId, limit_ms: u64) -> Option<Failure> {
    let mut records = state.segments_of(state.attachments.get(&session)?.volume, 0);
    let record = records.find(|record| record.members.len() == 1 && !record.is_active())?;
    let server = state.servers.get(&record.primary_member().server)?;
    let place = match server.topology.host.as_str() {
        "" => server.id.to_string(),
        host => format!("host {host}"),
    };
    Some(Failure::AwaitingOnlyReplica { place, index: record.segment.index, limit_ms })
}

pub(super) fn reply(state: &ClusterState, row: &AttachmentRow) -> Reply<rpc::AttachReply> {
    let id = row.volume;
    let volume = state.volumes.get(&id).ok_or(Rejected::UnknownVolumeId { id })?;
    // Clients do not use the bases, which could make the reply for a large volume exceed the message limit.
    let records = state.segments_of(id, 0).map(|record| rpc::Segment::from(record.as_ref()));
    let restore = state.jobs.live.get(&id).map(live::describe_with_segments);
    Ok(rpc::AttachReply {
        attachment: Some(wire::attachment(state, row)),
        volume: Some(rpc::Volume {
            tenure: volume.tenure_of(row),
            restore,
            ..wire::volume(state, volume)
        }),
        segments: records.map(|record| rpc::Segment { coding: None, ..record }).collect(),
        servers: wire::addresses(state),
        snapshot: describe_contents(state, SnapshotKey { volume: id, id: row.snapshot }),
        parent: state.snapshots.ancestors(id).next().and_then(|key| describe_contents(state, key)),
        covers_ancestors: true,
        predecessors: Vec::new(),
        undecided: false,
    })
}

/// Detaches a session. A forced detach also waits until the holder is fenced.
pub(super) async fn detach(
    consensus: &Consensus,
    request: rpc::DetachRequest,
) -> Reply<rpc::Empty> {
    let rpc::DetachRequest { session, force, request } = request;
    consensus.linearized().await?;
    let session = if request.is_empty() {
        SessionId(session)
    } else {
        let known = consensus.view().state.index.requests.get(&request).copied();
        known.ok_or(Failure::AttachmentEnded)?
    };
    let attached = consensus.view().state.attachments.get(&session).map(|row| row.volume);
    consensus.propose(Command::Detach { session, force }).await?;
    if let Some(volume) = attached.filter(|_| force) {
        let fenced = |view: &View| {
            let row = view.state.volumes.get(&volume);
            row.is_none_or(|row| is_fenced(&view.state, volume, row.token)).then_some(())
        };
        let waited = consensus.wait_until(
            FENCE_TIMEOUT,
            "primaries to acknowledge the fencing token",
            fenced,
        );
        waited.await.map_err(|failure| match failure {
            // Return a non-retryable error, because the attachment has already been removed.
            Failure::Waiting { limit_ms, .. } => Failure::NotFenced { limit_ms },
            other => other,
        })?;
    }
    Ok(rpc::Empty {})
}

pub(super) async fn get_attachment(
    consensus: &Consensus,
    clients: &Clients,
    request: rpc::AttachmentRequest,
) -> Reply<rpc::Attachment> {
    consensus.authoritative().await?;
    let session = SessionId(request.session);
    let view = consensus.view();
    let row = view.state.attachments.get(&session).ok_or(Rejected::UnknownSession { session })?;
    let standalone = !view.state.snapshots.clones.contains(&row.volume)
        && !view.state.jobs.live.contains(&row.volume);
    let mut attachment = rpc::Attachment { standalone, ..wire::attachment(&view.state, row) };
    holders::add_ages(consensus, clients, &view.state, [&mut attachment]);
    Ok(attachment)
}
