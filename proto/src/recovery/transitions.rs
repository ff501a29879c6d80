//! The rules by which a recovering replica set returns to its former members (INV-RETURN). The metadata's `apply` and
//! the protocol's model checker both run this code.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::Absent;
use crate::{
    ids::{Epoch, ReplicaId, Token},
    record::{Member, SegmentRecord},
};

fn lists(replicas: &[Member], replica: ReplicaId) -> bool {
    replicas.iter().any(|member| member.replica == replica)
}

impl SegmentRecord {
    /// Whether a return may still replace the primary's log, so that meta must not act on that log.
    pub fn is_provisional(&self) -> bool {
        !self.recovery.returnable.is_empty()
    }

    /// The token that meta records when the primary reports `reported` as active.
    ///
    /// A provisional primary confirms no new token. A returnable replica may have accepted a write under the old token
    /// even after the report, and a return would commit that write (INV-FENCE).
    pub fn confirmed_token(&self, reported: Token) -> Token {
        if !self.is_provisional() {
            return reported;
        }
        reported.min(self.active.map_or(Token(0), |(_, token)| token))
    }

    /// Updates the state of recoveries after any change of the record.
    pub fn settle_recovery(&mut self) {
        let Self { recovery, members, learners, former, floor, active, .. } = self;
        recovery.absent.retain(|absent| lists(former, absent.replica));
        // A set that has returned may lose a member before it is active, and then holds requests too.
        let has_returned = recovery.absent.iter().any(|absent| absent.discarded);
        recovery.holds_requests =
            (recovery.holds_requests || has_returned) && members.len() < usize::from(*floor);

        // A replica never re-enters this list. A learner has left `former`, so it is dropped here.
        recovery.returnable.retain(|&replica| {
            let is_proven = recovery.unproven.iter().all(|unproven| unproven.replica != replica);
            recovery.holds_requests && lists(former, replica) && is_proven
        });
        recovery.followers.retain(|&replica| lists(former, replica));
        recovery.followers.extend(learners.iter().map(|learner| learner.replica));
        if recovery.returnable.is_empty() {
            recovery.followers.clear();
        }

        recovery.unproven.retain(|unproven| {
            // An absent replica takes part in no activation.
            let is_absent = recovery.absent.iter().any(|absent| absent.replica == unproven.replica);
            let awaits_activation = active.is_none_or(|(epoch, _)| epoch <= unproven.epoch);
            is_absent || lists(members, unproven.replica) && awaits_activation
        });
    }

    /// Makes `to` the primary and `with` the only other member, and discards the survivor and its learners. The record
    /// must already have its next epoch.
    ///
    /// # Errors
    ///
    /// Returns a named replica that is not returnable, and then changes nothing.
    pub fn return_to(&mut self, to: ReplicaId, with: Option<ReplicaId>) -> Result<(), ReplicaId> {
        let returning: Vec<_> = std::iter::once(to).chain(with).collect();
        if let Some(&replica) = returning.iter().find(|r| !self.recovery.returnable.contains(r)) {
            return Err(replica);
        }
        // A learner that was never a member cannot be forced, so keeping it would only occupy its server.
        self.retired.extend(self.learners.extract_if(.., |learner| learner.fresh));
        self.former.append(&mut self.learners);
        self.recovery.followers.extend(self.members.iter().map(|survivor| survivor.replica));
        self.former.append(&mut self.members);
        self.members.extend(self.former.extract_if(.., |m| returning.contains(&m.replica)));
        self.primary = to;

        // A comparison with the survivor's log says nothing about the log that continues.
        let epoch = Epoch(self.epoch.0 - 1);
        for replica in self.recovery.returnable.clone() {
            self.leave_out(Absent::new(replica, epoch));
        }
        self.discard_followers();
        Ok(())
    }

    /// Marks the replicas in [`followers`](super::Recovery::followers) as discarded.
    pub fn discard_followers(&mut self) {
        for replica in std::mem::take(&mut self.recovery.followers) {
            self.leave_out(Absent { discarded: true, ..Absent::new(replica, self.epoch) });
        }
    }

    fn leave_out(&mut self, entry: Absent) {
        self.recovery.absent.retain(|absent| absent.replica != entry.replica);
        self.recovery.absent.push(entry);
    }

    /// Removes and returns the discarded replicas, once the set is active at its floor. Until then an operator may
    /// need to force one.
    pub fn take_discarded(&mut self) -> Vec<Member> {
        let is_safe = self.is_served() && self.members.len() >= usize::from(self.floor);
        self.former.extract_if(.., |m| is_safe && self.recovery.is_discarded(m.replica)).collect()
    }
}
