//! The parameter lists of UNMAP and GET LBA STATUS.

use bytes::{BufMut as _, Bytes};
use tidewater_client::Run;

use super::{BLOCK_BYTES, Extent, Sense, UNMAP_BYTES_MAX, UNMAP_EXTENTS_MAX, number};

const HEADER_BYTES: usize = 8;
const DESCRIPTOR_BYTES: usize = 16;
/// Keeps the answer to GET LBA STATUS within 16 KiB.
const RUNS_MAX: usize = 1023;

/// Returns the ranges of an UNMAP that are not empty.
pub(super) fn unmap_extents(list: &[u8], size_bytes: u64) -> Result<Vec<Extent>, Sense> {
    if list.is_empty() {
        return Ok(Vec::new());
    }
    let (header, rest) = list.split_at_checked(HEADER_BYTES).ok_or(Sense::PARAMETER_LIST_LENGTH)?;
    let descriptors = &rest[..rest.len().min(number(&header[2..4]) as usize)];
    let mut extents = descriptors
        .as_chunks::<DESCRIPTOR_BYTES>()
        .0
        .iter()
        .map(|range| Extent::of_blocks(number(&range[..8]), number(&range[8..12]), size_bytes))
        .collect::<Result<Vec<_>, _>>()?;
    let total_bytes: u64 = extents.iter().map(|extent| extent.len).sum();
    if extents.len() > UNMAP_EXTENTS_MAX || total_bytes > UNMAP_BYTES_MAX {
        return Err(Sense::INVALID_PARAMETER);
    }
    extents.retain(|extent| extent.len > 0);
    Ok(extents)
}

/// Encodes the `runs` that begin at `offset` in at most `limit` bytes.
pub(crate) fn lba_status(mut offset: u64, runs: &[Run], limit: usize) -> Bytes {
    let fitting = limit.saturating_sub(HEADER_BYTES) / DESCRIPTOR_BYTES;
    let runs = &runs[..runs.len().min(fitting.clamp(1, RUNS_MAX))];
    let mut data = Vec::new();
    data.put_u32((4 + runs.len() * DESCRIPTOR_BYTES) as u32);
    data.put_u32(0);
    for run in runs {
        data.put_u64(offset / BLOCK_BYTES);
        data.put_u32((run.len / BLOCK_BYTES) as u32);
        data.put_slice(&[u8::from(!run.data), 0, 0, 0]);
        offset += run.len;
    }
    data.truncate(limit);
    data.into()
}
