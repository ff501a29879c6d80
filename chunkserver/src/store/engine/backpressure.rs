//! Admission control: bounds overlay memory and keeps the journal from filling up.

use std::time::Duration;

use tidewater_proto::ids::ReplicaId;

use super::{Contents, Destaging, Journal, Replica, retention::Reserve};
use crate::store::overlay::Generation;

/// Entries from other primaries may exceed the overlay limit by 1/N.
const SLACK_SHARE: u64 = 4;
/// A destage round is urgent once the next generation has reached this share of the overlay's limits.
const URGENT_FILL: f64 = 0.25;
/// One replica's uncommitted entries may use 1/N of the journal when space is short.
const TAIL_SHARE: u64 = 16;

/// Decides whether a shard accepts another entry.
pub(crate) struct Backpressure<'a> {
    contents: &'a Contents,
    journal: &'a Journal,
    destaging: &'a Destaging,
}

impl<'a> Backpressure<'a> {
    pub(crate) fn new(
        contents: &'a Contents,
        journal: &'a Journal,
        destaging: &'a Destaging,
    ) -> Self {
        Self { contents, journal, destaging }
    }

    fn overlay_bytes(&self) -> u64 {
        self.contents.overlay().active.bytes()
    }

    /// Overlay size in bytes at which client writes wait.
    fn client_limit(&self) -> u64 {
        self.contents.store.config.overlay_bytes
    }

    /// Whether client writes can be admitted. If not, retry after the next `Destaged` or shard timer tick.
    pub(crate) fn room(&self) -> bool {
        self.contents.overlay_fill() < 1.0
            && self.journal.retention().has_room()
            && self.journal.retention().can_reappend(Reserve::All)
            && !self.journal.lacks_space()
            && !self.contents.store.host.is_journal_at_reserve()
            && !self.destaging.is_overdrawn()
            && !self.destaging.has_failed()
    }

    /// Whether client writes cannot be admitted until a file system has space, which may take long.
    pub(crate) fn waits_for_space(&self) -> bool {
        !self.room() && !self.contents.store.host.full.is_empty()
    }

    /// Whether client writes to slow devices can be admitted too.
    pub(crate) fn has_room_for_slow_writes(&self) -> bool {
        self.room() && !self.contents.has_slow_backlog()
    }

    /// Whether an entry from another primary may be appended. A refused entry is dropped and later resent.
    /// Without this limit, such entries could use the space needed to re-append tails and free the journal.
    pub(crate) fn takes_entry(&self, replica: ReplicaId) -> bool {
        let replicas = self.contents.replicas();
        let journal = self.journal.retention();
        let state = replicas.get(&replica);
        // Until a transfer's start is durable, recovery would mistake its entries for the replica's own.
        if state.is_some_and(|state| state.transfer.is_starting()) {
            return false;
        }
        // Changes to incomplete chunks do not count against a transfer: they drain only as images arrive, and refusing
        // entries stops the images.
        let exempt = |state: &Replica| {
            if state.transfer.is_active() { self.contents.overlay().incomplete_bytes } else { 0 }
        };
        let limit = self.client_limit().saturating_add(self.client_limit() / SLACK_SHARE);
        if state.is_some_and(|state| self.overlay_bytes().saturating_sub(exempt(state)) >= limit) {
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

    /// Whether a replica's uncommitted entries exceed its share of the journal. Once two shares are in use, the replicas
    /// of a volume count together.
    pub(crate) fn has_more_than_its_share(&self, replica: ReplicaId) -> bool {
        let shape = self.contents.store.shape;
        let share = shape.files * shape.file_bytes / TAIL_SHARE;
        let tails = &self.journal.retention().tails;
        if tails.bytes() <= 2 * share {
            return tails.bytes_of(replica) > share;
        }
        let volume = |id| self.contents.replicas().get(&id).map(|state| state.segment.volume);
        let siblings = tails.holders().filter(|&other| volume(other) == volume(replica));
        siblings.map(|sibling| tails.bytes_of(sibling)).sum::<u64>() > share
    }

    /// Whether the journal can also take entries that may stay uncommitted for a long time.
    pub(crate) fn has_room_to_spare(&self) -> bool {
        self.journal.retention().can_reappend(Reserve::Double)
    }

    /// Whether writes to a device will soon have to wait for the running destage round. The remaining room is then
    /// kept for light volumes. The destager loses no time by this, because its next round is already due.
    pub(crate) fn is_nearly_full(&self, device: usize) -> bool {
        self.destaging.is_running()
            && (self.contents.overlay_fill() >= 0.75
                || self.journal.retention().is_nearly_full()
                || self.contents.overlay().is_nearly_backlogged()
                    && self.contents.store.is_slow(&self.contents.devices()[device]))
    }

    /// Whether client writes wait, or soon will, for the running destage round.
    pub(super) fn is_pressed(&self) -> bool {
        self.contents.overlay_fill() >= URGENT_FILL || !self.journal.retention().has_room()
    }

    pub(super) fn is_short_of_room(&self) -> bool {
        self.is_pressed() || self.journal.retention().is_nearly_full()
    }

    /// Bytes that clients can write until the overlay or the journal makes them wait.
    pub(super) fn room_bytes(&self) -> u64 {
        let overlay = self.contents.overlay();
        let disks = overlay.disk_time.room_bytes(overlay.layers().map(Generation::bytes).sum());
        let memory = self.client_limit().saturating_sub(self.overlay_bytes());
        memory.min(disks).min(self.journal.retention().room_bytes())
    }

    /// How long a full destage round takes, or zero if that is unknown. The running round's age is only a lower bound, so
    /// the first round counts once it has fallen behind. A wait for a stalled device does not count.
    pub(crate) fn round_time(&self) -> Duration {
        let known = self.destaging.full_round();
        let running =
            self.destaging.round_age().filter(|_| known.is_some() || self.is_short_of_room());
        let running = running.filter(|_| !self.contents.store.watched.has_stalled_device());
        known.max(running).unwrap_or_default()
    }
}
