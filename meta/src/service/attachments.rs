//! Handlers for attaching and detaching volumes.

use std::time::Duration;

use tidewater_proto::{
    feature_level::{RELEASE_0_2, SEGMENT_PLANNING},
    ids::SessionId,
    rpc,
};

use super::{
    holders::{self, Predecessors},
    keys,
    snapshot::describe_contents,
    wire,
};
use crate::{
    config::MetaConfig,
    consensus::{Consensus, Failure, Reply},
    health::succession::Claim,
    raft::live::View,
    reports::Clients,
    state::{
        State,
        apply::attachments::is_fenced,
        command::{Attach, Command, Terms},
        outcome::{Applied, Rejected},
        rows::{AttachState, AttachmentRow, Holder, Liveness, Process},
        snapshot::{Op, SnapshotKey},
    },
};

/// How long a forced detach waits for fencing. Shorter than the client's RPC timeout.
const FENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a resumption waits for fencing.
const RESUME_WAIT: Duration = Duration::from_secs(1);
const AWAITED: &str = "the volume's chunkservers to acknowledge the fencing token (`tidewater health` shows which are down)";
const PROCESS_BYTES_MAX: usize = 255;

/// Attaches a volume and waits until writes with older tokens are fenced. After a timeout the attachment
/// remains, and a retry resumes the wait.
pub(super) async fn attach(
    consensus: &Consensus,
    config: &MetaConfig,
    clients: &Clients,
    request: rpc::AttachRequest,
) -> Reply<rpc::AttachReply> {
    // A new leader must know the feature level before it decides which rules apply.
    consensus.linearized().await?;
    let admit = |state: &State, volume| {
        if request.ciphertext { Ok(()) } else { keys::admit(state, volume, &request.master_id) }
    };
    // Refusing before the proposal keeps a client without the key from fencing the holder.
    {
        let state = &consensus.view().state;
        keys::labelled(state, &request.volume).map_or(Ok(()), |volume| admit(state, volume))?;
    }
    let has_terms = consensus.view().state.check_level(RELEASE_0_2).is_ok();
    let is_monitored = consensus.view().state.check_level(SEGMENT_PLANNING).is_ok();
    let liveness = match (request.expiring, request.sends_heartbeats) {
        (true, _) if is_monitored => Liveness::Expiring,
        (_, true) if is_monitored => Liveness::Monitored,
        _ => Liveness::Unmonitored,
    };
    let mode = wire::mode(request.mode());
    let standby_role = wire::standby_role(request.standby_role());
    let process = request.process.map(process).transpose()?;
    let terms = Terms {
        process: process.clone().map(Box::new),
        replaces: None,
        excludes_writers: request.excludes_writers,
        tenure: request.tenure,
        silent: Vec::new(),
        accepts_handover: request.accepts_handover,
        standby_role,
    };
    let mut args = Attach {
        // A role must be refused below its feature level, not ignored.
        terms: if has_terms || standby_role.is_some() { terms } else { Terms::default() },
        liveness,
        mode,
        volume: request.volume,
        holder: Holder {
            program: request.program,
            instance: request.instance,
            host: request.host,
            topology: wire::topology(request.topology),
            attached_as: None,
        },
        take_over: request.take_over,
        take_over_own: request.take_over_own,
        request: request.request,
    };
    let (snapshot, roll_back_to) = (request.snapshot, request.roll_back_to);
    if has_terms && (args.take_over_own || request.take_over_after_ms.is_some()) {
        let (ended, running) = (request.ended_processes, request.running_processes);
        let claim = Claim { process, ended, running, take_over_after: request.take_over_after_ms };
        // A forced take-over ends whatever is in its way, so it need not wait.
        let never_waits = args.take_over || !snapshot.is_empty();
        let waited = request.waited_ms;
        match holders::predecessors(consensus, clients, &args, never_waits, &claim, waited).await? {
            Predecessors::Gone { own, silent } => {
                (args.terms.replaces, args.terms.silent) = (Some(own), silent);
            }
            Predecessors::Undecided => {
                return Ok(rpc::AttachReply { undecided: true, ..rpc::AttachReply::default() });
            }
            Predecessors::Unknown(predecessors) => {
                return Ok(rpc::AttachReply { predecessors, ..rpc::AttachReply::default() });
            }
        }
    }
    let is_plain = snapshot.is_empty() && roll_back_to.is_empty();
    let may_inherit = request.reads_snapshots && consensus.view().state.check_upgraded().is_ok();
    let command = if request.resume {
        consensus.view().state.check_level(SEGMENT_PLANNING)?;
        Command::ResumeAttachment { request: args.request, process: args.terms.process }
    } else if is_plain && !may_inherit {
        Command::Attach(args)
    } else {
        Command::Snapshot(Op::Attach { attach: Box::new(args), snapshot, roll_back_to })
    };
    let applied = consensus.propose(command).await?;
    let Applied::Session(session) = applied else { return Err(Failure::Unexpected { applied }) };
    // A resumption names no volume, and a name may have passed to another volume meanwhile.
    let admitted = {
        let state = &consensus.view().state;
        state.attachments.get(&session).map_or(Ok(()), |row| admit(state, row.volume))
    };
    if let Err(refusal) = admitted {
        drop(consensus.propose(Command::Detach { session, force: false }).await);
        return Err(refusal.into());
    }
    let limit = if request.resume { RESUME_WAIT } else { config.attach_timeout() };
    let ready = |view: &View| match view.state.attachments.get(&session) {
        None => Some(Err(Failure::AttachmentEnded)),
        Some(row) => (row.state != AttachState::Fencing).then_some(Ok(())),
    };
    let keep_alive = holders::keep_alive(consensus, clients, session);
    tokio::select! {
        waited = consensus.wait_until(limit, AWAITED, ready) => match waited {
            // The previous process is dead, and a primary refuses the new token until it has fenced the old one.
            // So a segment that is down need not stall the others.
            Err(Failure::Waiting { .. }) if request.resume => {}
            waited => waited??,
        },
        never = keep_alive, if liveness != Liveness::Unmonitored => match never {},
    }
    let state = &consensus.view().state;
    reply(state, state.attachments.get(&session).ok_or(Failure::AttachmentEnded)?)
}

