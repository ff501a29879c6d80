//! The steps of a write, in order: `append`, `submit`, `written`, `apply` and `freeze`.

use std::collections::BTreeSet;

use tidewater_proto::{
    entry::{Entry, Payload},
    ids::ReplicaId,
};

use super::{Completion, Failure, ShardStore, Ticket, direct::DirectWrites};
use crate::store::{Record, destage::Freeze, disk::DiskError, journal::writer};

/// Least overlay memory that justifies a destage round on an idle shard.
const RELEASED_BYTES_MIN: u64 = 1 << 20;

impl ShardStore {
    /// Queues a record for the next group commit. Call [`submit`](Self::submit) once per event-loop
    /// iteration.
    ///
    /// An entry that reuses a sequence replaces the earlier entry and all entries after it.
    pub fn append(&mut self, mut record: Record) -> Ticket {
        let Self { accounts, contents, destaging, journal, .. } = self;
        DirectWrites { accounts, contents, destaging }
            .reserve(&mut record, journal.retention().next());
        journal.append(contents, record)
    }

    /// Passes queued records to the journal writer and submits queued reads.
    pub fn submit(&mut self) {
        self.reads.submit_without_waiting();
        if self.journal.has_queued() {
            let records = self.journal.take_queued();
            let pressure = self.backpressure();
            let room = pressure.is_short_of_room().then(|| pressure.room_bytes());
            if let Some(delay) = room.and_then(|room| self.destaging.pace(&records, room)) {
                self.journal.delay(delay);
            }
            self.journal.write(records);
            self.journal.turn(self.reads.reading_until());
        }
    }

    /// Handles the journal writer's report of a batch.
    pub(super) fn written(
        &mut self,
        written: Result<writer::Written, DiskError>,
        out: &mut Vec<Completion>,
    ) {
        match written {
            Ok(written) => {
                let probe = written.records == 0;
                let durable = self.journal.written(&written, &self.contents, &mut self.destaging);
                self.accounts.batch_written(&self.journal, &written.diverted);
                out.push(if probe { Completion::Probed } else { Completion::Durable(durable) });
            }
            Err(DiskError::Full { .. }) => self.journal.refused(),
            Err(error) => self.fail(Failure::Journal(error), out),
        }
    }

    /// Applies a committed entry; entries of a replica come in order. An entry that a chunk already
    /// has is skipped.
    pub fn apply(&mut self, replica: ReplicaId, entry: &Entry<Payload>) {
        if !self.contents.apply(replica, entry) {
            return;
        }
        self.journal.applied(replica, entry.position.sequence);
        self.reads.forget_changed(replica, entry);
        if let Some(target) =
            self.accounts.reserved().adoptable(&self.journal, replica, entry.position)
        {
            self.contents.mark_adoptable(replica, entry, target);
        }
        if let Some(extent) = entry.change.written() {
            self.contents.count_write(replica, extent);
        }
    }

    /// Whether it is time to [`freeze`](Self::freeze).
    pub fn freeze_wanted(&self) -> bool {
        let Self { contents, journal, destaging, accounts, .. } = self;
        let ending = || destaging.has_ending_transfer(contents);
        let full = contents.is_half_full()
            || contents.has_slow_backlog()
            || accounts.reserved().has_slots_to_adopt(&contents.overlay().active);
        let filling = || journal.retention().is_filling() && journal.can_free(contents);
        let rewrites = || destaging.lacks_a_device() && accounts.has_unreachable_payload(contents);
        destaging.can_start_round()
            && (full || self.reads.wants_round() || filling() || ending() || rewrites())
    }

    /// Whether a destage round can start, and would free a useful amount of memory.
    pub(crate) fn can_release_overlay(&self) -> bool {
        let overlay = self.contents.overlay();
        self.destaging.can_start_round()
            && overlay.active.bytes() >= overlay.incomplete_bytes + RELEASED_BYTES_MIN
    }

    /// Starts a destage round for all applied changes, unless one is running. `points` must cover every
    /// replica that has committed entries since its last round.
    ///
    /// A point beyond the applied sequence is ignored, because destaging it would lose the entries in
    /// between.
    pub fn freeze(&mut self, points: Vec<Freeze>) {
        self.freeze_with_primaries(points, BTreeSet::new());
    }

    /// Like [`freeze`](Self::freeze), but writes the small changes of `primaries` in place. Only primaries serve reads,
    /// so only their chunks need to stay contiguous.
    pub(crate) fn freeze_with_primaries(
        &mut self,
        mut points: Vec<Freeze>,
        primaries: BTreeSet<ReplicaId>,
    ) {
        let Self { contents, journal, destaging, accounts, .. } = self;
        if !destaging.can_start_round() {
            return;
        }
        points.retain(|point| {
            contents.replicas().get(&point.replica).is_some_and(|r| r.moves(point))
        });
        let free = accounts.free_chunks(contents);
        let mixed_max = accounts.mixed_max(free);
        accounts.limit_extent_slots(free);
        journal.carry_over(contents, accounts);
        destaging.start_round(contents, journal.retention(), points, primaries, mixed_max);
        self.submit();
    }
}
