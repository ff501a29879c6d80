//! The part of a segment's record that lets its replica set recover from one member (docs/internals/protocol.md,
//! rule 11).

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
}

/// A former member that a recovery left out. Its log has not been shown to agree with the log of the surviving member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Absent {
    /// The replica that was left out.
    pub replica: ReplicaId,
    /// The first epoch in which the replica was no longer a member.
    pub epoch: Epoch,
    /// The end of the surviving log before `epoch`, once the primary has reported it.
    pub surviving: Option<Sequence>,
    /// The replica has committed entries beyond `surviving`, which the set has therefore lost.
    pub diverged: bool,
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
}

impl From<&Recovery> for rpc::SegmentRecovery {
    fn from(recovery: &Recovery) -> Self {
        let absent = |absent: &Absent| rpc::AbsentReplica {
            replica: absent.replica.0,
            epoch: absent.epoch.0,
            surviving: absent.surviving.map(|sequence| sequence.0),
            diverged: absent.diverged,
        };
        let unproven = |member: &Unproven| rpc::UnprovenMember {
            replica: member.replica.0,
            epoch: member.epoch.0,
        };
        Self {
            holds_requests: recovery.holds_requests,
            absent: recovery.absent.iter().map(absent).collect(),
            unproven: recovery.unproven.iter().map(unproven).collect(),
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
        };
        let unproven = |member: &rpc::UnprovenMember| Unproven {
            replica: ReplicaId(member.replica),
            epoch: Epoch(member.epoch),
        };
        Self {
            holds_requests: recovery.holds_requests,
            absent: recovery.absent.iter().map(absent).collect(),
            unproven: recovery.unproven.iter().map(unproven).collect(),
        }
    }
}
