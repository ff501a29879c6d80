//! The virtio block device: its features, its configuration space and the format of its requests.

use bytes::{Buf as _, BufMut as _, Bytes};
use tidewater_proto::{
    aligned::AlignedBuf,
    checksum,
    geometry::{BLOCK_BYTES, CHUNK_BYTES, SECTOR_BYTES},
};

use super::{fault::Fault, memory::Memory, ring::Chain};
use crate::device::DeviceInfo;

const HAS_SIZE_MAX: u64 = 1 << 1;
const HAS_SEGMENTS_MAX: u64 = 1 << 2;
const IS_READ_ONLY: u64 = 1 << 5;
const HAS_BLOCK_SIZE: u64 = 1 << 6;
pub(super) const HAS_FLUSH: u64 = 1 << 9;
const HAS_TOPOLOGY: u64 = 1 << 10;
const HAS_QUEUES: u64 = 1 << 12;
const HAS_DISCARD: u64 = 1 << 13;
const HAS_WRITE_ZEROES: u64 = 1 << 14;

/// QEMU asks for one queue per vCPU, and fails if there are fewer. The protocol's queue index has eight bits.
pub(super) const QUEUES_MAX: u16 = 256;
/// With its header and status, a request fits QEMU's default queue of 128 descriptors.
const SEGMENTS_MAX: u32 = 126;
const SEGMENT_BYTES_MAX: u32 = 256 << 10;
/// UEFI ignores those limits, so a longer read or write runs in pieces of this size, one at a time.
const PIECE_BYTES: usize = 32 << 20;
/// The used ring reports a length in 32 bits.
const DATA_BYTES_MAX: u64 = (1 << 32) - SECTOR_BYTES;
/// Bounds the time for which one discard or zeroing request can delay a pause.
const ZERO_BYTES_MAX: u64 = 256 << 20;
pub(super) const CONFIG_BYTES: usize = 256;

// Request types.
pub(super) const READ: u32 = 0;
pub(super) const WRITE: u32 = 1;
pub(super) const FLUSH: u32 = 4;
pub(super) const GET_ID: u32 = 8;
pub(super) const DISCARD: u32 = 11;
pub(super) const WRITE_ZEROES: u32 = 13;

const HEADER_BYTES: usize = 16;
const RANGE_BYTES: usize = 16;
const MAY_UNMAP: u32 = 1;
const ID_BYTES: usize = 20;

/// The status byte of a request that has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    Io = 1,
    Unsupported = 2,
}

pub(super) enum Command {
    Read { offset: u64, len: u64 },
    Write { offset: u64, data: Bytes },
    Zero { offset: u64, len: u64, may_unmap: bool },
    Flush,
    Identify { len: usize },
    Refuse(Failure),
}

impl Command {
    /// The position in the data of `chain` at which the next piece starts, if this piece starts at `skip` and is not the last.
    pub(super) fn next_piece(&self, chain: &Chain, skip: usize) -> Option<usize> {
        let data_bytes = match self {
            Self::Read { .. } => chain.writable.bytes - 1,
            Self::Write { .. } => chain.readable.bytes - HEADER_BYTES,
            Self::Zero { .. } | Self::Flush | Self::Identify { .. } | Self::Refuse(_) => 0,
        };
        let next = skip + PIECE_BYTES;
        (next < data_bytes).then_some(next)
    }

    /// The size of the buffer that the command holds while it is in flight.
    pub(super) fn cost_bytes(&self) -> u64 {
        match self {
            Self::Read { len, .. } => *len,
            Self::Write { data, .. } => data.len() as u64,
            Self::Zero { may_unmap: false, .. } => CHUNK_BYTES,
            Self::Zero { .. } | Self::Flush | Self::Identify { .. } | Self::Refuse(_) => 0,
        }
    }
}

pub(super) fn features(info: DeviceInfo) -> u64 {
    let limits = HAS_SIZE_MAX | HAS_SEGMENTS_MAX | HAS_BLOCK_SIZE | HAS_TOPOLOGY | HAS_QUEUES;
    let access = if info.read_only { IS_READ_ONLY } else { 0 };
    limits | access | HAS_FLUSH | HAS_DISCARD | HAS_WRITE_ZEROES
}

/// Encodes `struct virtio_blk_config`.
pub(super) fn config(size_bytes: u64) -> Vec<u8> {
    let block_sectors = (BLOCK_BYTES / SECTOR_BYTES) as u16;
    let zero_sectors = (ZERO_BYTES_MAX / SECTOR_BYTES) as u32;
    let mut config = Vec::with_capacity(CONFIG_BYTES);
    config.put_u64_le(size_bytes / SECTOR_BYTES);
    config.put_u32_le(SEGMENT_BYTES_MAX);
    config.put_u32_le(SEGMENTS_MAX);
    // No geometry.
    config.put_u32_le(0);
    config.put_u32_le(SECTOR_BYTES as u32);
    // The physical block and its offset, then the minimum and the optimal request.
    config.put_slice(&[block_sectors.ilog2() as u8, 0]);
    config.put_u16_le(block_sectors);
    config.put_u32_le(0);
    // The cache mode is write-back.
    config.put_slice(&[1, 0]);
    config.put_u16_le(QUEUES_MAX);
    // A discard's sectors, ranges and alignment, then the sectors and ranges of a zeroing request, which may unmap.
    for value in [zero_sectors, 1, block_sectors.into(), zero_sectors, 1, 1] {
        config.put_u32_le(value);
    }
    config.resize(CONFIG_BYTES, 0);
    config
}

