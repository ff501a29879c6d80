//! INQUIRY and READ CAPACITY: the disk's identity, size and limits.

use bytes::BufMut as _;
use tidewater_proto::geometry::{self, CHUNK_BYTES};

use super::{
    BLOCK_BYTES, COMPARE_BLOCKS_MAX, FILL_BYTES_MAX, Sense, TRANSFER_BYTES_MAX, UNMAP_BYTES_MAX,
    UNMAP_EXTENTS_MAX,
};

const VENDOR: &[u8; 8] = b"TIDEWATR";
const PRODUCT: &[u8; 16] = b"Volume          ";
const REVISION: &[u8; 4] = b"0001";
const PAGES: [u8; 6] = [0x00, 0x80, 0x83, 0xb0, 0xb1, 0xb2];
const BLOCKS_PER_PHYSICAL: u64 = geometry::BLOCK_BYTES / BLOCK_BYTES;

/// The number of the only target port.
pub(super) const PORT: u16 = 1;

/// The names by which initiators recognise the disk on every path.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    /// The disk's identifier in the format NAA 6. It must never change, because hosts store it.
    pub(crate) id: [u8; 16],
    port_name: String,
}

impl Identity {
    pub(crate) fn new(cluster_id: &str, volume_id: u64, port_name: String) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key("tidewater SCSI disk identifier");
        hasher.update(&volume_id.to_be_bytes()).update(cluster_id.as_bytes());
        let mut id = [0; 16];
        hasher.finalize_xof().fill(&mut id);
        // The format, and the company id 02-54-57, which is locally administered and so belongs to no vendor.
        id[..3].copy_from_slice(&[0x60, 0x25, 0x45]);
        id[3] = 0x70 | id[3] & 0x0f;
        Self { id, port_name }
    }

    /// Returns a page of vital product data.
    pub(super) fn page(&self, code: u8) -> Result<Vec<u8>, Sense> {
        let body = match code {
            0x00 => PAGES.to_vec(),
            0x80 => hex::encode(self.id).into_bytes(),
            0x83 => self.designators(),
            0xb0 => block_limits(),
            // The medium does not rotate.
            0xb1 => [&[0, 1][..], &[0; 58]].concat(),
            // UNMAP and both forms of WRITE SAME free blocks, which then read as zeroes. The disk is thin.
            0xb2 => vec![0, 0xe4, 0x02, 0],
            _ => return Err(Sense::invalid_field(2)),
        };
        Ok([&[0, code], &(body.len() as u16).to_be_bytes(), &body[..]].concat())
    }

    fn designators(&self) -> Vec<u8> {
        let mut list = Vec::new();
        let mut put = |kind: [u8; 2], value: &[u8]| {
            list.put_slice(&[kind[0], kind[1], 0, value.len() as u8]);
            list.put_slice(value);
        };
        // The disk: by its NAA identifier, and by vendor and serial number.
        put([0x01, 0x03], &self.id);
        put([0x02, 0x01], &[VENDOR, hex::encode(self.id).as_bytes()].concat());
        // The port: by number and by name.
        put([0x51, 0x94], &u32::from(PORT).to_be_bytes());
        put([0x53, 0x98], &padded(&self.port_name));
        list
    }
}

/// Terminates `name`, and pads it to a multiple of four bytes.
pub(super) fn padded(name: &str) -> Vec<u8> {
    let mut bytes = name.as_bytes().to_vec();
    bytes.resize((name.len() + 1).next_multiple_of(4), 0);
    bytes
}

/// Returns the standard INQUIRY data.
pub(super) fn standard(is_present: bool) -> Vec<u8> {
    const BYTES: u8 = 96;
    // SAM-5, iSCSI, SPC-4 and SBC-3.
    const STANDARDS: [u16; 4] = [0x00a0, 0x0960, 0x0460, 0x04c0];
    let device_type = if is_present { 0 } else { 0x7f };
    // SPC-4, with hierarchical LUNs and command queuing.
    let mut data = vec![device_type, 0, 0x06, 0x12, BYTES - 5, 0, 0, 0x02];
    data.put_slice(VENDOR);
    data.put_slice(PRODUCT);
    data.put_slice(REVISION);
    data.resize(58, 0);
    data.extend(STANDARDS.into_iter().flat_map(u16::to_be_bytes));
    data.resize(BYTES.into(), 0);
    data
}

fn block_limits() -> Vec<u8> {
    const WRITE_SAME_NEEDS_LENGTH: u8 = 0x01;
    const UNMAP_ALIGNED_AT_ZERO: u32 = 0x8000_0000;
    let blocks = |bytes: u64| (bytes / BLOCK_BYTES) as u32;
    let mut page = vec![WRITE_SAME_NEEDS_LENGTH, COMPARE_BLOCKS_MAX];
    page.put_u16(BLOCKS_PER_PHYSICAL as u16);
    page.put_u32(blocks(TRANSFER_BYTES_MAX));
    // The optimal transfer, and no prefetching.
    page.put_u32(blocks(CHUNK_BYTES));
    page.put_u32(0);
    page.put_u32(blocks(UNMAP_BYTES_MAX));
    page.put_u32(UNMAP_EXTENTS_MAX as u32);
    // The optimal unmap granularity is a chunk, because unmapping part of a chunk frees no space.
    page.put_u32(blocks(CHUNK_BYTES));
    page.put_u32(UNMAP_ALIGNED_AT_ZERO);
    page.put_u64(blocks(FILL_BYTES_MAX).into());
    page.resize(60, 0);
    page
}

/// Answers READ CAPACITY (10) or (16).
pub(super) fn capacity(size_bytes: u64, is_long: bool) -> Vec<u8> {
    const THIN_AND_READS_ZEROES: u8 = 0xc0;
    let last = size_bytes / BLOCK_BYTES - 1;
    let mut data = Vec::new();
    if is_long {
        data.put_u64(last);
        data.put_u32(BLOCK_BYTES as u32);
        data.put_slice(&[0, BLOCKS_PER_PHYSICAL.ilog2() as u8, THIN_AND_READS_ZEROES]);
        data.resize(32, 0);
    } else {
        data.put_u32(last.try_into().unwrap_or(u32::MAX));
        data.put_u32(BLOCK_BYTES as u32);
    }
    data
}
