#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Parses the flat fields of an attach request. Nothing here depends on the cluster's state.

use tidewater_proto::{ids::VolumeId, rpc};

use crate::{
    consensus::{Failure, Reply},
    fleet::Millis,
    health::succession::Claim,
    service::{keys, wire},
    state::{
        ClusterState,
        command::{Attach, Terms},
        outcome::{Rejected, UPGRADE_REMEDY},
        rows::{Holder, Liveness, Process},
    },
};

const PROCESS_BYTES_MAX: usize = 255;

pub(super) struct Request {
    pub(super) intent: Intent,
    pub(super) access: Access,
    pub(super) attach: Attach,
    pub(super) claim: Claim,
    /// How long the client has waited for a holder to count as silent. `None` if the leader must do the waiting.
    pub(super) waited: Option<Millis>,
    /// The number of leading segments without which the client cannot start. `None` stands for all segments.
    pub(super) needed_segments: Option<u32>,
}

/// The purpose of an attach, which selects the Raft command. The client's other intents all arrive as `Open`, and
/// differ only in their [`Terms`] or request id.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Intent {
    /// Attaches the volume, or the snapshot that a name of the form `VOLUME@SNAPSHOT` denotes.
    Open,
    /// Attaches this snapshot, read-only.
    ReadSnapshot(String),
    /// Begins or resumes a rollback to this snapshot.
    RollBack(String),
    /// Fences the previous process, and continues the attachment that has the key of the request id.
    Resume,
}

/// How the client treats encryption.
pub(super) enum Access {
    /// The client copies stored bytes, and needs no key.
    Ciphertext,
    /// The client has unlocked this master key, or none if the id is empty.
    Plaintext { master_id: String },
}

impl Access {
    /// Fails if the client's key does not match the volume.
    pub(super) fn check(&self, state: &ClusterState, volume: VolumeId) -> Result<(), Rejected> {
        match self {
            Self::Ciphertext => Ok(()),
            Self::Plaintext { master_id } => keys::admit(state, volume, master_id),
        }
    }
}

impl Request {
    pub(super) fn parse(request: rpc::AttachRequest) -> Reply<Self> {
        // A client without `reads_snapshots` would read zeroes in place of a clone's inherited data. No client sets the
        // field in a resume.
        if !request.reads_snapshots && !request.resume {
            let message = format!("the client is older than release 0.4.0: {UPGRADE_REMEDY}");
            return Err(Rejected::conflict(message).into());
        }
        let mode = wire::mode(request.mode());
        let standby_role = wire::standby_role(request.standby_role());
        let process = request.process.map(parse_process).transpose()?;
        let intent = if request.resume {
            Intent::Resume
        } else if !request.snapshot.is_empty() {
            Intent::ReadSnapshot(request.snapshot)
        } else if !request.roll_back_to.is_empty() {
            Intent::RollBack(request.roll_back_to)
        } else {
            Intent::Open
        };
        let access = if request.ciphertext {
            Access::Ciphertext
        } else {
            Access::Plaintext { master_id: request.master_id }
        };
        let liveness = match (request.expiring, request.sends_heartbeats) {
            (true, _) => Liveness::Expiring,
            (false, true) => Liveness::Monitored,
            (false, false) => Liveness::Unmonitored,
        };
        let attach = Attach {
            volume: request.volume,
            mode,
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
            liveness,
            terms: Terms {
                process: process.clone().map(Box::new),
                replaces: None,
                excludes_writers: request.excludes_writers,
                tenure: request.tenure,
                silent: Vec::new(),
                accepts_handover: request.accepts_handover,
                standby_role,
            },
        };
        let claim = Claim {
            process,
            ended: request.ended_processes,
            running: request.running_processes,
            take_over_after: request.take_over_after_ms,
            take_over_dead: request.take_over_dead,
            take_over_exited: request.take_over_exited,
        };
        // A resume by release 0.4.0 lacks the field. It needs no fence, because the previous process has exited.
        let needed_segments = request.needed_segments.or(request.resume.then_some(0));
        Ok(Self { intent, access, attach, claim, waited: request.waited_ms, needed_segments })
    }

    /// Whether the client asks to replace holders that are gone: its own earlier runs, or any silent holder.
    pub(super) fn replaces_predecessors(&self) -> bool {
        self.attach.take_over_own
            || self.claim.take_over_after.is_some()
            || self.claim.take_over_dead
            || self.claim.take_over_exited
    }

    /// A forced take-over ends every conflicting attachment, and a snapshot's reader conflicts with none.
    pub(super) fn never_waits(&self) -> bool {
        self.attach.take_over || matches!(self.intent, Intent::ReadSnapshot(_))
    }
}

fn parse_process(rpc::ProcessId { machine, scope, key }: rpc::ProcessId) -> Reply<Process> {
    if key.is_empty() || machine.len() + scope.len() + key.len() > PROCESS_BYTES_MAX {
        return Err(Failure::Invalid { field: "process", reason: "no key, or over 255 bytes" });
    }
    Ok(Process { machine, scope, key })
}
