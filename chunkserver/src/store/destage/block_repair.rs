//! Repairs corrupt blocks with data from another replica.
//!
//! The catalog's checksums define the correct content, so matching data from any source is valid. Blocks are
//! rewritten in place; a write torn by a crash is detected and repaired again.

use std::sync::Arc;

use tidewater_proto::{
    aligned::AlignedBuf, checksum, entry::Payload, geometry::BLOCK_BYTES, ids::ReplicaId,
};

use super::{Changed, Destager, Fault};
use crate::store::{
    Store,
    catalog::rows::{ChunkRow, Owner, chunk_key},
    device::DeviceError,
};

const BLOCK: usize = BLOCK_BYTES as usize;

/// Outcome of a block repair.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairOutcome {
    /// Number of blocks repaired.
    pub right: u32,
    /// Blocks still corrupt because the image held a different version, as indexes into the image.
    pub wrong: Vec<u32>,
}

/// The repair of a range of blocks in one chunk.
#[derive(Debug)]
pub(crate) struct BlockRepair {
    pub(crate) replica: ReplicaId,
    pub(crate) chunk: u32,
    /// First block of `image`, numbered within the chunk.
    pub(crate) first: u16,
    /// Verified blocks from a peer.
    pub(crate) image: Payload,
    /// Whether the image and the local chunk have the same last change.
    pub(crate) same: bool,
}

impl Destager {
    /// Runs a repair, unless the chunk is gone or its replica is receiving a transfer.
    pub(super) fn repair(
        &self,
        repair: &BlockRepair,
    ) -> Result<(RepairOutcome, Vec<Changed>), Fault> {
        if self.replica(repair.replica)?.is_some_and(|row| row.copying.is_none())
            && let Some(row) = self.chunk(repair.replica, repair.chunk)?
        {
            return repair.run(&self.store, row);
        }
        Ok((RepairOutcome::default(), Vec::new()))
    }
}

impl BlockRepair {
    /// Rewrites the chunk's corrupt blocks and returns any changed row.
    ///
    /// A partial write over a corrupt block leaves a checksum that nothing matches. Replicas are identical
    /// after the same change, so if `same` is set the peer's data and checksum replace ours.
    fn run(
        &self,
        store: &Store,
        mut row: ChunkRow,
    ) -> Result<(RepairOutcome, Vec<Changed>), Fault> {
        let Self { replica, chunk, first, ref image, same } = *self;
        let mut outcome = RepairOutcome::default();
        let Some(place) = row.place else { return Ok((outcome, Vec::new())) };
        let device = store.named_device(place.device)?;
        let writing = device.begin_writes()?;
        let same = same && row.references == 1;
        let mut sums_changed = false;
        let mut unreadable = None;
        for (i, block) in image.data.chunks_exact(BLOCK).enumerate() {
            let at = usize::from(first) + i;
            let (Some(&Some(sum)), Some(theirs)) = (row.sums.get(at), image.sum(i)) else {
                continue;
            };
            let Some(spot) = row.spot(at as u16) else { continue };
            let offset = u64::from(spot.block) * BLOCK_BYTES;
            let mut bytes = AlignedBuf::stale(BLOCK);
            let is_readable = match device.read(spot.slot, offset, &mut bytes) {
                Ok(()) if checksum::sum(&bytes) == sum => continue,
                Ok(()) => true,
                // The blocks of a sick device are not lost. The reader retries, soon on another replica.
                Err(DeviceError::Unreadable { .. }) if !device.is_readable() => break,
                Err(DeviceError::Unreadable { .. }) => false,
                Err(error) => return Err(error.into()),
            };
            device.note_damage(spot.slot);
            if theirs != sum && !same {
                outcome.wrong.push(i as u32);
                continue;
            }
            if !is_readable {
                unreadable = Some((spot.slot, offset));
            }
            bytes.copy_from_slice(block);
            device.write(&[(spot.slot, offset, &[bytes.freeze()])])?;
            row.sums[at] = Some(theirs);
            sums_changed |= theirs != sum;
            outcome.right += 1;
        }
        if outcome.right > 0 {
            device.sync_writes(&writing)?;
        }
        if let Some((slot, offset)) = unreadable {
            device.read_back(slot, offset);
        }
        let mut changed = Vec::new();
        if sums_changed {
            let key = chunk_key(replica, chunk, Owner::Volume);
            store.catalog.write(vec![(key, Some(row.encode()))])?;
            let at = row.changed;
            let row = Some(Arc::new((&row).into()));
            changed.push(Changed { replica, chunk, at, row });
        }
        Ok((outcome, changed))
    }
}
