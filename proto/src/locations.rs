//! The constants that clients and chunkservers share for direct reads. See docs/internals/direct-reads.md.

use std::time::Duration;

use crate::{geometry::CHUNK_BYTES, snapshot::INHERITED_LEASE};

/// The time after a `Locate` request during which its locations are valid. A primary tracks one lease for locations and
/// inherited blocks.
pub const LEASE: Duration = INHERITED_LEASE;
/// The most chunks that one request may ask for.
pub const CHUNKS_MAX: usize = 32;
/// The most direct reads that one request may report.
pub const READS_MAX: usize = 4_096;
/// Name of the slot file in a device's directory.
pub const SLOTS_FILE: &str = "slots";

/// Byte offset of a slot. The first chunk of the file is reserved for the header.
pub fn slot_offset(slot: u32) -> u64 {
    (u64::from(slot) + 1) * CHUNK_BYTES
}
