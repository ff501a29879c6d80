//! The storage engine of one shard, owned by the shard's thread.
//!
//! [`ShardStore`] consists of parts whose state is private, and changes only through their methods. It runs the
//! operations that span most of them; a feature borrows only the parts that it uses.
//!
//! | part | state |
//! | --- | --- |
//! | [`Journal`] | the writer, and the records that are queued or that recovery still needs |
//! | [`Contents`] | the index of destaged chunks, and the [overlay](overlay::Overlay) of changes above it |
//! | [`Reads`] | the readers, the caches and the reads in flight |
//! | [`Destaging`] | the destager's queue, the running round and the other jobs in flight |
//! | [`Accounts`] | the claim on the devices, and the reserved slots |
//! | [`Moves`] | the moves between devices |
//! | [`Damaged`] | the replicas that are out of service |
//! | [`Holds`] | the logs of the replicas that wait for their device to return to service |
//!
//! **To follow a write**, start in `write_path.rs`. `append` queues a record in `journal.rs`, and `apply` adds the
//! committed entry to the overlay. `freeze` starts a background *destage round* in `destaging.rs`, which writes the
//! overlay to slots. `destaged.rs` then frees the journal space.
//!
//! **To follow a read**, start in `read_path.rs`. `reads.rs` looks each block up in the overlay and the cache, and
//! gives the rest to a reader. `pending_read.rs` assembles the result.
//!
//! I/O results arrive through [`poll`](ShardStore::poll). A running shard waits only for very short reads and journal
//! writes, and only while their disk is [prompt](crate::store::promptness). It calls neither `create` nor `take_up`,
//! which block.

mod abandoned;
mod accounts;
mod backpressure;
mod chunk_index;
mod completion;
mod contents;
mod damaged;
mod destaged;
mod destaging;
mod direct;
mod disk_time;
mod fragments;
mod holds;
mod journal;
mod locations;
mod moves;
mod overlay;
mod pacing;
mod pending_read;
mod read_path;
mod reads;
mod recovery;
mod regroup;
mod removal;
mod replicas;
mod reservations;
mod retention;
mod tails;
mod transfer;
mod write_path;
mod write_totals;

use std::{collections::VecDeque, io, sync::Arc};

use tidewater_proto::{
    entry::{Entry, Payload},
    geometry::{BadExtent, CHUNK_BYTES, Extent, SNAPSHOT_AREA},
    ids::{Epoch, Position, ReplicaId, SegmentId, Sequence, Token},
    peer::Past,
};

use crate::store::{
    catalog::{
        CatalogError,
        rows::{ReplicaRow, replica_key},
    },
    destage::{self, Fault},
    disk::DiskError,
    executor::Inbox,
    journal::writer,
    pieces,
    read::{locator::Located, reader},
};
pub(crate) use accounts::{Accounts, Budget};
pub(crate) use backpressure::Backpressure;
use chunk_index::Mapped;
pub use completion::{Completion, Failure, ReadError, Ready};
pub(crate) use contents::Contents;
pub(crate) use damaged::Damaged;
pub(crate) use destaging::Destaging;
pub(crate) use fragments::FragmentStore;
use holds::Holds;
pub(crate) use journal::Journal;
pub use journal::Ticket;
pub use moves::MOVES_MAX;
pub(crate) use moves::Moves;
use read_path::ReadHandler;
pub(crate) use reads::Reads;
pub(super) use recovery::{ReplayedLog, journal_from};
pub use removal::Salvage;
use replicas::{Replica, Replicas};
pub use transfer::ChunkImage;
use transfer::Transfer;
pub(crate) use transfer::TransferStore;

/// A replica's state as recovered from disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// Replica id.
    pub replica: ReplicaId,
    /// The replica's segment.
    pub segment: SegmentId,
    /// Highest epoch promised.
    pub epoch: Epoch,
    /// Fencing token promised with `epoch`.
    pub token: Token,
    /// The checkpoint: the position up to which all entries have been destaged to slots.
    pub base: Position,
    /// Operations applied, as of `base`.
    pub applied: Past,
    /// Contiguous log entries after `base`. The caller applies those up to `commit`.
    pub entries: Vec<Entry<Payload>>,
    /// Highest commit point found, at least `base`; it may lie above the last entry.
    pub commit: Sequence,
    /// Sequence at which an unfinished transfer started. If set, `entries` ends there too.
    pub copying: Option<Sequence>,
    /// Inclusive ranges of chunks that may be missing even though they are unchanged since `copying`.
    pub lacks: Vec<(u32, u32)>,
    /// The replica is unusable: durable records may be missing, its catalog rows are corrupt, or a device
    /// holding its chunks has failed.
    pub damaged: bool,
    /// For a damaged replica, the sequence up to which its data survives. [`ShardStore::take_up`] resumes
    /// from there. If `None`, a damaged replica can only be deleted.
    pub left: Option<Sequence>,
}

