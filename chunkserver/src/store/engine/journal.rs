//! A shard's journal: queues records for the writer, and releases the files that recovery no longer needs.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use super::{
    Contents, Destaging, Replicas, Report,
    retention::{Retention, record_bytes},
    write_totals::WriteTotals,
};
use crate::store::{
    Record, destage,
    executor::{Inbox, WorkerPool},
    journal::writer::{self, Writer},
};

/// Position of a journal record in append order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// The journal's writer, and the records that are queued, in flight or retained.
#[derive(Debug)]
pub(crate) struct Journal {
    pub(super) retention: Retention,
    writer: WorkerPool<Writer>,
    /// See [`Writer::urgent`].
    urgent: Arc<AtomicUsize>,
    inbox: Arc<Inbox<Report>>,
    totals: WriteTotals,
    /// The longest delay of a batch that has not been reported yet.
    longest_delay: Duration,
}

impl Journal {
    pub(super) fn new(
        retention: Retention,
        writer: WorkerPool<Writer>,
        urgent: Arc<AtomicUsize>,
        inbox: Arc<Inbox<Report>>,
    ) -> Self {
        let totals = WriteTotals::default();
        Self { retention, writer, urgent, inbox, totals, longest_delay: Duration::ZERO }
    }

    /// Queues a record, and adds it to its replica's tail or promise.
    pub(super) fn append(&mut self, replicas: &mut Replicas, record: Record) -> Ticket {
        self.totals.count(&record);
        let id = record.replica();
        if let Some(replica) = replicas.get_mut(&id) {
            match &record {
                Record::Entry { entry, .. } => {
                    self.retention.tails.push(id, entry.clone(), record_bytes(&record));
                }
                Record::Promise { epoch, token, .. } => {
                    replica.promised = replica.promised.max((*epoch, *token));
                }
            }
        }
        self.retention.append(record)
    }

    /// Whether records wait for the next [`submit`](super::ShardStore::submit).
    pub(crate) fn has_queued(&self) -> bool {
        self.retention.has_queued()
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

    /// Starts the queued journal writes. The shard's thread writes small batches itself, except while the disk is slow,
    /// or while clients are reading: their reads would wait for each sync.
    pub(super) fn turn(&mut self, reading_until: Ticket) {
        if self.retention.last() < reading_until {
            self.writer.hand_over(&self.inbox);
        } else {
            self.writer.turn(&self.inbox);
        }
    }

    /// Measures journal latency with an empty batch and reports `Probed`. Returns false if the journal is
    /// busy or failed.
    pub(crate) fn probe(&mut self, contents: &Contents, destaging: &mut Destaging) -> bool {
        let idle = !self.retention.has_queued()
            && self.retention.is_durable(self.retention.last())
            && !destaging.has_failed;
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
        if let Some((pass, from)) = self.retention.release(&contents.replicas) {
            destaging.give(destage::Job::Release { pass, from });
        }
    }

    /// Lets the writer overwrite the passes below `pass`, whose release is durable.
    pub(super) fn reuse(&mut self, pass: u64) {
        self.writer.give(writer::Job::Release(pass));
    }

    /// Whether a destage round would free journal space. Prevents a loop of useless rounds.
    pub(super) fn can_free(&self, contents: &Contents) -> bool {
        contents.replicas.unsaved().next().is_some()
            || !self.retention.stragglers(&contents.replicas).is_empty()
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
