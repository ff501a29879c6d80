#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides what forcing a segment does, and what is known about the loss.

use std::{collections::BTreeMap, fmt};

use tidewater_proto::{
    ids::{ReplicaId, ServerId},
    record::{Durability, Member, SegmentRecord},
    recovery::Absent,
    rpc::ForceAction,
};

use crate::{
    consensus::{Failure, Reply},
    fleet::Liveness,
    state::outcome::Rejected,
};

/// The leader's knowledge of the chunkservers.
pub(super) struct Servers {
    pub(super) liveness: BTreeMap<ServerId, Liveness>,
}

impl Servers {
    fn is_alive(&self, server: ServerId) -> bool {
        self.liveness.get(&server) == Some(&Liveness::Alive)
    }

    pub(super) fn is_dead(&self, server: ServerId) -> bool {
        self.liveness.get(&server).is_none_or(|liveness| liveness.is_dead())
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Decision {
    pub(super) step: Step,
    pub(super) loss: Loss,
}

impl Decision {
    pub(super) const NOT_BLOCKED: Self = Self { step: Step::Skip, loss: Loss::NotBlocked };
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The segment is not blocked.
    Skip,
    /// The segment already serves from the kept replica alone.
    Done,
    /// The kept replica is already the only member, and has yet to activate.
    Await,
    /// Reduce the set to `keep`.
    Force { keep: ReplicaId },
    /// Keep the set, and delete its diverged replicas.
    Retire { replicas: Vec<ReplicaId> },
}

impl Step {
    pub(super) fn action(&self) -> ForceAction {
        match self {
            Self::Skip | Self::Done => ForceAction::Skip,
            Self::Await | Self::Force { .. } => ForceAction::Keep,
            Self::Retire { .. } => ForceAction::RetireDiverged,
        }
    }
}

/// What is known about the acknowledged writes of a kept replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    CurrentMember,
    NothingWrittenSince,
    FormerMember,
    Discarded,
    UnprovenMember,
    Unflushed,
    Damaged,
    ForcedEarlier,
    WritesSinceRecovery,
    WritesOfDiverged,
    AlreadyAlone,
    NotBlocked,
}

impl Loss {
    /// Whether the kept replica is known to have every acknowledged write.
    pub(super) fn is_none(self) -> bool {
        matches!(self, Self::CurrentMember | Self::NothingWrittenSince)
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CurrentMember => "the kept replica is a current member",
            Self::NothingWrittenSince => {
                "the set has acknowledged no write since the kept replica left it"
            }
            Self::FormerMember => "the kept replica is a former member, and may lack later writes",
            Self::Discarded => {
                "the set has returned to its former members, and the kept replica lacks any write since then"
            }
            Self::UnprovenMember => {
                "the kept replica has not been compared with the others since a restart or a restore"
            }
            Self::Unflushed => "the kept replica may have lost writes that were not flushed",
            Self::Damaged => "the kept replica may be damaged",
            Self::ForcedEarlier => "the segment was already forced, and has not been active since",
            Self::WritesSinceRecovery => {
                "the kept replica has diverged, and lacks the writes since the set recovered"
            }
            Self::WritesOfDiverged => "a diverged replica has writes that the kept replica lacks",
            Self::AlreadyAlone => "the segment already continues from this replica alone",
            Self::NotBlocked => "the segment is no longer blocked",
        })
    }
}

/// A segment that an operator may force.
#[derive(Clone, Copy)]
pub(super) struct Case<'a> {
    pub(super) record: &'a SegmentRecord,
    pub(super) servers: &'a Servers,
    /// The only member has reported that its replica is lost or damaged.
    pub(super) is_lost: bool,
}

