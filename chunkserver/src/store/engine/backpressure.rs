//! Admission control: bounds overlay memory and keeps the journal from filling up.

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::ids::ReplicaId;

use super::{
    Replica, Round, ShardStore,
    pacing::{Backlog, Pacer},
    retention::{Reserve, Retention},
};
use crate::store::{Execution, Record, journal::Shape};

/// Entries from other primaries may exceed the overlay limit by 1/N.
const SLACK_SHARE: u64 = 4;
/// A destage round is urgent once the next generation has reached 1/N of the overlay limit.
const URGENT_SHARE: u64 = 4;
/// One replica's uncommitted entries may use 1/N of the journal when space is short.
const TAIL_SHARE: u64 = 16;

/// The limits that decide whether a shard accepts another entry.
#[derive(Debug)]
pub(super) struct Admission {
    /// Overlay size in bytes at which client writes wait.
    client_limit: u64,
    /// Overlay size in bytes at which entries from other primaries are refused.
    peer_limit: u64,
    /// One replica's fair share of the journal, in bytes.
    tail_share: u64,
    /// Overlay bytes that the last destage round left behind, because their chunks await images.
    pub(super) incomplete_bytes: u64,
    /// The previous destage round, if it fell behind.
    pub(super) backlog: Option<Backlog>,
    /// Duration of the last destage round that was [full](Round::is_full).
    pub(super) full_round: Option<Duration>,
    /// The longest delay of a batch that has not been reported yet.
    longest_delay: Duration,
}

impl Admission {
    pub(super) fn new(overlay_bytes: u64, journal: Shape) -> Self {
        Self {
            client_limit: overlay_bytes,
            peer_limit: overlay_bytes.saturating_add(overlay_bytes / SLACK_SHARE),
            tail_share: journal.files * journal.file_bytes / TAIL_SHARE,
            incomplete_bytes: 0,
            backlog: None,
            full_round: None,
            longest_delay: Duration::ZERO,
        }
    }

    fn admits_client(&self, overlay_bytes: u64, journal: &Retention) -> bool {
        overlay_bytes < self.client_limit
            && journal.has_room()
            && journal.can_reappend(Reserve::All)
    }

    /// Whether client writes wait, or soon will, for the running destage round.
    pub(super) fn is_pressed(&self, overlay_bytes: u64, journal: &Retention) -> bool {
        overlay_bytes >= self.client_limit / URGENT_SHARE || !journal.has_room()
    }

    /// Whether three quarters of the overlay, or nearly all of the journal that clients may use, are taken.
    pub(super) fn is_nearly_full(&self, overlay_bytes: u64, journal: &Retention) -> bool {
        overlay_bytes >= self.client_limit / 4 * 3 || journal.is_nearly_full()
    }

    fn admits_peer(
        &self,
        replica: ReplicaId,
        replicas: &BTreeMap<ReplicaId, Replica>,
        overlay_bytes: u64,
        journal: &Retention,
    ) -> bool {
        let state = replicas.get(&replica);
        // Until a transfer's start is durable, recovery would mistake its entries for the replica's own.
        if state.is_some_and(|state| state.transfer.is_starting()) {
            return false;
        }
        // Changes to incomplete chunks do not count against a transfer: they drain only as images arrive, and refusing
        // entries stops the images.
        let exempt =
            |state: &Replica| if state.transfer.is_active() { self.incomplete_bytes } else { 0 };
        if state.is_some_and(|state| overlay_bytes.saturating_sub(exempt(state)) >= self.peer_limit)
        {
            return false;
        }
        // A replica with an empty tail may use part of the reserve, so two full servers that wait for each
        // other still advance by one entry at a time.
        let is_first = journal.tails.is_empty(replica);
        if journal.can_reappend(if is_first { Reserve::Half } else { Reserve::All }) {
            return true;
        }
        // Three servers could still deadlock in a cycle, so each gives priority to the lowest waiting segment.
        let segment = |replica| replicas.get(&replica).map(|state| state.segment);
        is_first
            && journal.tails.holders().all(|other| segment(replica) < segment(other))
            && journal.can_reappend(Reserve::Quarter)
    }
}