#[derive(Debug)]
enum Report {
    Journal(Result<writer::Written, DiskError>),
    Destage(destage::Report),
    Read(reader::Report),
    Located(Located),
    Piece(pieces::Written),
}

impl From<Result<writer::Written, DiskError>> for Report {
    fn from(report: Result<writer::Written, DiskError>) -> Self {
        Self::Journal(report)
    }
}

impl From<destage::Report> for Report {
    fn from(report: destage::Report) -> Self {
        Self::Destage(report)
    }
}

impl From<reader::Report> for Report {
    fn from(report: reader::Report) -> Self {
        Self::Read(report)
    }
}

impl From<Located> for Report {
    fn from(report: Located) -> Self {
        Self::Located(report)
    }
}

impl From<pieces::Written> for Report {
    fn from(report: pieces::Written) -> Self {
        Self::Piece(report)
    }
}

/// Storage of one shard.
#[derive(Debug)]
pub struct ShardStore {
    pub(crate) contents: Contents,
    pub(crate) damaged: Damaged,
    holds: Holds,
    pub(crate) accounts: Accounts,
    pub(crate) journal: Journal,
    pub(crate) destaging: Destaging,
    pub(crate) reads: Reads,
    pub(crate) moves: Moves,
    /// The reports of all workers, in the order in which they finished.
    inbox: Arc<Inbox<Report>>,
    /// The reports that `poll` is handling. The queue is kept here so that `poll` need not allocate one for each call.
    polled: VecDeque<Report>,
}

impl std::fmt::Debug for Inbox<Report> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Inbox")
    }
}

impl ShardStore {
    pub(crate) fn backpressure(&self) -> Backpressure<'_> {
        Backpressure::new(&self.contents, &self.journal, &self.destaging)
    }

    pub(crate) fn reader(&mut self) -> ReadHandler<'_> {
        let Self { reads, contents, moves, journal, destaging, .. } = self;
        ReadHandler { reads, contents, moves, journal, destaging }
    }

    pub(crate) fn transfers(&mut self) -> TransferStore<'_> {
        let Self { contents, journal, reads, destaging, .. } = self;
        TransferStore { contents, journal, reads, destaging }
    }

    pub(crate) fn fragments(&mut self) -> FragmentStore<'_> {
        let Self { contents, reads, destaging, moves, journal, damaged, .. } = self;
        FragmentStore { contents, reads, destaging, moves, journal, damaged }
    }

    /// Creates an empty replica. Blocks until its catalog row is durable.
    pub fn create(&mut self, replica: ReplicaId, segment: SegmentId) -> Result<(), CatalogError> {
        if self.contents.replicas().contains_key(&replica) {
            return Ok(());
        }
        let row = ReplicaRow::empty(segment);
        self.contents.store.catalog.write(vec![(replica_key(replica), Some(row.encode()))])?;
        self.contents.insert(replica, Replica::new(&row));
        Ok(())
    }

    /// The ids of all replicas and fragments, including damaged ones.
    pub(crate) fn ids(&self) -> impl Iterator<Item = ReplicaId> {
        self.contents.replicas().keys().copied().chain(self.damaged.ids())
    }

    /// See [`Accounts::measure`].
    pub(crate) fn measure(&mut self, uncommitted: u64, replicas: u64) -> Budget {
        self.accounts.measure(&mut self.contents, &self.destaging, uncommitted, replicas)
    }

    /// Repeats the writes that wait for space or for a device. Call this five times per second.
    pub(crate) fn resume(&mut self) {
        self.journal.resume();
        self.destaging.resume();
    }

    /// Submits queued work and appends completions to `out`.
    pub fn poll(&mut self, out: &mut Vec<Completion>) {
        self.submit();
        // Devices are examined before reports are collected, because a read on a hung device never reports.
        if self.destaging.look_at_devices() {
            self.reads.abandon_failed();
        }
        self.watch_holds();
        if self.destaging.is_running() && self.backpressure().is_pressed() {
            self.destaging.hurry();
        }
        // Handling a report can start work that completes at once, so the loop runs until a pass finds nothing.
        loop {
            self.journal.turn(self.reads.reading_until());
            self.destaging.turn();
            self.reads.turn();
            self.moves.turn(&self.inbox);
            self.inbox.drain_into(&mut self.polled);
            self.reads.take_fetched(&mut self.polled);
            if self.polled.is_empty() {
                return;
            }
            while let Some(report) = self.polled.pop_front() {
                match report {
                    Report::Journal(written) => self.written(written, out),
                    Report::Destage(report) => self.destaged(report, out),
                    Report::Read(report) => {
                        if let Err(failure) = self.reader().read_done(report, out) {
                            self.fail(failure, out);
                        }
                    }
                    Report::Located(located) => self.reads.located(&self.contents, located),
                    Report::Piece(written) => self.reads.pieces.written(&written),
                }
            }
            self.reads.submit_without_waiting();
        }
    }

    /// Returns a handle that wakes when [`poll`](Self::poll) has work. Panics outside a tokio runtime.
    ///
    /// # Errors
    ///
    /// Fails if no file descriptor is available.
    pub fn ready(&self) -> io::Result<Ready> {
        let fetched = self.reads.signal()?.map(tidewater_proto::read_ring::watch).transpose()?;
        Ok(Ready { reports: self.inbox.notifier(), fetched })
    }

    fn fail(&mut self, failure: Failure, out: &mut Vec<Completion>) {
        if matches!(failure, Failure::Catalog(_) | Failure::Destage(Fault::Catalog(_)))
            && let Err(error) = self.contents.store.catalog.set_suspect(true)
        {
            tracing::error!(%error, "cannot mark the catalog for a check at the next start");
        }
        self.moves.abandon();
        if self.destaging.fail() {
            out.push(Completion::DeviceFailed(failure));
        }
        self.reader().retry_parked(out);
    }
}

