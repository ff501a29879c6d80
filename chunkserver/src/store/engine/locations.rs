//! Finds the blocks of a chunk that a local client can read from the chunk's slot.

use tidewater_proto::{geometry::CHUNK_BLOCKS, ids::ReplicaId, inherited::BlockSet, rpc};

use super::{Contents, Reads};
use crate::store::overlay::{Look, look};

impl Contents {
    /// Locates those of the `wanted` blocks whose applied contents are in the chunk's own slot. Mixed slots are left
    /// out, because their blocks pass to other volumes without a quarantine.
    ///
    /// The caller must first take the devices' leases. The slot is then released after the lease began, if at all.
    pub(crate) fn locate(
        &self,
        reads: &mut Reads,
        replica: ReplicaId,
        chunk: u32,
        wanted: BlockSet,
    ) -> Option<rpc::ChunkLocation> {
        let mapped = self.mapped(replica, chunk).filter(|_| self.is_readable(replica))?;
        let (layers, stored) = self.overlay().resolve(replica, chunk);
        if stored != chunk || !self.store.device(mapped.device?)?.allows_direct_reads() {
            return None;
        }
        // A cached row may name a slot that the destager has already released.
        let row = reads.newest_row(replica, chunk).filter(|row| row.changed == mapped.changed)?;
        let place = row.place?;
        let mut blocks = BlockSet::NONE;
        let mut sums = [[0; size_of::<u64>()]; CHUNK_BLOCKS];
        for block in wanted.runs().flatten() {
            if let Some(sum) = row.sums[block as usize]
                && row.spot(block as u16).is_some_and(|spot| spot.slot == place.slot)
                && matches!(look(layers, block as u16), Look::Below(None))
            {
                blocks.insert(block);
                sums[block as usize] = sum.to_le_bytes();
            }
        }
        (!blocks.is_empty()).then(|| rpc::ChunkLocation {
            chunk,
            stored_chunk: chunk,
            device: place.device.into(),
            slot: place.slot,
            blocks: blocks.to_bytes().to_vec().into(),
            sums: sums.as_flattened().to_vec().into(),
        })
    }
}
