//! Moves of chunks between devices. A mover copies the chunk, and the destager then switches its row.

use std::{io, sync::Arc};

use tidewater_proto::ids::ReplicaId;

use super::{Contents, Destaging, Report};
use crate::store::{
    Store, Tier,
    destage::{Buffer, Move, Mover, Progress},
    executor::{Inbox, WorkerPool},
};

/// Most tier moves in flight per shard. Each uses a thread and up to 1 MiB of memory.
pub const MOVES_MAX: usize = 8;

#[derive(Debug)]
struct InFlight {
    request: Move,
    /// `None` unless the move is a promotion that has reported.
    progress: Option<Progress>,
}

/// A shard's movers and its moves in flight.
#[derive(Debug)]
pub(crate) struct Moves {
    store: Arc<Store>,
    /// `None` on a server with one device.
    movers: Option<WorkerPool<Mover>>,
    moving: Vec<InFlight>,
    finished: Vec<(u64, bool)>,
}

impl Moves {
    pub(super) fn start(
        store: &Arc<Store>,
        shard: usize,
        inbox: &Arc<Inbox<Report>>,
    ) -> io::Result<Self> {
        let movers = (store.devices().len() > 1).then(|| {
            let movers = (0..MOVES_MAX).map(|_| Mover::new(store.clone())).collect();
            WorkerPool::start(store.execution, &format!("move-{shard}"), movers, inbox)
        });
        let movers = movers.transpose()?;
        Ok(Self { store: store.clone(), movers, moving: Vec::new(), finished: Vec::new() })
    }

    pub(super) fn turn(&mut self, inbox: &Inbox<Report>) {
        if let Some(movers) = &mut self.movers {
            movers.turn(inbox);
        }
    }

    /// Starts moving a chunk to another device of tier `to`. [`take_moved`](Self::take_moved) reports the outcome.
    ///
    /// Returns false, and reports nothing, if the chunk has no slot, its replica is receiving a transfer, the tier
    /// has no room, the chunk or `tag` is already in flight, or [`MOVES_MAX`] moves are.
    pub(crate) fn move_chunk(
        &mut self,
        contents: &Contents,
        destaging: &Destaging,
        replica: ReplicaId,
        chunk: u32,
        to: Tier,
        tag: u64,
    ) -> bool {
        let request = Move { replica, chunk, to, tag };
        let conflicts =
            |other: &Move| other.tag == tag || (other.replica, other.chunk) == (replica, chunk);
        let can_start = !destaging.has_failed()
            && self.moving.len() < MOVES_MAX
            && !self.moving.iter().any(|other| conflicts(&other.request))
            && contents.replicas().get(&replica).is_some_and(|state| !state.transfer.is_active())
            && contents
                .device_id(replica, chunk)
                .is_some_and(|from| request.target(&self.store, from).is_some());
        let Some(movers) = self.movers.as_mut().filter(|_| can_start) else { return false };
        movers.give(request);
        self.moving.push(InFlight { request, progress: None });
        true
    }

    pub(super) fn progressed(&mut self, tag: u64, progress: Progress) {
        if let Some(moving) = self.moving.iter_mut().find(|moving| moving.request.tag == tag) {
            moving.progress = Some(progress);
        }
    }

    pub(super) fn finish(&mut self, tag: u64, moved: bool) {
        if let Some(index) = self.moving.iter().position(|moving| moving.request.tag == tag) {
            self.moving.swap_remove(index);
            self.finished.push((tag, moved));
        }
    }

    /// Returns the tag of each move that [`poll`](super::ShardStore::poll) has finished, and whether the chunk moved. A move
    /// is abandoned if the chunk is corrupt or was rewritten meanwhile, or if destaging needed the slot.
    pub(crate) fn take_moved(&mut self) -> Vec<(u64, bool)> {
        std::mem::take(&mut self.finished)
    }

    fn progress(&self, replica: ReplicaId, chunk: u32) -> Option<&Progress> {
        let is_of_chunk = |request: Move| (request.replica, request.chunk) == (replica, chunk);
        self.moving.iter().find(|moving| is_of_chunk(moving.request))?.progress.as_ref()
    }

    /// The buffer of the chunk's promotion, once it has read the chunk.
    pub(super) fn buffer(&self, replica: ReplicaId, chunk: u32) -> Option<&Buffer> {
        match self.progress(replica, chunk)? {
            Progress::Reading => None,
            Progress::Buffered(buffer) => Some(buffer),
        }
    }

    /// Whether a promotion is reading the chunk, so that a client's read can wait for its buffer.
    pub(crate) fn is_reading(&self, replica: ReplicaId, chunk: u32) -> bool {
        matches!(self.progress(replica, chunk), Some(Progress::Reading))
    }

    /// Whether a promotion has read the chunk, and serves its reads from memory.
    pub(crate) fn is_buffered(&self, replica: ReplicaId, chunk: u32) -> bool {
        self.buffer(replica, chunk).is_some()
    }

    /// Reports every move in flight as abandoned.
    pub(super) fn abandon(&mut self) {
        self.finished.extend(self.moving.drain(..).map(|moving| (moving.request.tag, false)));
    }
}
