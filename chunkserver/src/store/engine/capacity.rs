//! Space accounting for a shard.

use std::collections::BTreeSet;

use tidewater_proto::ids::ReplicaId;

use super::ShardStore;
use crate::store::overlay::Generation;

impl ShardStore {
    /// This shard's share of the device capacity, in chunks.
    pub fn share_chunks(&self) -> u64 {
        self.store.share_chunks()
    }

    /// Number of chunks that can still be stored: the shard's share, less reserved slots and chunks with data
    /// on disk or in memory. Slots held temporarily by a destage round are not counted, because the round
    /// releases them before it would run out of space.
    pub fn free_chunks(&self) -> u64 {
        let share = self.share_chunks();
        let leaving: u64 = self.leaving.values().sum();
        let stored: u64 = self.replicas.values().map(|r| r.chunks.stored).sum();
        let changed = self.layers().flat_map(Generation::iter);
        let is_stored = |replica: ReplicaId, chunk: u32| {
            let mapped = self.replicas.get(&replica).and_then(|r| r.chunks.get(chunk));
            mapped.is_some_and(|mapped| mapped.data)
        };
        // A chunk already in a reserved slot needs no second slot.
        let mut new: BTreeSet<(ReplicaId, u32)> = changed
            .filter(|&(replica, chunk, over)| {
                over.stored.is_none() && !is_stored(replica, chunk) && over.has_data()
            })
            .map(|(replica, chunk, _)| (replica, chunk))
            .collect();
        // Include the chunks that starting transfers have handed to the destager.
        let waiting =
            self.replicas.iter().flat_map(|(&id, r)| r.transfer.flushing().map(move |c| (id, c)));
        new.extend(waiting.filter(|&(replica, chunk)| !is_stored(replica, chunk)));
        share.saturating_sub(stored + leaving + new.len() as u64 + self.reserved.slots() as u64)
    }

    /// Whether a chunk holds data after all applied changes, so that writing to it needs no new space.
    pub fn holds(&self, replica: ReplicaId, chunk: u32) -> bool {
        let mapped = self.replicas.get(&replica).and_then(|state| state.chunks.get(chunk));
        let below = mapped.is_some_and(|mapped| mapped.data);
        if below && !self.layers().any(Generation::zeroes) {
            return true;
        }
        self.layers()
            .filter_map(|layer| layer.chunk(replica, chunk))
            .fold(below, |held, over| over.has_data() || held && !over.zeroed)
    }

    /// Number of a replica's chunks that hold data, on a device or in memory. Unlike a chunk list, this is cheap.
    pub fn chunk_count(&self, replica: ReplicaId) -> u64 {
        let Some(state) = self.replicas.get(&replica) else { return 0 };
        let is_stored = |chunk| state.chunks.get(chunk).is_some_and(|mapped| mapped.data);
        let changed = self.layers().flat_map(|layer| layer.chunks(replica));
        let new = changed.filter(|(chunk, over)| over.has_data() && !is_stored(*chunk));
        state.chunks.stored + new.map(|(chunk, _)| chunk).collect::<BTreeSet<_>>().len() as u64
    }

    /// Whether a destage round is running.
    pub fn is_destaging(&self) -> bool {
        self.round.is_some()
    }
}