/// Returns a chunk's extent, clipped to a segment of `segment_bytes` unless it is in the snapshot area.
pub fn chunk_extent(chunk: u32, segment_bytes: u64) -> Result<Extent, BadExtent> {
    let start = u64::from(chunk) * CHUNK_BYTES;
    if SNAPSHOT_AREA.contains(&chunk) {
        return Extent::stored(start, CHUNK_BYTES);
    }
    Extent::new(start, CHUNK_BYTES.min(segment_bytes.saturating_sub(start)), segment_bytes)
}

#[cfg(test)]
mod test_hooks {
    use super::*;

    impl ShardStore {
        /// Syncs the fastest device to detect an injected failure, as another shard might.
        pub(crate) fn fail_a_device(&self) -> bool {
            self.contents.store.devices()[0].sync().is_err()
        }

        /// Polls only the journal, simulating a busy destager.
        pub(crate) fn poll_journal(&mut self, out: &mut Vec<Completion>) {
            self.submit();
            self.journal.turn(Ticket(0));
            for report in self.inbox.drain() {
                let Report::Journal(written) = report else {
                    unreachable!("no other worker has run")
                };
                self.written(written, out);
            }
        }

        /// Completes reads without running the destager.
        pub(crate) fn finish_reads(&mut self) {
            self.reads.turn();
            for report in self.inbox.drain() {
                let Report::Read(report) = report else { unreachable!("no other worker has run") };
                self.reader().read_done(report, &mut Vec::new()).expect("the catalog works");
            }
        }

        pub(crate) fn give_to_destager(&mut self, job: destage::Job) {
            self.destaging.give(job);
        }

        pub(crate) fn delay_journal(&mut self, until: std::time::Duration) {
            self.journal.delay(std::time::Duration::ZERO..until);
        }

        /// Runs only the movers, so that tests can act after a chunk is copied, but before the destager points the chunk's
        /// row at the new slot.
        pub(crate) fn stage_moves(&mut self) {
            self.moves.turn(&self.inbox);
        }

        /// Handles only the oldest report of a mover, as if the mover had not yet sent its later reports.
        pub(crate) fn handle_mover_report(&mut self) {
            let mut reports = self.inbox.drain();
            let Some(Report::Destage(report)) = reports.pop_front() else {
                unreachable!("only a mover has run")
            };
            for later in reports {
                self.inbox.push(later);
            }
            self.destaged(report, &mut Vec::new());
        }
    }
}
