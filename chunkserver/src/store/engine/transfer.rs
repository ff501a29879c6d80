//! Transfers: filling a replica with chunk images from a peer.
//!
//! During a transfer, new log entries are applied as they arrive, over content that may lack earlier entries.
//! A changed chunk is therefore incomplete, and must stay in the overlay until its image arrives or the
//! transfer ends.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    entry::Payload,
    geometry::CHUNK_BLOCKS,
    ids::{Position, ReplicaId, Sequence},
    peer::Past,
};

use super::{Mapped, ShardStore};
use crate::store::{
    destage::{Changed, End, Freeze, Job, Put},
    overlay::Generation,
};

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

    fn start(&mut self, origin: Sequence) {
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

    fn mark_complete(&mut self, chunk: u32) {
        if let Some(progress) = &mut self.progress {
            progress.complete.insert(chunk);
        }
    }

    fn request_end(&mut self, end: End) {
        self.progress.get_or_insert_default().end = Some(end);
    }

    /// Takes the end request once the log is applied up to its position.
    pub(super) fn take_end(&mut self, applied: Sequence) -> Option<End> {
        self.progress.as_mut()?.end.take_if(|end| end.at.sequence <= applied)
    }

    pub(super) fn finish(&mut self) {
        (self.progress, self.origin) = (None, None);
    }
}

/// Chunk images queued at the destager, by replica, chunk and tag.
#[derive(Debug, Default)]
pub(super) struct PendingImages(BTreeSet<(ReplicaId, u32, u64)>);

impl PendingImages {
    fn insert(&mut self, replica: ReplicaId, chunk: u32, tag: u64) {
        self.0.insert((replica, chunk, tag));
    }

    pub(super) fn remove(&mut self, replica: ReplicaId, chunk: u32, tag: u64) {
        self.0.remove(&(replica, chunk, tag));
    }

    pub(super) fn contains(&self, replica: ReplicaId, chunk: u32) -> bool {
        self.0.range((replica, chunk, 0)..=(replica, chunk, u64::MAX)).next().is_some()
    }
}

impl ShardStore {
    /// Lists the chunks that hold data, with the sequence of each one's last change.
    pub fn chunk_table(&self, replica: ReplicaId) -> Vec<(u32, Sequence)> {
        let Some(state) = self.replicas.get(&replica) else { return Vec::new() };
        let mut table: BTreeMap<u32, Mapped> = state.chunks.iter().collect();
        for layer in self.layers() {
            for (chunk, over) in layer.chunks(replica) {
                let below = table.get(&chunk).is_some_and(|mapped| mapped.data);
                let data = over.has_data() || below && !over.zeroed;
                table.insert(chunk, Mapped { changed: over.changed, data, device: None });
            }
        }
        table.into_iter().filter(|(_, m)| m.data).map(|(chunk, m)| (chunk, m.changed)).collect()
    }

    /// Lists the chunks with data in a slot or the overlay, including data that has since been zeroed.
    pub fn stored_chunks(&self, replica: ReplicaId) -> BTreeSet<u32> {
        let Some(state) = self.replicas.get(&replica) else { return BTreeSet::new() };
        let below = state.chunks.iter().filter(|(_, mapped)| mapped.data).map(|(chunk, _)| chunk);
        let over = self.layers().flat_map(|layer| layer.chunks(replica));
        let over = over.filter(|(_, over)| !over.blocks.is_empty()).map(|(chunk, _)| chunk);
        below.chain(over).chain(state.transfer.flushing()).collect()
    }

    /// Starts a transfer to a replica whose log is applied up to `have`. Until the transfer ends, a restart
    /// recovers the replica as of `have`, plus the chunks received since.
    ///
    /// The journal retains the entries up to `have` for the duration of the transfer;
    /// [`begin_copy_at`](Self::begin_copy_at) avoids that.
    pub fn begin_copy(&mut self, replica: ReplicaId, have: Sequence) {
        self.begin(replica, have, None);
    }

    /// Starts a transfer and advances the replica's base to `point`.
    pub fn begin_copy_at(&mut self, point: Freeze) {
        self.begin(point.replica, point.at.sequence, Some(point));
    }

