//! A segment's Raft record: its replicas, epoch and fencing token. Meta nodes store the record, chunkservers
//! act on it, and clients route by it.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::{
    erasure::Coding,
    ids::{Epoch, Position, ReplicaId, Revision, RunId, SegmentId, ServerId, Token},
    recovery::Recovery,
    snapshot::SnapshotSet,
};

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Durability {
    /// Acknowledge a write once it is in every member's journal.
    #[default]
    Sync,
    /// Acknowledge a write once it is in every member's memory. A flush makes it durable.
    Flush,
}

/// A replica of a segment and its location.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Member {
    /// Replica id.
    pub replica: ReplicaId,
    /// Server that stores the replica.
    pub server: ServerId,
    /// The replica may be created empty, because no primary has activated with it yet. Once this is false, a
    /// missing replica counts as lost.
    pub fresh: bool,
}

/// Replica-set configuration of one segment, as committed by Raft.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentRecord {
    /// The segment that this record describes.
    pub segment: SegmentId,
    /// Raft index of the last change. Receivers use it to ignore stale records.
    pub revision: Revision,
    /// Number of this configuration.
    pub epoch: Epoch,
    /// Writes with a lower token are refused.
    pub token: Token,
    /// The primary replica, which is always in `members`.
    pub primary: ReplicaId,
    /// Process run that may serve this epoch as primary.
    pub primary_run: RunId,
    /// Replicas that hold every committed entry.
    pub members: Vec<Member>,
    /// Non-voting replicas, which the primary promotes once they have caught up.
    pub learners: Vec<Member>,
    /// Learners on slow servers. They follow as best they can, but are neither waited for nor promoted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aside: Vec<ReplicaId>,
    /// Former members. They receive no writes but may return as learners.
    pub former: Vec<Member>,
    /// Permanently removed replicas and fragments, which their servers must delete.
    pub retired: Vec<Member>,
    /// The set shrinks below this many members only if one is lost, or to recover.
    pub floor: u8,
    /// Replication factor the set should have.
    pub replicas: u8,
    /// When writes are acknowledged.
    pub durability: Durability,
    /// Epoch and token that the primary last reported active and durable.
    pub active: Option<(Epoch, Token)>,
    /// The segment's snapshots and, for a clone, its parent.
    #[serde(default, skip_serializing_if = "SnapshotSet::is_empty")]
    pub snapshots: SnapshotSet,
    /// The segment's erasure-coding policy and bases.
    #[serde(default, skip_serializing_if = "Coding::is_empty")]
    pub coding: Coding,
    /// The state of recoveries in which the replica set continued from a single member.
    #[serde(default, skip_serializing_if = "Recovery::is_empty")]
    pub recovery: Recovery,
}

impl SegmentRecord {
    /// The leading member.
    ///
    /// # Panics
    ///
    /// If the record is malformed; `apply` and the wire conversion keep `primary` among `members`.
    pub fn primary_member(&self) -> Member {
        *self.members.iter().find(|m| m.replica == self.primary).expect("primary is a member")
    }

    /// The member with this id.
    pub fn member(&self, replica: ReplicaId) -> Option<&Member> {
        self.members.iter().find(|m| m.replica == replica)
    }

    /// Returns all replicas in the record, including retired ones.
    pub fn copies(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().chain(&self.learners).chain(&self.former).chain(&self.retired)
    }

    /// Returns the replica on `server`, ignoring retired ones.
    pub fn copy_on(&self, server: ServerId) -> Option<&Member> {
        self.members.iter().chain(&self.learners).chain(&self.former).find(|m| m.server == server)
    }

    /// Returns the learners that are eligible for promotion.
    pub fn joining(&self) -> impl Iterator<Item = &Member> {
        self.learners.iter().filter(|learner| !self.aside.contains(&learner.replica))
    }

    /// Returns whether an operator forced recovery from one replica and the new set is not yet active.
    pub fn is_forced(&self) -> bool {
        self.is_salvaged() || self.active == Some(FORCED)
    }

    /// Returns whether a forced recovery from a damaged replica is pending.
    pub fn is_salvaged(&self) -> bool {
        self.active == Some(SALVAGED)
    }

    /// Returns whether the replica set is recovering from a single member, and refuses requests until a learner has
    /// been promoted.
    pub fn is_recovering(&self) -> bool {
        self.recovery.holds_requests
    }

    /// Returns whether `replica` is a member that is known to hold every acknowledged write.
    pub fn is_current(&self, replica: ReplicaId) -> bool {
        // A restore of the metadata infers the members, and leaves them neither fresh nor active.
        let is_inferred = |member: &Member| self.active.is_none() && !member.fresh;
        self.member(replica).is_some_and(|member| !is_inferred(member))
            && !self.is_forced()
            && self.recovery.unproven.iter().all(|unproven| unproven.replica != replica)
    }