impl ShardStore {
    /// Creates the pacer for a round that destages `bytes`. The duration is estimated from the previous round if that
    /// fell behind recently, and otherwise from the devices' rate limits.
    pub(super) fn pacer_for(&self, bytes: u64) -> Pacer {
        let now = self.store.time.now();
        let backlog = self.admission.backlog.filter(|backlog| backlog.is_recent(now));
        let by_limits =
            || self.store.in_service().map(|device| device.limits().time_for(bytes)).min();
        let expected = backlog.map(|backlog| backlog.time_for(bytes)).or_else(by_limits);
        Pacer::new(now, expected.unwrap_or_default())
    }

    /// Returns the longest delay of a journal batch since the last call.
    pub(crate) fn take_longest_delay(&mut self) -> Duration {
        std::mem::take(&mut self.admission.longest_delay)
    }

    /// How long a full destage round takes, or zero if that is unknown. The running round's age is only a lower bound, so
    /// the first round counts once it has fallen behind.
    pub(crate) fn round_time(&self) -> Duration {
        let known = self.admission.full_round;
        let running = self.round.as_ref().filter(|_| known.is_some() || self.is_short_of_room());
        known.max(running.map(|round| round.pacer.age(self.store.time.now()))).unwrap_or_default()
    }

    fn is_short_of_room(&self) -> bool {
        self.admission.is_pressed(self.active.bytes(), &self.retention)
            || self.retention.is_nearly_full()
    }

    /// The time until which the journal should delay `records`, if the running round is falling behind. Volumes that
    /// contend for a device are paced by fair sharing instead, which spares the light ones.
    pub(super) fn pace(&mut self, records: &[Record]) -> Option<Duration> {
        let is_pressed = self.is_short_of_room();
        // An inline round ends before the next append.
        let round = self.round.as_mut().filter(|_| self.store.execution == Execution::Threads)?;
        if !is_pressed || self.store.devices().iter().any(|d| d.scheduler().is_contended()) {
            return None;
        }
        let overlay = self.admission.client_limit.saturating_sub(self.active.bytes());
        let bytes = records.iter().map(Record::payload_bytes).sum();
        let now = self.store.time.now();
        let until = round.pacer.schedule(now, bytes, overlay.min(self.retention.room_bytes()))?;
        self.totals.count_delay(now, until);
        self.admission.longest_delay = self.admission.longest_delay.max(until.saturating_sub(now));
        Some(until)
    }

    /// Whether client writes can be admitted. If not, retry after the next `Destaged` or shard timer tick.
    pub fn room(&self) -> bool {
        let is_overdrawn = |round: &Round| round.pacer.is_overdrawn(self.store.time.now());
        self.admission.admits_client(self.active.bytes(), &self.retention)
            && !self.round.as_ref().is_some_and(is_overdrawn)
            && !self.failed
    }

    /// Whether an entry from another primary may be appended. A refused entry is dropped and later resent.
    /// Without this limit, such entries could use the space needed to re-append tails and free the journal.
    pub fn takes_entry(&self, replica: ReplicaId) -> bool {
        self.admission.admits_peer(replica, &self.replicas, self.active.bytes(), &self.retention)
    }

    /// Whether a replica's uncommitted entries exceed its share of the journal.
    pub fn has_more_than_its_share(&self, replica: ReplicaId) -> bool {
        self.retention.tails.bytes_of(replica) > self.admission.tail_share
    }

    /// Whether the journal can also take entries that may stay uncommitted for a long time.
    pub fn has_room_to_spare(&self) -> bool {
        self.retention.can_reappend(Reserve::Double)
    }
}
