#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The move of a volume's exclusive lock to an announced host. See docs/internals/handover.md.

use serde::{Deserialize, Serialize};
use tidewater_proto::ids::{SessionId, VolumeId};

use super::{
    ClusterState,
    command::Attach,
    rows::{AttachMode, AttachState, AttachmentRow, VolumeRow},
    snapshot::SnapshotRow,
};

/// The name of the snapshot that precedes the first write of the destination `session`.
pub(crate) fn snapshot_name(session: SessionId) -> String {
    format!("{SNAPSHOT_PREFIX}{}", session.0)
}

const SNAPSHOT_PREFIX: &str = "before-handover-";

impl SnapshotRow {
    /// Whether a handover created this snapshot. Also checks the request id, because an operator's snapshot may have such a name.
    pub(crate) fn precedes_handover(&self) -> bool {
        self.name.starts_with(SNAPSHOT_PREFIX)
            && self.name == snapshot_name(SessionId(self.request))
    }
}

/// A handover in progress. It exists only while the volume has an exclusive holder, the *source*.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Handover {
    /// The destination's host name or topology host.
    pub(crate) host: String,
    /// The Unix time at which an unused announcement ends.
    pub(crate) expires_ms: u64,
    pub(crate) stage: Stage,
    /// The volume's tenure after the move, or 0 until the destination has attached.
    pub(crate) tenure: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Stage {
    Announced,
    /// The destination is attached.
    Outgoing,
    /// The destination is waiting to write.
    Claimed,
    /// The source declined the claim because its client was still running. The lock moves only when the source detaches.
    Declined,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    Announce {
        volume: String,
        host: String,
        lifetime_ms: u64,
    },
    Withdraw {
        volume: String,
        host: String,
    },
    Expire {
        volume: VolumeId,
    },
    /// The destination asks the source to yield, or with `force` fences it.
    Claim {
        session: SessionId,
        force: bool,
    },
    /// The source rejects the pending claim, and every later one of this handover.
    Decline {
        session: SessionId,
    },
    /// The source detaches, and promises that none of its writes is in flight.
    Yield {
        session: SessionId,
    },
    /// Aborts the unfinished handover snapshot, because the destination is about to write without waiting for it.
    SkipSnapshot {
        session: SessionId,
        cause: String,
    },
}

/// The longest that an announcement may stay open.
pub(crate) const LIFETIME_MS_MAX: u64 = 24 * 3_600_000;

impl Handover {
    pub(crate) fn has_expired(&self, now_ms: u64) -> bool {
        self.stage == Stage::Announced && now_ms >= self.expires_ms
    }
}

impl VolumeRow {
    /// Whether an unused announcement lets `args` attach as the destination.
    pub(crate) fn expects(&self, args: &Attach, now_ms: u64) -> bool {
        let Some(handover) = &self.handover else { return false };
        let hosts = [&args.holder.host, &args.holder.topology.host];
        args.terms.accepts_handover
            && args.mode == AttachMode::Exclusive
            && handover.stage == Stage::Announced
            && !handover.has_expired(now_ms)
            && hosts.iter().any(|host| host.eq_ignore_ascii_case(&handover.host))
    }

    /// The tenure under which `row` writes, or will write.
    pub(crate) fn tenure_of(&self, row: &AttachmentRow) -> u64 {
        let handover = self.handover.as_ref().filter(|_| row.is_incoming());
        handover.map_or(self.tenure, |handover| handover.tenure)
    }

    /// Whether `args` comes from the restarted gateway that held `row` during a handover. The tenure must match,
    /// because that is the only evidence that the gateway still remembers its clients.
    pub(crate) fn is_continued(&self, row: &AttachmentRow, args: &Attach) -> bool {
        self.handover.is_some()
            && [row.mode, args.mode] == [AttachMode::Exclusive; 2]
            && row.holder.is_same(&args.holder)
            && args.terms.tenure.is_some_and(|tenure| tenure != 0 && tenure == self.tenure_of(row))
    }
}

impl AttachmentRow {
    pub(crate) fn is_incoming(&self) -> bool {
        self.state == AttachState::Incoming
    }
}

impl ClusterState {
    pub(crate) fn handover(&self, volume: VolumeId) -> Option<&Handover> {
        self.volumes.get(&volume)?.handover.as_deref()
    }

    /// The attachment that has the volume's exclusive lock.
    pub(crate) fn lock_holder(&self, volume: VolumeId) -> Option<&AttachmentRow> {
        self.attachments_of(volume).find(|a| a.mode == AttachMode::Exclusive && !a.is_incoming())
    }

    /// The destination of the volume's handover, if it has attached.
    pub(crate) fn incoming(&self, volume: VolumeId) -> Option<&AttachmentRow> {
        self.handover(volume)?;
        self.attachments_of(volume).find(|row| row.is_incoming())
    }
}
