//! Transfers: filling a replica with chunk images from a peer.
//!
//! During a transfer, new log entries are applied as they arrive, over content that may lack earlier entries.
//! A changed chunk is therefore incomplete, and must stay in the overlay until its image arrives or the
//! transfer ends.

use std::collections::BTreeSet;

use tidewater_proto::{
    entry::Payload,
    ids::{Position, ReplicaId, Sequence},
    peer::Past,
};

use super::{Contents, Destaging, Journal, Reads};
use crate::store::destage::{End, Freeze, Job, Put};

/// A chunk received from a peer.
#[derive(Clone, Debug)]
pub struct ChunkImage {
    /// Chunk within the segment.
    pub chunk: u32,
    /// Sequence of the last entry that changed the chunk.
    pub changed: Sequence,
    /// The chunk's data, verified except for [lost blocks](Payload::is_lost). `None` for a hole.
    pub image: Option<Payload>,
}

/// The state of one replica's incoming transfer. The default is idle.
#[derive(Debug, Default)]
pub(super) struct Transfer {
    progress: Option<Progress>,
    origin: Option<Sequence>,
    /// Number of starts that the destager has not yet made durable.
    pending_starts: u32,
    flushing: BTreeSet<u32>,
}

#[derive(Debug, Default)]
struct Progress {
    /// Chunks that are up to date and may be destaged.
    complete: BTreeSet<u32>,
    end: Option<End>,
}

impl Transfer {
    /// Restores a transfer that started at `origin`, or the idle state for `None`.
    pub(super) fn recovered(origin: Option<Sequence>) -> Self {
        Self { progress: origin.map(|_| Progress::default()), origin, ..Self::default() }
    }

    pub(super) fn is_active(&self) -> bool {
        self.progress.is_some()
    }

    /// Whether the start of the transfer is not yet durable.
    pub(super) fn is_starting(&self) -> bool {
        self.pending_starts > 0
    }

    /// Whether the end of the transfer is waiting for a destage round.
    pub(super) fn is_ending(&self) -> bool {
        self.progress.as_ref().is_some_and(|progress| progress.end.is_some())
    }

    /// The last entry that the replica had before the transfer.
    pub(super) fn origin(&self) -> Option<Sequence> {
        self.origin
    }

    /// Chunks with data from before the transfer that the destager has yet to write.
    pub(super) fn flushing(&self) -> impl Iterator<Item = u32> {
        self.flushing.iter().copied()
    }

    /// Whether `chunk` may be destaged while the transfer runs.
    pub(super) fn is_complete(&self, chunk: u32) -> bool {
        self.progress.as_ref().is_some_and(|progress| progress.complete.contains(&chunk))
    }

    pub(super) fn start(&mut self, origin: Sequence, flushing: impl Iterator<Item = u32>) {
        self.flushing.extend(flushing);
        self.origin = Some(origin);
        self.pending_starts += 1;
        self.progress = Some(Progress::default());
    }

    pub(super) fn start_persisted(&mut self) {
        self.pending_starts = self.pending_starts.saturating_sub(1);
        if self.pending_starts == 0 {
            self.flushing.clear();
        }
    }

    pub(super) fn mark_complete(&mut self, chunk: u32) {
        if let Some(progress) = &mut self.progress {
            progress.complete.insert(chunk);
        }
    }

    pub(super) fn request_end(&mut self, end: End) {
        self.progress.get_or_insert_default().end = Some(end);
    }

    /// Takes the end request once the log is applied up to its position.
    pub(super) fn take_end(&mut self, applied: Sequence) -> Option<End> {
        self.progress.as_mut()?.end.take_if(|end| end.at.sequence <= applied)
    }

    pub(super) fn finish(&mut self) {
        self.progress = None;
        self.origin = None;
    }
}

/// Chunk images queued at the destager, by replica, chunk and tag.
#[derive(Debug, Default)]
pub(super) struct PendingImages(BTreeSet<(ReplicaId, u32, u64)>);

impl PendingImages {
    pub(super) fn insert(&mut self, replica: ReplicaId, chunk: u32, tag: u64) {
        self.0.insert((replica, chunk, tag));
    }

    pub(super) fn remove(&mut self, replica: ReplicaId, chunk: u32, tag: u64) {
        self.0.remove(&(replica, chunk, tag));
    }

    pub(super) fn contains(&self, replica: ReplicaId, chunk: u32) -> bool {
        self.0.range((replica, chunk, 0)..=(replica, chunk, u64::MAX)).next().is_some()
    }
}

/// Starts, feeds and ends incoming transfers.
pub(crate) struct TransferStore<'a> {
    pub(crate) contents: &'a mut Contents,
    pub(super) journal: &'a mut Journal,
    pub(super) reads: &'a mut Reads,
    pub(super) destaging: &'a mut Destaging,
}

impl TransferStore<'_> {
    /// Starts a transfer to a replica whose log is applied up to `have`. Until the transfer ends, a restart
    /// recovers the replica as of `have`, plus the chunks received since.
    ///
    /// The journal retains the entries up to `have` for the duration of the transfer;
    /// [`begin_copy_at`](Self::begin_copy_at) avoids that.
    pub(crate) fn begin_copy(&mut self, replica: ReplicaId, have: Sequence) {
        self.begin(replica, have, None);
    }

    /// Starts a transfer and advances the replica's checkpoint to `point`.
    pub(crate) fn begin_copy_at(&mut self, point: Freeze) {
        self.begin(point.replica, point.at.sequence, Some(point));
    }

    fn begin(&mut self, replica: ReplicaId, have: Sequence, point: Option<Freeze>) {
        let Some(own) = self.contents.begin_transfer(replica, have) else { return };
        self.journal.forget_above(replica, have);
        self.destaging.give(Job::BeginCopy { replica, have, own, point });
    }

    /// Drops a chunk's overlay because an image that includes all applied changes has arrived. The caller
    /// stores the image once there is space.
    pub(crate) fn expect_chunk(&mut self, replica: ReplicaId, chunk: u32) {
        self.contents.discard_changes(replica, chunk);
    }

    /// Stores a chunk image in a fresh slot and reports `ChunkPut` when it is durable. Applied changes newer
    /// than the image stay in the overlay. `aside` selects background priority.
    pub(crate) fn put_chunk(
        &mut self,
        replica: ReplicaId,
        image: ChunkImage,
        aside: bool,
        tag: u64,
    ) {
        let ChunkImage { chunk, changed, image } = image;
        let put = Put { replica, chunk, changed, image, checks: None, aside, tag };
        self.destaging.put(self.contents, self.reads, put);
    }

    /// Ends a transfer. All chunks must have arrived and all entries up to `at` must be applied. `applied` is
    /// the operation table as of `at`, and `at` must not precede an earlier `freeze` point.
    /// Chunks not in `keep` are dropped.
    ///
    /// Takes effect at the next `freeze`, which `freeze_wanted` now requests. Reports `CopyEnded` when
    /// durable.
    pub(crate) fn end_copy(
        &mut self,
        replica: ReplicaId,
        at: Position,
        applied: Past,
        keep: Option<BTreeSet<u32>>,
        tag: u64,
    ) {
        self.destaging.end_transfer(self.contents, End { replica, at, applied, keep, tag });
    }
}
