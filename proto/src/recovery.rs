//! The part of a segment's record that lets its replica set recover from one member (docs/internals/protocol.md,
//! rule 11).

mod transitions;

use serde::{Deserialize, Serialize};

use crate::{
    ids::{Epoch, ReplicaId, Sequence},
    rpc,
};

/// The state of a replica set's recoveries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Recovery {
    /// The primary refuses every request until the replica set again has at least `floor` members (INV-FLOOR).
    pub holds_requests: bool,
    /// The former members that a recovery left out. They neither rejoin nor are deleted while they are listed.
    pub absent: Vec<Absent>,
    /// The members that may lack acknowledged writes.
    pub unproven: Vec<Unproven>,
    /// The former members that have every acknowledged write, and no entry that the survivor has committed alone. The
    /// set may return to them (INV-RETURN).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub returnable: Vec<ReplicaId>,
    /// The replicas that have been learners of the survivor. A return discards them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub followers: Vec<ReplicaId>,
}

/// A former member that a recovery left out. Its log has not been shown to agree with the log of the surviving member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Absent {
    /// The replica that was left out.
    pub replica: ReplicaId,
    /// The first epoch in which the replica was no longer a member, or the last epoch before a return.
    pub epoch: Epoch,
    /// The end of the surviving log before `epoch`, once the primary has reported it.
    pub surviving: Option<Sequence>,
    /// The replica has committed entries beyond `surviving`, which the set has therefore lost.
    pub diverged: bool,
    /// A return has abandoned the replica's log, whose sequences the set reuses. The replica is never compared, never
    /// rejoins and supplies no repairs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discarded: bool,
}

impl Absent {
    /// A replica that is left out from `epoch` on, and awaits its comparison.
    pub fn new(replica: ReplicaId, epoch: Epoch) -> Self {
        Self { replica, epoch, surviving: None, diverged: false, discarded: false }
    }
}

/// A member that may have lost acknowledged writes, without knowing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unproven {
    /// The member.
    pub replica: ReplicaId,
    /// The epoch in which the member became unproven. The member is trusted again once a later epoch is active.
    pub epoch: Epoch,
}

impl Recovery {
    /// Whether the record can omit this part.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The entry of `replica`, if a recovery left it out.
    pub fn absent(&self, replica: ReplicaId) -> Option<&Absent> {
        self.absent.iter().find(|absent| absent.replica == replica)
    }

    /// Whether a return has abandoned the log of `replica`.
    pub fn is_discarded(&self, replica: ReplicaId) -> bool {
        self.absent(replica).is_some_and(|absent| absent.discarded)
    }
}

impl From<&Recovery> for rpc::SegmentRecovery {
    fn from(recovery: &Recovery) -> Self {
        let absent = |absent: &Absent| rpc::AbsentReplica {
            replica: absent.replica.0,
            epoch: absent.epoch.0,
            surviving: absent.surviving.map(|sequence| sequence.0),
            diverged: absent.diverged,
            discarded: absent.discarded,
        };
        let unproven = |member: &Unproven| rpc::UnprovenMember {
            replica: member.replica.0,
            epoch: member.epoch.0,
        };
        Self {
            holds_requests: recovery.holds_requests,
            absent: recovery.absent.iter().map(absent).collect(),
            unproven: recovery.unproven.iter().map(unproven).collect(),
            returnable: recovery.returnable.iter().map(|replica| replica.0).collect(),
            followers: recovery.followers.iter().map(|replica| replica.0).collect(),
        }
    }
}

impl From<&rpc::SegmentRecovery> for Recovery {
    fn from(recovery: &rpc::SegmentRecovery) -> Self {
        let absent = |absent: &rpc::AbsentReplica| Absent {
            replica: ReplicaId(absent.replica),
            epoch: Epoch(absent.epoch),
            surviving: absent.surviving.map(Sequence),
            diverged: absent.diverged,
            discarded: absent.discarded,
        };
        let unproven = |member: &rpc::UnprovenMember| Unproven {
            replica: ReplicaId(member.replica),
            epoch: Epoch(member.epoch),
        };
        Self {
            holds_requests: recovery.holds_requests,
            absent: recovery.absent.iter().map(absent).collect(),
            unproven: recovery.unproven.iter().map(unproven).collect(),
            returnable: recovery.returnable.iter().copied().map(ReplicaId).collect(),
            followers: recovery.followers.iter().copied().map(ReplicaId).collect(),
        }
    }
}