/// Parses a descriptor chain as a virtio-blk request. A malformed chain is an error, which stops its queue. An invalid
/// request becomes a refusal, which the guest receives as an error status. Earlier pieces have covered `skip` bytes.
pub(super) fn parse(
    chain: &Chain,
    skip: usize,
    memory: &Memory,
    size_bytes: u64,
) -> Result<Command, Fault> {
    let mut header = [0; HEADER_BYTES];
    chain.readable.read(memory, 0, &mut header)?;
    let kind = (&header[..]).get_u32_le();
    let sector = (&header[8..]).get_u64_le();
    let input = chain.readable.bytes - HEADER_BYTES;
    let output = chain.writable.bytes.checked_sub(1).ok_or(Fault::Chain("no status byte"))?;
    let locate = |sector: u64, len: u64, most: u64| {
        let offset = sector.checked_mul(SECTOR_BYTES)?;
        let is_valid = (1..=most).contains(&len) && len.is_multiple_of(SECTOR_BYTES);
        (is_valid && offset.checked_add(len)? <= size_bytes).then_some(offset)
    };
    let locate_data = |len: usize| {
        let offset = locate(sector, len as u64, DATA_BYTES_MAX)?;
        Some((offset + skip as u64, len.checked_sub(skip)?.min(PIECE_BYTES)))
    };
    let command = match (kind, input, output) {
        (READ, 0, len) => {
            locate_data(len).map(|(offset, len)| Command::Read { offset, len: len as u64 })
        }
        (WRITE, len, 0) => locate_data(len).and_then(|(offset, len)| {
            // A refusal costs no bytes of the connection's budget, so it must precede the copy.
            chain.readable.check(memory).ok()?;
            // The guest can still change its buffer, so the checksums must be those of a private copy.
            let mut data = AlignedBuf::stale(len);
            chain.readable.read(memory, HEADER_BYTES + skip, &mut data).ok()?;
            Some(Command::Write { offset, data: data.freeze() })
        }),
        (FLUSH, 0, 0) => Some(Command::Flush),
        (GET_ID, 0, len) => Some(Command::Identify { len: len.min(ID_BYTES) }),
        (DISCARD | WRITE_ZEROES, RANGE_BYTES, 0) => {
            let mut range = [0; RANGE_BYTES];
            chain.readable.read(memory, HEADER_BYTES, &mut range)?;
            let mut range = &range[..];
            let sector = range.get_u64_le();
            let len = u64::from(range.get_u32_le()) * SECTOR_BYTES;
            let may_unmap = match (kind, range.get_u32_le()) {
                (DISCARD, 0) | (WRITE_ZEROES, MAY_UNMAP) => true,
                (WRITE_ZEROES, 0) => false,
                _ => return Ok(Command::Refuse(Failure::Unsupported)),
            };
            locate(sector, len, ZERO_BYTES_MAX).map(|offset| Command::Zero {
                offset,
                len,
                may_unmap,
            })
        }
        (READ | WRITE | FLUSH | GET_ID | DISCARD | WRITE_ZEROES, ..) => None,
        _ => Some(Command::Refuse(Failure::Unsupported)),
    };
    Ok(command.unwrap_or(Command::Refuse(Failure::Io)))
}

/// The serial number of the export `name`. A name that does not fit ends with its hash, because a guest could otherwise
/// confuse two disks in `/dev/disk/by-id`. Guests store these paths, so the result must never change.
pub(super) fn serial(name: &str) -> Bytes {
    let mut serial = name.as_bytes().to_vec();
    if serial.len() > ID_BYTES {
        let suffix = format!("-{:08x}", checksum::sum(&serial) as u32);
        serial.truncate(ID_BYTES - suffix.len());
        serial.extend(suffix.bytes());
    }
    serial.resize(ID_BYTES, 0);
    serial.into()
}

/// Copies the result of the piece at `skip` to the guest. Returns the number of bytes that the request has copied so far.
pub(super) fn deliver(
    chain: &Chain,
    skip: usize,
    memory: &Memory,
    data: &[u8],
) -> Result<usize, Failure> {
    if data.is_empty() {
        return Ok(0);
    }
    chain.writable.write(memory, skip, data).map_err(|_| Failure::Io)?;
    Ok(skip + data.len())
}

/// Writes the status of a parsed request. Returns the number of bytes written, including those that were `copied`.
pub(super) fn respond(
    chain: &Chain,
    memory: &Memory,
    copied: Result<usize, Failure>,
) -> Result<u32, Fault> {
    let status = copied.map_or_else(|failure| failure as u8, |_| 0);
    chain.writable.write(memory, chain.writable.bytes - 1, &[status])?;
    Ok(copied.unwrap_or(0) as u32 + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_have_distinct_and_stable_serial_numbers() {
        assert_eq!(serial("production/database1"), "production/database1");
        assert_eq!(serial("production/database-01"), "production/-541d18eb");
        assert_eq!(serial("production/database-02"), "production/-30709296");
    }
}
