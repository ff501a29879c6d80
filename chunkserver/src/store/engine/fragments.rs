//! Fragments of erasure-coded data. A fragment is stored like a replica that has no log: piece s is its chunk s.
//! Slot allocation, scrubbing, device failure and deletion therefore need no special case.

use bytes::Bytes;
use tidewater_proto::{
    entry::Payload,
    erasure::FragmentDescription,
    ids::{ReplicaId, Sequence},
};

use super::{ChunkImage, Recovered, Replica, ShardStore};
use crate::store::{
    Tier,
    catalog::rows::{FRAGMENT_EPOCH, ReplicaRow, checks_key, fragment_key, replica_key},
    destage::Job,
};

/// The last change of every piece. Pieces are immutable.
const WRITTEN: Sequence = Sequence(1);

impl Recovered {
    /// Whether this is a fragment of erasure-coded data rather than a replica.
    pub fn is_fragment(&self) -> bool {
        self.epoch == FRAGMENT_EPOCH
    }
}

impl ShardStore {
    /// Creates an empty fragment on the slowest tier. Its rows become durable before any of its pieces.
    pub(crate) fn create_fragment(&mut self, description: &FragmentDescription) {
        let (id, row) = (description.id, ReplicaRow::fragment(description.segment));
        let rows = vec![
            (replica_key(id), Some(row.encode())),
            (fragment_key(id), Some(description.to_bytes())),
        ];
        self.replicas.insert(id, Replica::new(&row));
        self.set_home_tier(id, Some(Tier::Hdd));
        self.destager.give(Job::Write(rows));
    }

    /// Stores a piece, atomically with the `checks` of a parity piece. Reports `ChunkPut` when it is durable.
    pub(crate) fn put_piece(
        &mut self,
        (id, stripe): (ReplicaId, u32),
        (image, checks): (Payload, Option<Bytes>),
        aside: bool,
        tag: u64,
    ) {
        let image = ChunkImage { chunk: stripe, changed: WRITTEN, image: Some(image) };
        self.put_with_checks(id, image, checks, aside, tag);
    }

    /// Replaces a fragment's description. Reports `ChunkPut` when it is durable.
    pub(crate) fn describe_fragment(&mut self, description: &FragmentDescription, tag: u64) {
        let (replica, row) = (description.id, description.to_bytes());
        self.destager.give(Job::Describe { replica, row, tag });
    }

    /// Reads a fragment's description from the catalog. An unreadable row counts as absent.
    pub(crate) fn fragment_description(&self, id: ReplicaId) -> Option<FragmentDescription> {
        let row = self.store.catalog.get(&fragment_key(id)).ok()??;
        FragmentDescription::from_bytes(&row).ok()
    }

    /// Reads the checks of a parity piece from the catalog. An unreadable row counts as absent.
    pub(crate) fn piece_checks(&self, id: ReplicaId, stripe: u32) -> Option<Bytes> {
        self.store.catalog.get(&checks_key(id, stripe)).ok()?.map(Bytes::from)
    }
}
