//! Access to a shard's state for the simulator.

use tidewater_proto::{entry::Payload, geometry::Extent, ids::ReplicaId};

use super::Shard;
use crate::{
    replica::Replica,
    store::{Completion, ReadError},
};

/// Store tag for inspection reads. Job tags start at 1.
const LOOK: u64 = 0;

impl Shard {
    /// The shard's replicas in id order.
    pub fn copies(&self) -> impl Iterator<Item = &Replica<Payload>> {
        self.owned.values().map(|owned| &owned.replica)
    }

    /// Reads a replica's applied data regardless of its role. The store must run its I/O on the calling
    /// thread.
    ///
    /// # Errors
    ///
    /// [`ReadError`] if the read fails or does not complete synchronously.
    pub fn content(&mut self, replica: ReplicaId, extent: Extent) -> Result<Payload, ReadError> {
        if let Some(payload) = self.store.read(replica, extent, false, LOOK) {
            return Ok(payload);
        }
        let (mut done, mut found) = (Vec::new(), Err(ReadError::Gone));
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
