//! A shard's journal: queues records for the writer, and releases the files that recovery no longer needs.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tidewater_proto::{
    entry::{Entry, Payload},
    ids::{Epoch, Position, ReplicaId, Sequence, Token},
};

use super::{
    Accounts, Contents, Destaging, Replica, Report,
    retention::{Retention, entry_bytes, record_bytes},
    write_totals::WriteTotals,
};
use crate::store::{
    Record, destage,
    executor::{Inbox, WorkerPool},
    journal::writer::{self, Writer},
    promptness::Promptness,
};

/// Position of a journal record in append order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// The journal's writer, and the records that are queued, in flight or retained.
#[derive(Debug)]
pub(crate) struct Journal {
    retention: Retention,
    writer: WorkerPool<Writer>,
    /// See [`Writer::urgent`].
    urgent: Arc<AtomicUsize>,
    /// The latency of the writer's appends.
    promptness: Arc<Promptness>,
    inbox: Arc<Inbox<Report>>,
    totals: WriteTotals,
    /// The longest delay of a batch that has not been reported yet.
    longest_delay: Duration,
    /// The file system has refused the writer's last batch.
    lacks_space: bool,
    /// The writer waits for [`resume`](Self::resume).
    is_refused: bool,
}

impl Journal {
    pub(super) fn new(
        retention: Retention,
        writer: WorkerPool<Writer>,
        urgent: Arc<AtomicUsize>,
        promptness: Arc<Promptness>,
        inbox: Arc<Inbox<Report>>,
    ) -> Self {
        let totals = WriteTotals::default();
        Self {
            retention,
            writer,
            urgent,
            promptness,
            inbox,
            totals,
            longest_delay: Duration::ZERO,
            lacks_space: false,
            is_refused: false,
        }
    }

    pub(super) fn retention(&self) -> &Retention {
        &self.retention
    }

    /// Queues a record, and adds it to its replica's tail or promise.
    pub(super) fn append(&mut self, contents: &mut Contents, record: Record) -> Ticket {
        self.totals.count(&record);
        let id = record.replica();
        match &record {
            Record::Entry { entry, .. } if contents.replicas().contains_key(&id) => {
                self.retention.tails.push(id, entry.clone(), record_bytes(&record));
            }
            Record::Entry { .. } => {}
            Record::Promise { epoch, token, .. } => contents.promise_appended(id, (*epoch, *token)),
        }
        self.retention.append(record)
    }

    /// Whether records wait for the next [`submit`](super::ShardStore::submit).
    pub(crate) fn has_queued(&self) -> bool {
        self.retention.has_queued()
    }

    /// Takes the queued records, which the caller must then [`write`](Self::write).
    pub(super) fn take_queued(&mut self) -> Vec<Record> {
        self.retention.take_queued()
    }

    /// Makes the next batch wait for the end of `delay`.
    pub(super) fn delay(&mut self, delay: Range<Duration>) {
        self.totals.count_delay(delay.start, delay.end);
        self.longest_delay = self.longest_delay.max(delay.end.saturating_sub(delay.start));
        self.writer.give(writer::Job::Delay(delay.end));
    }

    /// Passes records to the writer, which starts at the next [`turn`](Self::turn).
    pub(super) fn write(&mut self, records: Vec<Record>) {
        self.urgent.fetch_add(records.iter().filter(|record| record.is_urgent()).count(), Relaxed);
        self.writer.give(writer::Job::Append(records));
    }

    /// Starts the queued journal writes. The shard's thread writes small batches itself, except while the disk is slow.
    /// While clients are reading, it does so only if the disk is instant, because their reads wait for each sync.
    pub(super) fn turn(&mut self, reading_until: Ticket) {
        if self.retention.last() < reading_until && !self.promptness.is_instant() {
            self.writer.hand_over(&self.inbox);
        } else {
            self.writer.turn(&self.inbox);
        }
    }

    /// Records a durable batch, and returns the ticket of its last record.
    pub(super) fn written(
        &mut self,
        written: &writer::Written,
        contents: &Contents,
        destaging: &mut Destaging,
    ) -> Ticket {
        self.lacks_space = false;
        let durable = self.retention.written(written);
        if self.retention.has_carried() {
            self.release(contents, destaging);
        }
        durable
    }

    /// Records that the file system had no space for a batch.
    pub(super) fn refused(&mut self) {
        self.lacks_space = true;
        self.is_refused = true;
    }

    pub(super) fn lacks_space(&self) -> bool {
        self.lacks_space
    }

