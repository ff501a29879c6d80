#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Rows and commands of supervised programs. Table tags 50 to 59 are reserved for them.
//!
//! ```text
//! Stopped ─► Fencing ─► Starting ─► Serving ─► Stopping ─► Stopped
//!               ▲  a promotion restarts here from any phase; too many end in Failed
//! ```

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use tidewater_proto::{
    feature_level::RELEASE_0_5,
    gate_lease::PROBE_SUFFIX,
    ids::{RunId, SessionId, VolumeId},
    iscsi,
};

use super::{
    ClusterState,
    rows::{AttachMode, AttachmentRow, Topology, is_default},
    table::tables,
};

/// Prefix of the request ids of attachments that a promotion creates.
pub(crate) const REQUEST_PREFIX: &str = "promotion/";

tables! {
    programs: String => Supervised = 50,
    /// The automatic failovers of each program since feature level 6.
    totals: String => u64 = 51,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Phase {
    #[default]
    Stopped,
    /// Some primary has yet to acknowledge the new tokens.
    Fencing,
    Starting,
    Serving,
    Stopping,
    /// The failover limit was reached. Only an operator restarts the program.
    Failed,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FailoverPolicy {
    pub(crate) dead_after_ms: u64,
    pub(crate) stop_timeout_ms: u64,
    pub(crate) max_failovers: u32,
    pub(crate) stable_after_ms: u64,
}

impl Default for FailoverPolicy {
    fn default() -> Self {
        Self {
            dead_after_ms: 3_000,
            stop_timeout_ms: 60_000,
            max_failovers: 3,
            stable_after_ms: 600_000,
        }
    }
}

/// The command-line arguments with which hosts install a program's agent and redirector.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostArguments {
    pub(crate) agent: Vec<String>,
    pub(crate) redirector: Vec<String>,
}

/// One run of an agent process, from its start to its exit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Agent {
    pub(crate) instance: String,
    pub(crate) run: RunId,
    pub(crate) topology: Topology,
    pub(crate) address: SocketAddr,
}

/// A program that agents run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Supervised {
    pub(crate) volumes: Vec<VolumeId>,
    pub(crate) tcp_ports: Vec<String>,
    pub(crate) udp_ports: Vec<String>,
    pub(crate) policy: FailoverPolicy,
    pub(crate) enabled: bool,
    pub(crate) paused: bool,
    pub(crate) phase: Phase,
    /// The first session id of the latest promotion. Session ids keep increasing across a
    /// metadata restore.
    pub(crate) generation: u64,
    /// Absent in `Stopped` and `Failed`.
    pub(crate) holder: Option<Agent>,
    /// The holder's attachments, in the order of `volumes`.
    pub(crate) sessions: Vec<SessionId>,
    /// True if no gate of an earlier generation than the holder's can still have a lease. Without a holder, true if no
    /// gate at all can have a lease.
    pub(crate) predecessors_closed: bool,
    /// Target instance of the switchover in progress.
    pub(crate) successor: Option<String>,
    /// Automatic failovers since the last stable generation.
    pub(crate) failovers: u32,
    pub(crate) reason: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) arguments: HostArguments,
    /// For an iSCSI target: the session id of the last writer of its volumes that was not a holder, or 0. Initiators
    /// outlive a generation, and must not reuse their caches once this has changed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) outside_writer: u64,
}

/// A program's definition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Definition {
    pub(crate) volumes: Vec<String>,
    pub(crate) tcp_ports: Vec<String>,
    pub(crate) udp_ports: Vec<String>,
    pub(crate) policy: FailoverPolicy,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) arguments: HostArguments,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    Define {
        name: String,
        definition: Definition,
    },
    SetEnabled {
        name: String,
        enabled: bool,
    },
    SetPaused {
        name: String,
        paused: bool,
    },
    /// Rejected unless `generation` is current.
    Advance {
        name: String,
        generation: u64,
        transition: Transition,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Transition {
    /// Attaches all the program's volumes for `agent`. An `automatic` promotion counts against the failover limit.
    Promote {
        agent: Agent,
        automatic: bool,
        reason: String,
    },
    Fenced,
    Ready,
    Switchover {
        to: String,
    },
    /// The holder has closed its gate permanently.
    Released,
    /// Fences the holder without a successor.
    Revoke {
        failed: bool,
        reason: String,
    },
    /// Resets the failover count.
    Stable,
}

impl AttachmentRow {
    /// Whether an agent holds this attachment only to probe the storage. Such an attachment does not show where the program runs.
    pub(crate) fn is_probe(&self) -> bool {
        self.mode == AttachMode::ReadOnly && self.holder.instance.ends_with(PROBE_SUFFIX)
    }
}

impl Tables {
    /// The supervised program that lists `volume`.
    pub(crate) fn owner(&self, volume: VolumeId) -> Option<(&String, &Supervised)> {
        self.programs.iter().find(|(_, row)| row.volumes.contains(&volume))
    }
}

impl ClusterState {
    /// The name of the iSCSI target that a supervised program is, if it is one.
    pub(crate) fn iscsi_target<'a>(&self, program: &'a str, row: &Supervised) -> Option<&'a str> {
        let volumes: Vec<_> = row.volumes.iter().map(|&id| self.volume_name(id)).collect();
        iscsi::target_of(program, &volumes).filter(|_| self.feature_level() >= RELEASE_0_5)
    }

    /// Whether a volume holds an iSCSI target's reservations or secrets. Such a volume has no snapshots or backups: an
    /// old copy would revive a preempted initiator, and a repository would reveal the secrets.
    pub(crate) fn is_iscsi_helper(&self, volume: &str) -> bool {
        iscsi::is_reserved(volume) && self.feature_level() >= RELEASE_0_5
    }
}
