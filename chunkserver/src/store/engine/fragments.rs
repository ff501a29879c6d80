//! Fragments of erasure-coded data. A fragment is stored like a replica that has no log: piece s is its chunk s.
//! Slot allocation, scrubbing, device failure and deletion therefore need no special case.

use bytes::Bytes;
use tidewater_proto::{
    entry::Payload,
    erasure::FragmentDescription,
    ids::{ReplicaId, Sequence},
};

use super::{Contents, Damaged, Destaging, Journal, Moves, ReadHandler, Reads, Recovered, Replica};
use crate::store::{
    Tier,
    catalog::rows::{FRAGMENT_EPOCH, ReplicaRow, fragment_key, replica_key},
    destage::{Job, Put},
};

/// The last change of every piece. Pieces are immutable.
const WRITTEN: Sequence = Sequence(1);

impl Recovered {
    /// Whether this is a fragment of erasure-coded data rather than a replica.
    pub fn is_fragment(&self) -> bool {
        self.epoch == FRAGMENT_EPOCH
    }
}

/// Stores, reads and moves the pieces of fragments.
pub(crate) struct FragmentStore<'a> {
    pub(crate) contents: &'a mut Contents,
    pub(crate) reads: &'a mut Reads,
    pub(crate) destaging: &'a mut Destaging,
    pub(crate) moves: &'a mut Moves,
    pub(crate) journal: &'a Journal,
    pub(crate) damaged: &'a Damaged,
}

impl FragmentStore<'_> {
    pub(crate) fn reader(&mut self) -> ReadHandler<'_> {
        let Self { reads, contents, moves, journal, destaging, .. } = self;
        ReadHandler { reads, contents, moves, journal, destaging }
    }

    /// Creates an empty fragment on the slowest tier. Its rows become durable before any of its pieces.
    pub(crate) fn create_fragment(&mut self, description: &FragmentDescription) {
        let id = description.id;
        let row = ReplicaRow::fragment(description.segment);
        let rows = vec![
            (replica_key(id), Some(row.encode())),
            (fragment_key(id), Some(description.to_bytes())),
        ];
        self.contents.insert(id, Replica::new(&row));
        self.contents.set_home_tier(id, Some(Tier::Hdd));
        self.destaging.give(Job::Write(rows));
    }

    /// Stores a piece, atomically with the `checks` of a parity piece. Reports `ChunkPut` when it is durable.
    pub(crate) fn put_piece(
        &mut self,
        (id, stripe): (ReplicaId, u32),
        (image, checks): (Payload, Option<Bytes>),
        aside: bool,
        tag: u64,
    ) {
        let image = Some(image);
        let put = Put { replica: id, chunk: stripe, changed: WRITTEN, image, checks, aside, tag };
        self.destaging.put(self.contents, self.reads, put);
    }
}