fn process(rpc::ProcessId { machine, scope, key }: rpc::ProcessId) -> Reply<Process> {
    if key.is_empty() || machine.len() + scope.len() + key.len() > PROCESS_BYTES_MAX {
        return Err(Failure::Invalid { field: "process", reason: "no key, or over 255 bytes" });
    }
    Ok(Process { machine, scope, key })
}

pub(super) fn reply(state: &State, row: &AttachmentRow) -> Reply<rpc::AttachReply> {
    let id = row.volume;
    let volume = state.volumes.get(&id).ok_or(Rejected::UnknownVolumeId { id })?;
    // Clients do not use the bases, which could make the reply for a large volume exceed the message limit.
    let records = state.segments_of(id, 0).map(|record| rpc::Segment::from(record.as_ref()));
    Ok(rpc::AttachReply {
        attachment: Some(wire::attachment(state, row)),
        volume: Some(rpc::Volume { tenure: volume.tenure_of(row), ..wire::volume(state, volume) }),
        segments: records.map(|record| rpc::Segment { coding: None, ..record }).collect(),
        servers: wire::addresses(state),
        snapshot: describe_contents(state, SnapshotKey { volume: id, id: row.snapshot }),
        parent: state.snapshots.ancestors(id).next().and_then(|key| describe_contents(state, key)),
        covers_ancestors: state.check_level(SEGMENT_PLANNING).is_ok(),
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
    let standalone = !view.state.snapshots.clones.contains(&row.volume);
    let mut attachment = rpc::Attachment { standalone, ..wire::attachment(&view.state, row) };
    holders::add_ages(consensus, clients, &view.state, [&mut attachment]);
    Ok(attachment)
}
