//! Keeps a released slot unused while a client may still read it directly (INV-LOCATION).
//!
//! Checksums detect accidents but not forgery, so a client's location must never lead to another volume's data.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use tidewater_proto::{ids::ReplicaId, locations::LEASE};

/// Releases that are remembered. A client that has missed more drops all its locations on the device.
const REMEMBERED_MAX: usize = 1_024;
/// The time without leases after a write has had to wait for a slot.
const SHORTAGE_PAUSE: Duration = Duration::from_secs(10);
/// The time for which a replica's snapshots are not located after a write has had to wait for their readers.
const OVERWRITE_PAUSE: Duration = Duration::from_mins(1);
/// The limit on pinned slots, at which all pins are revoked (INV-BOUND).
const PINNED_MAX: usize = 1 << 17;

/// What a client learns when it renews its lease on a device.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Renewal {
    pub(super) releases: u64,
    /// The slots that were released since the client's previous renewal, unless some have been forgotten.
    pub(super) released: Option<Vec<u32>>,
}

/// One device's leases. It has no state for each client.
#[derive(Clone, Debug, Default)]
pub(super) struct Quarantine {
    leased_until: Option<Duration>,
    paused_until: Duration,
    /// The end of the previous process's leases, which may cover any slot.
    assumed_until: Duration,
    /// Released slots, each with the end of the last lease that did not report its release.
    held: BTreeMap<u32, Duration>,
    releases: u64,
    /// The latest releases, oldest first.
    recent: VecDeque<u32>,
    /// The slots that a snapshot's reader has located. Unlike the volume's writer, it does not know of overwrites.
    pinned: BTreeMap<u32, ReplicaId>,
    /// The replicas that get no pins, and until when.
    overwritten: BTreeMap<ReplicaId, Duration>,
}

impl Quarantine {
    /// Grants a lease to a client that knows of the first `known` releases.
    pub(super) fn renew(&mut self, now: Duration, known: Option<u64>) -> Option<Renewal> {
        self.expire(now);
        if now < self.paused_until {
            return None;
        }
        self.leased_until = self.leased_until.max(Some(now + LEASE));
        let missed = known.and_then(|known| self.releases.checked_sub(known));
        let first = missed.and_then(|missed| self.recent.len().checked_sub(missed as usize));
        let released = first.map(|first| self.recent.range(first..).copied().collect());
        Some(Renewal { releases: self.releases, released })
    }

    pub(super) fn assume_lease(&mut self, now: Duration) {
        self.assumed_until = now + LEASE;
    }

    /// The remaining time during which no slot may be written, if any.
    pub(super) fn assumed_for(&self, now: Duration) -> Option<Duration> {
        self.assumed_until.checked_sub(now).filter(|wait| !wait.is_zero())
    }

    pub(super) fn release(&mut self, slot: u32) {
        self.pinned.remove(&slot);
        if self.recent.len() == REMEMBERED_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(slot);
        self.releases += 1;
        if let Some(until) = self.leased_until {
            self.held.insert(slot, until);
        }
    }

    /// Makes overwrites of the slot wait for its readers. Returns false if the slot must not be located.
    pub(super) fn pin(&mut self, slot: u32, replica: ReplicaId) -> bool {
        if self.overwritten.contains_key(&replica) {
            return false;
        }
        if self.pinned.len() == PINNED_MAX {
            self.revoke_pins(|_| true);
        }
        self.pinned.insert(slot, replica);
        true
    }

    fn revoke_pins(&mut self, is_revoked: impl Fn(ReplicaId) -> bool) {
        let revoked: Vec<_> = self.pinned.extract_if(.., |_, of| is_revoked(*of)).collect();
        for (slot, _) in revoked {
            self.release(slot);
        }
    }

    /// Returns the time for which a write to an allocated slot must wait. It revokes all of the replica's pins, so that
    /// its other writes share that wait.
    pub(super) fn overwrite(&mut self, slot: u32, now: Duration) -> Option<Duration> {
        if let Some(&replica) = self.pinned.get(&slot) {
            self.revoke_pins(|of| of == replica);
            self.overwritten.insert(replica, now + OVERWRITE_PAUSE);
        }
        self.held.get(&slot).and_then(|until| until.checked_sub(now)).max(self.assumed_for(now))
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.leased_until.take_if(|until| *until <= now);
        self.held.retain(|_, until| now < *until);
        self.overwritten.retain(|_, until| now < *until);
    }

    pub(super) fn holds(&self, slot: u32) -> bool {
        self.held.contains_key(&slot)
    }

    /// Returns the time for which a writer that has found no other slot must wait. Leases then pause, because every
    /// further write would wait too.
    pub(super) fn demand(&mut self, slot: u32, now: Duration) -> Option<Duration> {
        let wait = self.held.get(&slot)?.checked_sub(now)?;
        self.paused_until = now + SHORTAGE_PAUSE;
        Some(wait)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[derive(Default)]
    struct Reader {
        known: Option<u64>,
        slots: BTreeSet<u32>,
        until: Duration,
    }

    proptest! {
        #[test]
        fn no_slot_is_reused_while_a_reader_has_a_lease_on_it(
            steps in vec((0..4_u8, 0..2_usize, 0..4_u32, 0..80_u64), 0..200),
        ) {
            let mut quarantine = Quarantine::default();
            let mut readers = [Reader::default(), Reader::default()];
            let mut used: BTreeSet<u32> = (0..4).collect();
            let mut now = Duration::ZERO;
            for (kind, reader, slot, millis) in steps {
                now += Duration::from_millis(millis);
                quarantine.expire(now);
                let reader = &mut readers[reader];
                match kind {
                    0 => {
                        let renewal = quarantine.renew(now, reader.known).unwrap();
                        let released = renewal.released.as_ref();
                        reader.slots.retain(|slot| released.is_some_and(|all| !all.contains(slot)));
                        reader.slots.extend(used.get(&slot));
                        reader.known = Some(renewal.releases);
                        reader.until = now + LEASE;
                    }
                    // The reply is lost.
                    1 => drop(quarantine.renew(now, reader.known)),
                    2 if used.remove(&slot) => quarantine.release(slot),
                    3 if !quarantine.holds(slot) && used.insert(slot) => {
                        prop_assert!(readers.iter().all(|r| r.until <= now || !r.slots.contains(&slot)));
                    }
                    _ => {}
                }
            }
        }
    }

    #[test]
    fn renewals_do_not_extend_the_quarantine_of_a_reported_slot() {
        let mut quarantine = Quarantine::default();
        quarantine.renew(Duration::ZERO, None);
        quarantine.release(7);
        assert_eq!(quarantine.renew(LEASE / 2, Some(0)).unwrap().released, Some(vec![7]));
        assert!(quarantine.holds(7));
        quarantine.expire(LEASE);
        assert!(!quarantine.holds(7));
    }

    #[test]
    fn a_list_of_releases_is_complete_or_absent() {
        let mut quarantine = Quarantine::default();
        (0..=REMEMBERED_MAX as u32).for_each(|slot| quarantine.release(slot));
        let mut listed = |known| quarantine.renew(LEASE, Some(known)).unwrap().released;
        assert_eq!(listed(0), None);
        assert_eq!(listed(1).unwrap().len(), REMEMBERED_MAX);
        assert_eq!(listed(u64::MAX), None);
    }
}
