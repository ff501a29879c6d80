//! Access to a shard's state for the simulator.

use std::time::Duration;

use tidewater_proto::{
    entry::Payload,
    erasure::FragmentHash,
    geometry::{CHUNK_BLOCKS, Extent},
    ids::ReplicaId,
};

use super::Shard;
use crate::{
    budget::Work,
    fragment::{Piece, blocks_extent, fragment_hash},
    replica::Replica,
    store::{Completion, ReadError},
};

/// Store tag for inspection reads. Job tags start at 1.
const LOOK: u64 = 0;

impl Shard {
    /// The shard's replicas in id order.
    pub fn copies(&self) -> impl Iterator<Item = &Replica<Payload>> {
        self.replicas.owned.values().map(|owned| &owned.replica)
    }

    /// How long the background budget had continuously refused `work`, as of that work's latest request.
    pub fn background_wait(&self, work: Work) -> Duration {
        self.pace.allowance.waited(work)
    }

    /// The ids of all replicas and fragments in the store, including damaged ones.
    pub fn stored(&self) -> Vec<ReplicaId> {
        self.store.ids().collect()
    }

    /// The name of the device that stores a chunk or piece, and the slot's offset in the device's file.
    pub fn slot_of(&self, id: ReplicaId, chunk: u32) -> Option<(String, u64)> {
        self.store.contents.slot_of(id, chunk)
    }

    /// Reads and hashes a fragment, under the conditions of [`content`](Self::content). Returns `None` if it is
    /// absent, unsealed or corrupt.
    pub fn fragment_hash(&mut self, id: ReplicaId) -> Option<FragmentHash> {
        let sealed =
            self.store.contents.fragment_description(id).filter(|found| found.hash.is_some())?;
        let mut digests = Vec::new();
        for (stripe, _) in self.store.contents.chunk_table(id) {
            let extent = blocks_extent(stripe, 0..CHUNK_BLOCKS as u32)?;
            self.store.reads.evict(id, extent);
            let mut piece = Piece::data(self.content(id, extent).ok()?);
            if sealed.column >= sealed.scheme.data {
                piece.checks = self.store.contents.checks_reader(id, stripe)()?;
            }
            digests.push(piece.digest());
        }
        Some(fragment_hash(&digests))
    }

    /// Reads a replica's applied data regardless of its role. The store must run its I/O on the calling
    /// thread.
    ///
    /// # Errors
    ///
    /// [`ReadError`] if the read fails or does not complete synchronously.
    pub fn content(&mut self, replica: ReplicaId, extent: Extent) -> Result<Payload, ReadError> {
        if let Some(payload) = self.store.reader().read(replica, extent, false, LOOK) {
            return Ok(payload);
        }
        let mut done = Vec::new();
        let mut found = Err(ReadError::Gone);
        self.store.poll(&mut done);
        for completion in done {
            match completion {
                Completion::Read { tag: LOOK, result } => found = result,
                other => self.complete(other),
            }
        }
        found
    }
}
