//! The layout and header of a device's slot file.

use std::{io, sync::Arc};

use tidewater_proto::{
    aligned::{ALIGN_BYTES, AlignedBuf},
    geometry::CHUNK_BYTES,
    locations::{SLOTS_FILE, slot_offset},
};
use xxhash_rust::xxh3::xxh3_64;

use super::{DeviceOpenError, DeviceSpec};
use crate::store::disk::{Disk, DiskError, DiskFile, DiskOp, Mode};

const MAGIC: &[u8; 8] = b"TWSLOTS1";

/// A slot file opened read-only for offline verification.
#[derive(Debug)]
pub(crate) struct SlotFile {
    file: Arc<dyn DiskFile>,
    /// Slots that the file has room for.
    pub(crate) slots: u32,
}

impl SlotFile {
    /// Opens the file of device `id` of a store; writes nothing.
    pub(crate) fn open(
        disk: &dyn Disk,
        name: &str,
        id: u16,
        store: [u8; 16],
    ) -> Result<Self, DeviceOpenError> {
        let file = match disk.open(SLOTS_FILE, Mode::Direct) {
            Err(DiskError::Io { op: DiskOp::Open, source, .. })
                if source.kind() == io::ErrorKind::NotFound =>
            {
                return Err(DeviceOpenError::Missing { device: name.to_string() });
            }
            other => other?,
        };
        let want = header(store, id);
        let mut found = AlignedBuf::zeroed(ALIGN_BYTES);
        file.read_at(0, &mut found)?;
        if found[..want.len()] != want && !is_corrupt_header(&found, &want) {
            return Err(DeviceOpenError::Foreign { device: name.to_string() });
        }
        let slots = ((file.bytes()? / CHUNK_BYTES).saturating_sub(1)) as u32;
        Ok(Self { file, slots })
    }

    /// Reads from a slot.
    pub(crate) fn read(&self, slot: u32, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.file.read_at(slot_offset(slot) + offset, buf)
    }
}

/// The header: magic, store id, u64 device, xxh3 of these.
pub(super) fn header(store: [u8; 16], device: u16) -> Vec<u8> {
    let mut header = [&MAGIC[..], &store, &u64::from(device).to_le_bytes()].concat();
    header.extend(xxh3_64(&header).to_le_bytes());
    header
}

/// Maximum differing bytes for a header to count as corrupt rather than foreign.
const CORRUPT_BYTES_MAX: usize = 8;

/// Whether `found` is a slightly corrupted `want`. Another device's header would have a valid checksum.
fn is_corrupt_header(found: &[u8], want: &[u8]) -> bool {
    let (fields, sum) = found[..want.len()].split_at(want.len() - size_of::<u64>());
    let wrong = found.iter().zip(want).filter(|(found, want)| found != want).count();
    sum != xxh3_64(fields).to_le_bytes() && wrong <= CORRUPT_BYTES_MAX
}

/// Validates the header, and rewrites it if empty or corrupt. That is safe because blocks have their own
/// checksums.
pub(super) fn check_header(
    file: &dyn DiskFile,
    spec: &DeviceSpec<'_>,
) -> Result<(), DeviceOpenError> {
    let want = header(spec.store, spec.id);
    let mut found = AlignedBuf::zeroed(ALIGN_BYTES);
    file.read_at(0, &mut found)?;
    if found[..want.len()] == want {
        return Ok(());
    }
    if is_corrupt_header(&found, &want) {
        tracing::warn!(device = %spec.name, "rewriting corrupt slot file header");
    } else if found.starts_with(MAGIC) || !spec.used.is_empty() {
        // A crash before the first write of the header would have left zeroes, and no slot used.
        return Err(DeviceOpenError::Foreign { device: spec.name.to_string() });
    }
    found.fill(0);
    found[..want.len()].copy_from_slice(&want);
    file.write_at(0, &found)?;
    Ok(file.sync()?)
}