    /// Lets the writer repeat a [refused](Self::refused) batch.
    pub(super) fn resume(&mut self) {
        if std::mem::take(&mut self.is_refused) {
            self.writer.give(writer::Job::Resume);
            self.writer.hand_over(&self.inbox);
        }
    }

    /// Removes the entries up to `upto` from a replica's tail.
    pub(super) fn applied(&mut self, replica: ReplicaId, upto: Sequence) {
        self.retention.tails.applied(replica, upto);
    }

    /// Re-appends old uncommitted entries, so that the journal's oldest pass can be freed.
    pub(super) fn carry_over(&mut self, contents: &Contents, accounts: &mut Accounts) {
        self.retention.carry_over(contents.replicas(), accounts);
    }

    /// Discards a replica's tail, and stops retaining its entries above `last`.
    pub(super) fn forget_above(&mut self, replica: ReplicaId, last: Sequence) {
        self.retention.tails.forget(replica);
        self.retention.forget_above(replica, last);
    }

    /// Stops retaining the entries of a replica that has left the [`Contents`].
    pub(super) fn forget(&mut self, replica: ReplicaId) {
        self.retention.lost.remove(&replica);
        self.retention.tails.forget(replica);
    }

    /// Retains the entries of a [held](super::holds) replica until [`forget`](Self::forget) is called.
    pub(super) fn hold(&mut self, replica: ReplicaId, state: Option<Replica>) {
        self.retention.tails.forget(replica);
        self.retention.lost.extend(state.map(|state| (replica, state)));
    }

    /// Moves the promise of a held replica to the catalog.
    pub(super) fn save_held_promise(
        &mut self,
        destaging: &mut Destaging,
        replica: ReplicaId,
        promised: (Epoch, Token),
    ) {
        let Some(state) = self.retention.lost.get_mut(&replica) else { return };
        let promised = promised.max(state.promised);
        if promised > state.saved {
            // The destager saves the promise before it runs any later release of the journal.
            destaging.give(destage::Job::NoteLost { replica, promised, last: Position::default() });
            state.saved = promised;
        }
    }

    /// Prepares to re-append a held replica's `entries`. Returns false if they are too large, and must stay in their files.
    pub(super) fn carry_held(&mut self, replica: ReplicaId, entries: &[Entry<Payload>]) -> bool {
        let fits = entries.is_empty() || self.retention.can_carry_held(entries);
        if fits {
            self.restore_tail(replica, entries);
        }
        fits
    }

    /// Makes `entries`, which the journal already has, a replica's tail.
    pub(super) fn restore_tail(&mut self, replica: ReplicaId, entries: &[Entry<Payload>]) {
        for entry in entries {
            self.retention.tails.push(replica, entry.clone(), entry_bytes(entry, false));
        }
    }

    /// Measures journal latency with an empty batch and reports `Probed`. Returns false if the journal is
    /// busy or failed.
    pub(crate) fn probe(&mut self, contents: &Contents, destaging: &mut Destaging) -> bool {
        let idle = !self.retention.has_queued()
            && self.retention.is_durable(self.retention.last())
            && !destaging.has_failed();
        if idle {
            self.release(contents, destaging);
            self.writer.give(writer::Job::Probe);
            // Start now, so that event-loop delay is not measured as journal latency.
            self.writer.turn(&self.inbox);
        }
        idle
    }

    /// Records the new start of the journal in the catalog. Files are reused only after that is durable.
    pub(super) fn release(&mut self, contents: &Contents, destaging: &mut Destaging) {
        if let Some((pass, from)) = self.retention.release(contents.replicas()) {
            destaging.give(destage::Job::Release { pass, from });
        }
    }

    /// Lets the writer overwrite the passes below `pass`, whose release is durable.
    pub(super) fn reuse(&mut self, pass: u64) {
        self.writer.give(writer::Job::Release(pass));
    }

    /// Whether a destage round would free journal space. Prevents a loop of useless rounds.
    pub(super) fn can_free(&self, contents: &Contents) -> bool {
        contents.replicas().unsaved().next().is_some()
            || !self.retention.stragglers(contents.replicas()).is_empty()
    }

    /// The ticket of the newest journal record.
    pub(crate) fn last_ticket(&self) -> Ticket {
        self.retention.last()
    }

    pub(crate) fn is_durable(&self, ticket: Ticket) -> bool {
        self.retention.is_durable(ticket)
    }

    /// Totals of the appends since the shard was opened.
    pub(crate) fn write_totals(&self) -> WriteTotals {
        self.totals
    }

    /// Returns the longest delay of a journal batch since the last call.
    pub(crate) fn take_longest_delay(&mut self) -> Duration {
        std::mem::take(&mut self.longest_delay)
    }
}
