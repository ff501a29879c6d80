//! State that the shards of one server share, so that a chunk is found whichever shard stores it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tidewater_proto::ids::ReplicaId;

use super::{Report, codec::Hash};
use crate::store::executor::Inbox;

/// The index remembers between one and two generations of this many chunks.
const GENERATION_CHUNKS: usize = 1 << 18;

/// Where a chunk was last seen. It may have been overwritten or deleted since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) struct Location {
    pub(super) shard: u32,
    pub(super) chunk: u32,
    pub(super) replica: ReplicaId,
}

/// The hash index of a server, and the inbox of each of its shards.
pub(crate) struct StreamHub {
    /// Newest generation first, keyed by a prefix of the hash.
    index: Mutex<[BTreeMap<u64, Location>; 2]>,
    pub(super) inboxes: Vec<Arc<Inbox<Report>>>,
}

fn key(hash: &Hash) -> u64 {
    u64::from_le_bytes(hash.as_chunks().0[0])
}

impl StreamHub {
    pub(crate) fn new(shards: usize) -> Arc<Self> {
        let inboxes = (0..shards).map(|_| Inbox::new()).collect();
        Arc::new(Self { index: Mutex::default(), inboxes })
    }

    fn index(&self) -> MutexGuard<'_, [BTreeMap<u64, Location>; 2]> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn find(&self, hash: &Hash) -> Option<Location> {
        self.index().iter().find_map(|generation| generation.get(&key(hash)).copied())
    }

    pub(super) fn remember(&self, hash: &Hash, location: Location) {
        let mut index = self.index();
        if index[0].len() >= GENERATION_CHUNKS {
            index[1] = std::mem::take(&mut index[0]);
        }
        index[0].insert(key(hash), location);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_forgets_its_oldest_generation() {
        let hub = StreamHub::new(1);
        let hash = |number: usize| -> Hash {
            (number as u64).to_le_bytes().repeat(4).try_into().expect("32 bytes")
        };
        let location = Location { shard: 0, chunk: 1, replica: ReplicaId(2) };
        for number in 0..=2 * GENERATION_CHUNKS {
            hub.remember(&hash(number), location);
        }
        assert_eq!(hub.find(&hash(GENERATION_CHUNKS - 1)), None);
        assert_eq!(hub.find(&hash(GENERATION_CHUNKS)), Some(location));
    }
}
