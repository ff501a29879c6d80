#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Backoff for former members that repeatedly rejoin and drop out, for example because of a broken link to
//! the primary or an overloaded disk. Each cycle raises the epoch twice and may transfer chunks.

use std::collections::BTreeMap;

use tidewater_proto::{
    ids::{Epoch, ReplicaId, RunId},
    numeric::Backoff,
};

use crate::health::detector::Millis;

/// Delay before the second rejoin. Doubles each time, up to [`WAIT_MAX`].
const WAIT_MIN: Millis = 1_000;
const WAIT_MAX: Millis = 8_000;
/// The backoff resets once a replica has stayed in the set this long.
pub(super) const STAYED_AFTER: Millis = 2 * WAIT_MAX;
const FORGOTTEN_AFTER: Millis = 60_000;

/// One replica's rejoin history.
#[derive(Clone, Copy, Debug)]
struct Rejoin {
    /// The server's run and the segment's epoch at the last check.
    as_of: (RunId, Epoch),
    /// Whether the replica was re-added since it last dropped out.
    added: bool,
    first: Millis,
    /// Earliest time of the next rejoin.
    due: Millis,
    wait: Millis,
}

/// Rejoin backoff state per replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct RejoinBackoff(BTreeMap<ReplicaId, Rejoin>);

impl RejoinBackoff {
    /// Whether a former member may rejoin now. An epoch change after [`added`](Self::added) means that it
    /// dropped out again. A server restart resets the backoff.
    pub(crate) fn is_due(
        &mut self,
        replica: ReplicaId,
        as_of: (RunId, Epoch),
        now: Millis,
    ) -> bool {
        let fresh = Rejoin { as_of, added: false, first: now, due: now, wait: 0 };
        let known = self.0.entry(replica).or_insert(fresh);
        if known.as_of.0 != as_of.0 {
            *known = fresh;
        }
        if std::mem::replace(&mut known.as_of, as_of) != as_of && known.added {
            if now.saturating_sub(known.due) > STAYED_AFTER {
                *known = fresh;
            } else {
                known.wait = Backoff::new(WAIT_MIN, WAIT_MAX).after(known.wait);
                known.added = false;
                known.due = now + known.wait;
            }
        }
        now >= known.due
    }

    /// Records that the replica was re-added as a learner.
    pub(crate) fn added(&mut self, replica: ReplicaId) {
        if let Some(known) = self.0.get_mut(&replica) {
            known.added = true;
        }
    }

    /// Marks a replica as having failed for `delay` already, so that spares take priority over it.
    pub(crate) fn mark_failed(
        &mut self,
        replica: ReplicaId,
        as_of: (RunId, Epoch),
        now: Millis,
        delay: Millis,
    ) {
        let first = now.saturating_sub(delay);
        self.0.insert(replica, Rejoin { as_of, added: true, first, due: now, wait: WAIT_MAX });
    }

    /// When the replica started flapping, or `None` if it is stable or its server has restarted.
    pub(crate) fn failing_since(
        &self,
        replica: ReplicaId,
        run: RunId,
        now: Millis,
    ) -> Option<Millis> {
        let known = self.0.get(&replica)?;
        let stayed = known.added && now.saturating_sub(known.due) > STAYED_AFTER;
        (known.wait > 0 && known.as_of.0 == run && !stayed).then_some(known.first)
    }

    /// Whether the replica has dropped out again after three successive rejoins.
    pub(super) fn keeps_failing(&self, replica: ReplicaId) -> bool {
        self.0.get(&replica).is_some_and(|known| !known.added && known.wait >= 4 * WAIT_MIN)
    }

    /// Drops the history of replicas with no recent rejoin.
    pub(crate) fn forget(&mut self, now: Millis) {
        self.0.retain(|_, known| now.saturating_sub(known.due) < FORGOTTEN_AFTER);
    }
}