    fn begin(&mut self, replica: ReplicaId, have: Sequence, point: Option<Freeze>) {
        let Some(state) = self.replicas.get_mut(&replica) else { return };
        state.transfer.start(have);
        self.retention.tails.forget(replica);
        self.retention.forget_above(replica, have);
        // Destage the replica's own changes first, so they cannot shadow incoming images. Drop changes from
        // an earlier transfer: they may be incomplete and will be sent again.
        let chunks = self.active.chunks(replica).filter(|(_, over)| over.changed <= have);
        let its_own: BTreeSet<u32> = chunks.map(|(chunk, _)| chunk).collect();
        let mut own = Generation::default();
        self.active.split(replica, &mut own, |chunk| its_own.contains(&chunk));
        self.active.remove(replica);
        if let Some(state) = self.replicas.get_mut(&replica) {
            let with_data = own.chunks(replica).filter(|(_, over)| over.has_data());
            state.transfer.flushing.extend(with_data.map(|(chunk, _)| chunk));
        }
        self.destager.give(Job::BeginCopy { replica, have, own, point });
    }

    /// Drops a chunk's overlay because an image that includes all applied changes has arrived. The caller
    /// stores the image once there is space.
    pub fn expect_chunk(&mut self, replica: ReplicaId, chunk: u32) {
        self.active.remove_chunk(replica, chunk);
    }

    /// Stores a chunk image in a fresh slot and reports `ChunkPut` when it is durable. Applied changes newer
    /// than the image stay in the overlay. `aside` selects background priority.
    pub fn put_chunk(&mut self, replica: ReplicaId, image: ChunkImage, aside: bool, tag: u64) {
        self.put_with_checks(replica, image, None, aside, tag);
    }

    /// Like [`put_chunk`](Self::put_chunk), and also stores the `checks` of a parity piece.
    pub(super) fn put_with_checks(
        &mut self,
        replica: ReplicaId,
        image: ChunkImage,
        checks: Option<bytes::Bytes>,
        aside: bool,
        tag: u64,
    ) {
        let Some(state) = self.replicas.get_mut(&replica) else { return };
        let ChunkImage { chunk, changed, image } = image;
        let data = image.is_some();
        // Entries are applied in order, so the image supersedes an overlay that is no newer than it.
        if self.active.chunk(replica, chunk).is_some_and(|over| over.changed <= changed) {
            self.active.remove_chunk(replica, chunk);
        }
        self.arriving.insert(replica, chunk, tag);
        state.chunks.insert(chunk, Mapped { changed, data, device: None });
        self.rows.remove((replica, chunk));
        for block in chunk * CHUNK_BLOCKS as u32..(chunk + 1) * CHUNK_BLOCKS as u32 {
            self.blocks.remove((replica, block));
        }
        state.transfer.mark_complete(chunk);
        let put = Put { replica, chunk, changed, image, checks, aside, tag };
        self.destager.give(Job::PutChunks(vec![put]));
    }

    /// Records the devices that received chunk images.
    pub(super) fn note_devices(&mut self, images: &[Changed]) {
        for image in images.iter().filter(|c| !self.arriving.contains(c.replica, c.chunk)) {
            if let Some(state) = self.replicas.get_mut(&image.replica)
                && let Some(mapped) = state.chunks.get(image.chunk)
            {
                let device = image.row.as_ref().and_then(|row| Some(row.place?.device));
                state.chunks.insert(image.chunk, Mapped { device, ..mapped });
            }
        }
    }

    /// Marks a chunk as complete without an image, so that its changes can be destaged during the transfer.
    pub fn mark_whole(&mut self, replica: ReplicaId, chunk: u32) {
        if let Some(state) = self.replicas.get_mut(&replica) {
            state.transfer.mark_complete(chunk);
        }
    }

    /// Ends a transfer. All chunks must have arrived and all entries up to `at` must be applied. `applied` is
    /// the operation table as of `at`, and `at` must not precede an earlier [`freeze`](Self::freeze) point.
    /// Chunks not in `keep` are dropped.
    ///
    /// Takes effect at the next `freeze`, which `freeze_wanted` now requests. Reports `CopyEnded` when
    /// durable.
    pub fn end_copy(
        &mut self,
        replica: ReplicaId,
        at: Position,
        applied: Past,
        keep: Option<BTreeSet<u32>>,
        tag: u64,
    ) {
        let Some(state) = self.replicas.get_mut(&replica) else { return };

        state.applied = state.applied.max(at.sequence);
        state.transfer.request_end(End { replica, at, applied, keep, tag });
        self.ending.push(replica);
    }
}