impl Case<'_> {
    /// Whether I/O waits for a server or for a new replica. A set that is merely between two epochs is not blocked.
    pub(super) fn is_blocked(&self) -> bool {
        self.is_lost
            || self.record.is_recovering()
            || self.record.awaited(|server| self.servers.is_dead(server)).is_some()
    }

    /// Whether a blocked segment misses `server`, which is down.
    pub(super) fn waits_for(&self, server: ServerId) -> bool {
        let is_on_it = |copy: &Member| copy.server == server;
        self.record.members.iter().any(is_on_it)
            || self.record.is_recovering() && self.record.former.iter().any(is_on_it)
    }

    /// Whether forcing the segment onto `keep` would needlessly discard healthy replicas, assuming that the segment activates.
    pub(super) fn needs_no_force(&self, keep: ServerId) -> bool {
        let is_there = |m: &Member| m.server == keep || self.servers.is_alive(m.server);
        !self.is_alone(keep)
            && !self.is_blocked()
            && self.diverged().is_empty()
            && self.record.members.iter().all(is_there)
    }

    /// Chooses the replica to keep among the servers that are up. A replica that has missed writes is never chosen,
    /// because only the operator can know that the members will not return.
    pub(super) fn best_server(&self, damaged: bool) -> Reply<ServerId> {
        let record = self.record;
        let is_up = |copy: &&Member| !self.servers.is_dead(copy.server);
        let members = record.members.iter().filter(is_up);
        let best_member =
            members.max_by_key(|m| (record.is_current(m.replica), m.replica == record.primary));
        let mut former = record.former.iter().filter(is_up);
        let absent = former.find(|copy| self.has_missed_nothing(copy.replica));
        let best = match best_member {
            Some(member) if self.is_lost => absent.or(damaged.then_some(member)),
            member => member.or(absent),
        };
        best.map(|copy| copy.server).ok_or_else(|| {
            let message = if self.is_lost {
                "the last member is lost or damaged; name a former member with --keep, or use --damaged"
            } else if record.is_forced() {
                "the segment was forced onto a server that is down; starting that server deletes the other replicas, \
                 unless --keep first names one of them"
            } else {
                "no member is up; start one, or name a replica with --keep"
            };
            Rejected::conflict(message).into()
        })
    }

    /// Decides how to continue from the replica on `server`. With `damaged`, that replica may be salvaged.
    pub(super) fn decide(&self, server: ServerId, damaged: bool) -> Reply<Decision> {
        let record = self.record;
        let learners = record.learners.iter().filter(|learner| !learner.fresh);
        let mut copies = record.members.iter().chain(&record.former).chain(learners);
        let kept = *copies.find(|copy| copy.server == server).ok_or_else(|| {
            Rejected::not_found(format!("segment {} has no replica on {server}", record.segment))
        })?;
        if record.recovery.returnable.contains(&kept.replica)
            && self.diverged().contains(&kept.replica)
        {
            // It has more than the survivor, which has acknowledged nothing.
            return Ok(Decision {
                step: Step::Force { keep: kept.replica },
                loss: self.loss(kept, damaged),
            });
        }
        let diverged = self.diverged();
        let force = Step::Force { keep: kept.replica };
        if diverged.contains(&kept.replica) {
            if self.servers.is_dead(server) && !self.is_blocked() {
                let message =
                    format!("{server} is down; start it before going back to its replica");
                return Err(Rejected::conflict(message).into());
            }
            return Ok(Decision { step: force, loss: Loss::WritesSinceRecovery });
        }
        if record.member(kept.replica).is_some() && !diverged.is_empty() && !self.is_blocked() {
            let step = Step::Retire { replicas: diverged };
            return Ok(Decision { step, loss: Loss::WritesOfDiverged });
        }
        let loss = self.loss(kept, damaged);
        if !self.is_alone(server) {
            self.check_no_better(kept)?;
            return Ok(Decision { step: force, loss });
        }
        if record.is_recovering() {
            // Forcing would achieve nothing, and would hide that the absent replicas have every write.
            if self.is_lost && !damaged {
                return Err(Failure::KeptIsLost { kept: server });
            }
            return Ok(Decision { step: force, loss });
        }
        if record.is_active() {
            return Ok(Decision { step: Step::Done, loss: Loss::AlreadyAlone });
        }
        Ok(Decision { step: Step::Await, loss })
    }

    fn check_no_better(&self, kept: Member) -> Reply<()> {
        let record = self.record;
        let is_better = |m: &&Member| match record.member(kept.replica) {
            Some(_) => self.servers.is_alive(m.server) && !self.servers.is_alive(kept.server),
            // A suspect member may only be late, and is still better than a non-member.
            None => !self.servers.is_dead(m.server),
        };
        // A member that may have lost writes can be behind any other replica.
        let mut proven = record.members.iter().filter(|m| !self.is_unproven(m.replica));
        match proven.find(is_better).filter(|_| !self.is_lost) {
            None => Ok(()),
            Some(&better) if self.loss(better, false).is_none() => {
                Err(Failure::BetterReplica { better: better.server })
            }
            Some(&Member { server, .. }) => Err(Rejected::conflict(format!(
                "the replica on {server} is alive and is a member; keep that replica instead"
            ))
            .into()),
        }
    }

    fn loss(&self, kept: Member, damaged: bool) -> Loss {
        let record = self.record;
        let is_member = record.member(kept.replica).is_some();
        let returnable = &record.recovery.returnable;
        let is_returnable = returnable.contains(&kept.replica);
        // The leader learns of a restart only when the server registers, and records it only for these replicas.
        let is_known_to_run = (is_member || is_returnable) && self.servers.is_alive(kept.server);
        // The returnable replicas were members together, so each has what any of them has committed.
        let lacks_diverged =
            self.diverged().iter().any(|other| !is_returnable || !returnable.contains(other));
        if damaged || is_member && self.is_lost {
            Loss::Damaged
        } else if record.is_forced() {
            Loss::ForcedEarlier
        } else if record.recovery.is_discarded(kept.replica) {
            Loss::Discarded
        } else if !is_member && !self.has_missed_nothing(kept.replica) {
            Loss::FormerMember
        } else if self.is_unproven(kept.replica) || is_member && !record.is_current(kept.replica) {
            Loss::UnprovenMember
        } else if lacks_diverged {
            Loss::WritesOfDiverged
        } else if record.durability == Durability::Flush && !is_known_to_run {
            Loss::Unflushed
        } else if is_member {
            Loss::CurrentMember
        } else {
            Loss::NothingWrittenSince
        }
    }

    /// Whether the set has refused all writes since a recovery left out `replica`.
    fn has_missed_nothing(&self, replica: ReplicaId) -> bool {
        let recovery = &self.record.recovery;
        // An absent replica is not returnable below feature level 6, or after a restart that may have lost writes. It
        // can also stem from an earlier recovery, but ending that one and beginning this one took two epochs.
        let is_just_absent =
            |absent: &Absent| !absent.discarded && self.record.epoch <= absent.epoch.next();
        recovery.returnable.contains(&replica)
            || self.record.is_recovering() && recovery.absent(replica).is_some_and(is_just_absent)
    }

    fn is_unproven(&self, replica: ReplicaId) -> bool {
        self.record.recovery.unproven.iter().any(|unproven| unproven.replica == replica)
    }

    fn is_alone(&self, server: ServerId) -> bool {
        matches!(&self.record.members[..], [last] if last.server == server)
    }

    fn diverged(&self) -> Vec<ReplicaId> {
        let absent = self.record.recovery.absent.iter();
        absent.filter(|absent| absent.diverged).map(|absent| absent.replica).collect()
    }
}

#[cfg(test)]
mod tests;