    /// Returns whether the primary has reported the current epoch active, with any token, and so can accept
    /// learners.
    pub fn is_served(&self) -> bool {
        self.active.is_some_and(|(epoch, _)| epoch == self.epoch)
    }

    /// If fewer than `floor` members are up, which blocks I/O, returns the server of a member that is down.
    pub fn awaited(&self, is_down: impl Fn(ServerId) -> bool) -> Option<ServerId> {
        let mut servers = self.members.iter().map(|member| member.server);
        let up = servers.clone().filter(|&server| !is_down(server)).count();
        servers.find(|&server| up < usize::from(self.floor) && is_down(server))
    }

    /// Whether the primary has reported the current epoch and token active.
    pub fn is_active(&self) -> bool {
        self.active.is_some_and(|(epoch, token)| epoch == self.epoch && token >= self.token)
    }
}

/// Sentinel for [`SegmentRecord::active`] during a forced recovery from one replica. Former members must not
/// rejoin, because they may have committed entries that the survivor lacks.
pub const FORCED: (Epoch, Token) = (Epoch(0), Token(u64::MAX));
/// Like [`FORCED`], when the surviving replica is known to be missing data.
pub const SALVAGED: (Epoch, Token) = (Epoch(0), Token(u64::MAX - 1));

/// Local state of a replica, reported to a metadata cluster that is being restored from a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyReport {
    /// The replica's segment.
    pub segment: SegmentId,
    /// Replica id.
    pub replica: ReplicaId,
    /// Highest epoch that the replica has promised.
    pub epoch: Epoch,
    /// Highest fencing token that the replica has seen.
    pub token: Token,
    /// The replica's last log entry, which may not be durable yet.
    pub last: Position,
    /// The replica is incomplete because a transfer to it is in progress.
    pub copying: bool,
    /// The replica is unusable. `last` is then its last committed entry.
    #[serde(default)]
    pub lost: bool,
    /// Latest segment record that the server has received since it started.
    pub record: Option<SegmentRecord>,
}

/// The information that a client needs to reach a segment's primary.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Route {
    /// The segment that this route leads to.
    pub segment: SegmentId,
    /// Epoch to send with requests.
    pub epoch: Epoch,
    /// Server that hosts the primary.
    pub primary: ServerId,
    /// Servers of the set, the primary among them.
    pub servers: Vec<ServerId>,
}

/// Where a chunkserver listens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerAddress {
    /// The server.
    pub server: ServerId,
    /// gRPC control port.
    pub control: SocketAddr,
    /// Data-plane address of each shard, indexed by `segment.shard(shards.len())`.
    pub shards: Vec<SocketAddr>,
}

impl From<&SegmentRecord> for Route {
    fn from(record: &SegmentRecord) -> Self {
        Self {
            segment: record.segment,
            epoch: record.epoch,
            primary: record.primary_member().server,
            servers: record.members.iter().map(|m| m.server).collect(),
        }
    }
}

/// A change of a segment's set that a primary, an operator or the repair planner asks for. Each is
/// committed only if the record is still at the epoch the proposer saw.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum SetChange {
    /// Take a member out of the set (it becomes former) or drop a learner. Raises the epoch.
    Remove {
        /// Replica to remove.
        replica: ReplicaId,
    },
    /// Remove a lost member and retire its id. Raises the epoch.
    Lost {
        /// The lost replica.
        replica: ReplicaId,
    },
    /// Remove a member that lost some data. It becomes a former member, since it can catch up from the
    /// remainder. Raises the epoch.
    Damaged {
        /// The damaged replica.
        replica: ReplicaId,
    },
    /// Make a learner a member; only the serving primary proposes it. Raises the epoch.
    Promote {
        /// Learner that has caught up.
        replica: ReplicaId,
    },
    /// Raise the epoch without changing the set, which cancels a pending promotion.
    Withdraw,
    /// Another member leads; the old primary stays a member. Raises the epoch.
    Handover {
        /// Member that leads from now on.
        to: ReplicaId,
    },
    /// Another member leads and the old primary leaves the set. Raises the epoch.
    Replace {
        /// Member that leads from now on.
        to: ReplicaId,
    },
    /// Recover from a single replica at an operator's request. The other replicas are retired, and writes
    /// held only by them are lost. Raises the epoch.
    Force {
        /// The surviving member or former member.
        keep: ReplicaId,
        /// `keep` is the only member and is missing data; recover from the remainder.
        #[serde(default)]
        damaged: bool,
    },
    /// Recover from one member that holds every acknowledged write. It refuses requests until the set has `floor`
    /// members again. The other members become absent replicas. Raises the epoch.
    Recover {
        /// The member that leads from now on.
        keep: ReplicaId,
    },
    /// End a recovery whose survivor has failed, and continue from returnable former members. The survivor and its
    /// learners are discarded. Raises the epoch.
    Return {
        /// The former member that leads from now on.
        to: ReplicaId,
        /// A second former member. Without one, the set holds requests until it has promoted a learner.
        with: Option<ReplicaId>,
    },
}
