//! Decides when a replica needs no timer, so that an idle segment costs no CPU and no messages.
//!
//! Quiescence is not a protocol state, and peers are not notified of it. The driver merely stops sending
//! [`Event::Tick`](super::Event::Tick), so the leases lapse. Writes need no lease, and a read requests one
//! from the members. Neither involves the metadata cluster.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::{
    Replica, Role, Time,
    serving::{Part, Peer, Serving},
};

impl<P: Clone> Replica<P> {
    /// Whether the driver may withhold ticks until the next event. A quiescent replica has no uncommitted
    /// entries. Ticking a quiescent primary makes it check its members.
    pub fn is_quiescent(&self, now: Time) -> bool {
        if self.log.commit < self.log.entries.last().sequence || !self.early.is_empty() {
            return false;
        }
        match &self.role {
            Role::Idle => true,
            Role::Following(following) => following.asked.is_none() && !following.queried,
            Role::Activating(_) => false,
            Role::Serving(serving) => self.is_primary_quiescent(serving, now),
        }
    }

    fn is_primary_quiescent(&self, s: &Serving<P>, now: Time) -> bool {
        let Some(record) = &self.record else { return false };
        let is_settled = |peer: &Peer| match peer.part {
            Part::Member => {
                peer.asked.is_none() && peer.refused_since.is_none() && peer.refused.is_none()
            }
            // Learners on slow servers (`aside`) have no timeouts and are not promoted, so they need no ticks.
            Part::Probed => peer.aside,
            Part::Follows => peer.aside && peer.durable >= self.log.commit,
            Part::Copies(_) => false,
        };
        // Followers cannot destage an entry until they learn that it is committed.
        s.announced == self.log.commit
            && s.reads.is_empty()
            && s.compares.is_empty()
            && s.adding.is_none()
            && s.peers.values().all(is_settled)
            && !s.awaits_room(self.room, record)
            // Reports and proposals can be lost, and only ticks repeat them.
            && record.active == Some((s.epoch, s.token))
            && s.proposed_at.is_none_or(|at| now.since(at) >= self.timing.lease)
    }
}
