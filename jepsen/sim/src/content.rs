//! Placement and encoding of test registers on the volume.
//!
//! A register is a sector or a block. Registers are grouped in windows around chunk and segment boundaries,
//! so a few of them exercise every kind of request. Each sector holds the value, its sector number and filler
//! derived from both, which exposes torn, misplaced and invented data.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_jepsen::history::{RegisterValue, UNWRITTEN};
use tidewater_proto::geometry::{BLOCK_BYTES, CHUNK_BYTES, SECTOR_BYTES};

/// Size in bytes of a segment.
pub(crate) const SEGMENT_BYTES: u64 = 4 * CHUNK_BYTES;
/// Segments of the volume.
pub(crate) const SEGMENTS: u64 = 2;
/// Value reported for data that no write produced.
pub(crate) const FOREIGN: RegisterValue = -1;

/// Volume offsets, in bytes, on which the windows are centred.
const BORDERS: [u64; 5] =
    [CHUNK_BYTES, 3 * CHUNK_BYTES, SEGMENT_BYTES, 5 * CHUNK_BYTES, 7 * CHUNK_BYTES];

/// The size of a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// A sector, 12 to a window.
    Sectors,
    /// A block, 4 to a window.
    Blocks,
}

impl Layout {
    /// Size in bytes of a register.
    pub fn bytes(self) -> u64 {
        match self {
            Self::Sectors => SECTOR_BYTES,
            Self::Blocks => BLOCK_BYTES,
        }
    }

    /// Number of contiguous registers in a window.
    pub fn window(self) -> u64 {
        match self {
            Self::Sectors => 12,
            Self::Blocks => 4,
        }
    }

    /// Total number of registers.
    pub fn registers(self) -> u64 {
        BORDERS.len() as u64 * self.window()
    }

    /// Byte offset of a register.
    pub fn offset(self, register: u64) -> u64 {
        let window = register / self.window();
        let within = register % self.window();
        let start = BORDERS[window as usize] - self.window() / 2 * self.bytes();
        start + within * self.bytes()
    }

    /// Offset and length for discarding these registers. Covers the entire chunk if they are exactly the
    /// registers in that chunk.
    pub fn discarded(self, register: u64, span: u64) -> (u64, u64) {
        let chunk = self.offset(register) / CHUNK_BYTES;
        let there = (0..self.registers()).filter(|r| self.offset(*r) / CHUNK_BYTES == chunk);
        if there.eq(register..register + span) {
            (chunk * CHUNK_BYTES, CHUNK_BYTES)
        } else {
            (self.offset(register), span * self.bytes())
        }
    }

    /// Encodes `value` into `span` registers starting at `register`.
    pub fn fill(self, register: u64, span: u64, value: RegisterValue) -> Vec<u8> {
        let mut data = vec![0; (span * self.bytes()) as usize];
        let first = self.offset(register) / SECTOR_BYTES;
        for (sector, bytes) in (first..).zip(data.chunks_exact_mut(SECTOR_BYTES as usize)) {
            fill_sector(bytes, sector, value);
        }
        data
    }

    /// Decodes the values in `data`, which starts at `register`.
    pub fn values(self, register: u64, data: &[u8]) -> Vec<RegisterValue> {
        let mut sector = self.offset(register) / SECTOR_BYTES;
        let mut values = Vec::new();
        for bytes in data.chunks_exact(self.bytes() as usize) {
            let mut found = None;
            for bytes in bytes.chunks_exact(SECTOR_BYTES as usize) {
                let value = sector_value(bytes, sector);
                let same = found.is_none_or(|found| found == value);
                found = Some(if same { value } else { FOREIGN });
                sector += 1;
            }
            values.push(found.unwrap_or(FOREIGN));
        }
        values
    }
}

/// Whether `data` has a register's sector that belongs elsewhere than at `offset` of the volume.
pub(crate) fn is_misplaced(offset: u64, data: &[u8]) -> bool {
    let mut sectors = (offset / SECTOR_BYTES..).zip(data.chunks_exact(SECTOR_BYTES as usize));
    sectors.any(|(expected, bytes)| {
        let named = u64::from_le_bytes(bytes[8..16].try_into().expect("8 bytes"));
        named != expected && ![UNWRITTEN, FOREIGN].contains(&sector_value(bytes, named))
    })
}

fn words(sector: u64, value: RegisterValue) -> impl Iterator<Item = u64> {
    let mixed = (value as u64 ^ sector.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let rest = (2..SECTOR_BYTES / 8).map(move |at| mixed.wrapping_mul(at));
    [value as u64, sector].into_iter().chain(rest)
}

fn fill_sector(bytes: &mut [u8], sector: u64, value: RegisterValue) {
    if value == UNWRITTEN {
        return;
    }
    for (bytes, word) in bytes.chunks_exact_mut(8).zip(words(sector, value)) {
        bytes.copy_from_slice(&word.to_le_bytes());
    }
}

fn sector_value(bytes: &[u8], sector: u64) -> RegisterValue {
    let word = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("8 bytes"));
    let value = word(&bytes[..8]) as RegisterValue;
    let whole = if value == UNWRITTEN {
        bytes.iter().all(|byte| *byte == 0)
    } else {
        bytes.chunks_exact(8).map(word).eq(words(sector, value))
    };
    if whole { value } else { FOREIGN }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_discard_of_all_registers_in_a_chunk_covers_the_entire_chunk() {
        let blocks = Layout::Blocks;
        let half = Layout::Blocks.window() / 2;
        assert_eq!(blocks.discarded(0, half), (0, CHUNK_BYTES));
        assert_eq!(blocks.discarded(half, half), (CHUNK_BYTES, CHUNK_BYTES));
        assert_eq!(blocks.discarded(0, 1), (blocks.offset(0), BLOCK_BYTES));
        let shared = blocks.window() + half;
        let some = (blocks.offset(shared), half * BLOCK_BYTES);
        assert_eq!(blocks.discarded(shared, half), some, "the next window begins in that chunk");
    }

    #[test]
    fn register_values_read_back_only_at_their_own_offsets() {
        for layout in [Layout::Sectors, Layout::Blocks] {
            let ends: Vec<_> = (0..layout.registers()).map(|r| layout.offset(r)).collect();
            assert!(ends.is_sorted_by(|a, b| a + layout.bytes() <= *b));
            assert!(ends[ends.len() - 1] + layout.bytes() <= SEGMENTS * SEGMENT_BYTES);
            let mut data = layout.fill(3, 2, 77);
            data.extend(layout.fill(5, 1, UNWRITTEN));
            assert_eq!(layout.values(3, &data), [77, 77, UNWRITTEN]);
            assert_eq!(layout.values(2, &data)[..2], [FOREIGN, FOREIGN], "misplaced");
            data[300] ^= 1;
            assert_eq!(layout.values(3, &data), [FOREIGN, 77, UNWRITTEN], "damaged");
        }
    }
}
