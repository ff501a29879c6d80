//! Access to a store's contents for the simulator.

use tidewater_proto::ids::ReplicaId;

use super::ShardStore;
use crate::store::{
    catalog::rows::{ChunkRow, Owner, chunk_key},
    device::slot_offset,
};

impl ShardStore {
    /// The ids of all replicas and fragments, including damaged ones.
    pub(crate) fn ids(&self) -> impl Iterator<Item = ReplicaId> {
        self.replicas.keys().chain(&self.given_up).copied()
    }

    /// The name of the device that stores a chunk, and the slot's offset in the device's file.
    pub(crate) fn slot_of(&self, id: ReplicaId, chunk: u32) -> Option<(String, u64)> {
        let row = self.store.catalog.get(&chunk_key(id, chunk, Owner::Volume)).ok()??;
        let place = ChunkRow::decode(&row).ok()?.place?;
        Some((self.store.device(place.device)?.name().to_owned(), slot_offset(place.slot)))
    }
}
