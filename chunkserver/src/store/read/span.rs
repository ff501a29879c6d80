//! Reads a range of a chunk in as few disk operations as possible, for a copy on another device.

use std::ops::Range;

use bytes::Bytes;
use tidewater_proto::{aligned::AlignedBuf, checksum, geometry::BLOCK_BYTES};

use crate::store::{Device, DeviceError, Store, catalog::rows::ChunkRow};

const BLOCK: usize = BLOCK_BYTES as usize;

/// One of a device's methods that read from a slot at an offset.
pub(crate) type ReadSlot = fn(&Device, u32, u64, &mut [u8]) -> Result<(), DeviceError>;

/// Returns the verified `blocks` of a chunk, or `None` if one is corrupt or is being overwritten. Holes between written
/// blocks are read too, because skipping them would cost seeks, and are returned as zeroes.
pub(crate) fn read_span(
    store: &Store,
    row: &ChunkRow,
    blocks: Range<usize>,
    read: ReadSlot,
) -> Result<Option<Bytes>, DeviceError> {
    let sums = &row.sums[blocks.clone()];
    let mut data = AlignedBuf::stale(sums.len() * BLOCK);
    if let Some(place) = row.place
        && let Some(first) = sums.iter().position(Option::is_some)
        && let Some(last) = sums.iter().rposition(Option::is_some)
    {
        let device = store.named_device(place.device)?;
        let offset = (blocks.start + first) as u64 * BLOCK_BYTES;
        read(device, place.slot, offset, &mut data[first * BLOCK..(last + 1) * BLOCK])?;
        for run in row.away_runs() {
            let start = run.partition_point(|&(block, _)| usize::from(block) < blocks.start);
            let end = run.partition_point(|&(block, _)| usize::from(block) < blocks.end);
            let Some(&(block, spot)) = run[start..end].first() else { continue };
            let at = (usize::from(block) - blocks.start) * BLOCK;
            let bytes = &mut data[at..at + (end - start) * BLOCK];
            read(device, spot.slot, u64::from(spot.block) * BLOCK_BYTES, bytes)?;
        }
    }
    for (bytes, sum) in data.chunks_exact_mut(BLOCK).zip(sums) {
        match sum {
            Some(sum) if checksum::sum(bytes) != *sum => return Ok(None),
            Some(_) => {}
            None => bytes.fill(0),
        }
    }
    Ok(Some(data.freeze()))
}
