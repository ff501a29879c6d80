#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Absence leases let a session cache the answer "this segment is not placed", so that reading a hole does
//! not cost an RPC each time. A placement by another session waits for these leases to expire, so the holder
//! cannot miss an acknowledged write (INV-LIN).
//!
//! The holder times the lease from before its request, on a clock that includes suspend time, and deducts 5%.
//! The leader times it from the reply. A new leader does not know the existing leases, so it waits one full
//! lease period. No lease is granted on a volume while a placement is waiting or being committed.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::ids::{SessionId, VolumeId};

use crate::fleet::Millis;

/// Duration of an absence lease.
pub(crate) const LEASE_MS: u32 = 500;
/// Number of tracked volumes at which expired leases are pruned.
const GRANTS_MAX: usize = 1_024;

#[derive(Clone, Copy, Debug)]
struct Grant {
    until: Millis,
    /// The lease holder, or `None` if several sessions hold a lease.
    session: Option<SessionId>,
}

/// Leases that one leader has granted.
#[derive(Clone, Debug, Default)]
pub(crate) struct AbsenceLeases {
    term: u64,
    /// Time by which all leases from earlier leaders have expired.
    inherited: Millis,
    grants: BTreeMap<VolumeId, Grant>,
    /// Number of placements per volume that are waiting or being committed.
    placing: BTreeMap<VolumeId, u32>,
    /// Volumes with a placement whose outcome is unknown to this leader.
    open: BTreeSet<VolumeId>,
}

impl AbsenceLeases {
    /// Records that this node is the leader in `term`. Idempotent within a term.
    pub(crate) fn lead(&mut self, term: u64, now: Millis) {
        if term > self.term {
            self.term = term;
            self.inherited = now + Millis::from(LEASE_MS);
            self.grants.clear();
            // Proposals from earlier terms are committed or dropped before a new leader serves.
            self.open.clear();
        }
    }

    /// Grants an absence lease on `volume`. Returns its duration in milliseconds, or 0 if refused.
    pub(crate) fn grant(&mut self, volume: VolumeId, session: SessionId, now: Millis) -> u32 {
        let placing = self.placing.contains_key(&volume) || self.open.contains(&volume);
        if session == SessionId(0) || placing {
            return 0;
        }
        if self.grants.len() >= GRANTS_MAX {
            self.grants.retain(|_, grant| grant.until > now);
        }
        let until = now + Millis::from(LEASE_MS);
        let grant = self.grants.entry(volume).or_insert(Grant { until, session: Some(session) });
        if grant.until <= now {
            grant.session = Some(session);
        } else if grant.session != Some(session) {
            grant.session = None;
        }
        grant.until = until;
        LEASE_MS
    }

    /// Starts a placement, which blocks new leases on the volume.
    pub(crate) fn begin(&mut self, volume: VolumeId) {
        *self.placing.entry(volume).or_default() += 1;
    }

    /// Ends a placement. If its outcome is unknown (`!settled`), leases stay blocked for the rest of the
    /// term.
    pub(crate) fn end(&mut self, volume: VolumeId, settled: bool) {
        if !settled {
            self.open.insert(volume);
        }
        if let Some(placing) = self.placing.get_mut(&volume) {
            *placing -= 1;
            if *placing == 0 {
                self.placing.remove(&volume);
            }
        }
    }

    /// How long a placement by `session` must wait for other sessions' leases to expire.
    pub(crate) fn wait_ms(&self, volume: VolumeId, session: SessionId, now: Millis) -> Millis {
        let others = self.grants.get(&volume).filter(|grant| grant.session != Some(session));
        let until = others.map_or(0, |grant| grant.until).max(self.inherited);
        until.saturating_sub(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V: VolumeId = VolumeId(1);
    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const LEASE: Millis = LEASE_MS as Millis;

    fn leader() -> AbsenceLeases {
        let mut absence = AbsenceLeases::default();
        absence.lead(1, 0);
        absence
    }

    #[test]
    fn a_placement_waits_for_the_leases_of_others_and_not_for_its_own() {
        let mut absence = leader();
        assert_eq!(absence.grant(V, A, 1_000), LEASE_MS);
        assert_eq!(absence.wait_ms(V, A, 1_100), 0);
        assert_eq!(absence.wait_ms(V, B, 1_100), LEASE - 100);
        assert_eq!(absence.wait_ms(VolumeId(2), B, 1_100), 0);
        assert_eq!(absence.grant(V, B, 1_200), LEASE_MS);
        assert_eq!(absence.wait_ms(V, A, 1_200), LEASE, "both sessions hold a lease");
        assert_eq!(absence.grant(V, A, 3_000), LEASE_MS);
        assert_eq!(absence.wait_ms(V, A, 3_000), 0, "the other session's lease has expired");
        assert_eq!(absence.wait_ms(V, SessionId(0), 3_000), LEASE, "session 0 owns no lease");
    }

    #[test]
    fn no_lease_is_granted_while_a_segment_is_being_placed() {
        let mut absence = leader();
        absence.begin(V);
        absence.begin(V);
        absence.end(V, true);
        assert_eq!(absence.grant(V, A, 1_000), 0);
        absence.end(V, true);
        assert_eq!(absence.grant(V, A, 1_000), LEASE_MS);
        assert_eq!(absence.grant(V, SessionId(0), 1_000), 0, "session 0 cannot hold a lease");
    }

    #[test]
    fn a_new_leader_waits_for_the_leases_of_the_last_one() {
        let mut absence = leader();
        absence.lead(2, 5_000);
        absence.lead(2, 6_000);
        assert_eq!(absence.wait_ms(V, A, 5_000), LEASE);
        assert_eq!(absence.wait_ms(V, A, 5_000 + LEASE), 0);
        absence.begin(V);
        absence.begin(V);
        absence.end(V, false);
        absence.lead(3, 9_000);
        assert_eq!(absence.grant(V, A, 9_000), 0, "one placement is still in progress");
        absence.end(V, true);
        assert_eq!(absence.grant(V, A, 9_000), LEASE_MS, "the new term resolves unknown outcomes");
        absence.begin(V);
        absence.end(V, false);
        assert_eq!(absence.grant(V, A, 9_000), 0, "the placement may still commit");
    }
}
