//! Detects a qcow2 image that ends within a mapping table or a compressed cluster.
//!
//! QEMU reads the missing bytes as zeroes, and neither `qemu-img check` nor `qemu-img map` reports them. A compressed
//! cluster has no checksum, so it may still decompress, to other data.

use std::{fs::File, io, os::unix::fs::FileExt as _};

use super::length::big_endian;

const SECTOR_BYTES: u64 = 512;
/// The bits of an L1 entry that hold the offset of an L2 table.
const TABLE_OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
const COMPRESSED: u64 = 1 << 62;
/// The incompatible feature that doubles the size of L2 entries.
const EXTENDED_L2: u64 = 1 << 4;
/// QEMU opens no image with a larger L1 table.
const L1_BYTES_MAX: u64 = 32 << 20;

/// Whether a file of `file_bytes` contains all its mapping tables and compressed clusters.
pub(super) fn is_complete(file: &File, file_bytes: u64) -> io::Result<bool> {
    let read = |offset: u64, len: u64| -> io::Result<Option<Vec<u8>>> {
        if len > 0 && offset.saturating_add(len) > file_bytes {
            return Ok(None);
        }
        let mut data = vec![0; len as usize];
        file.read_exact_at(&mut data, offset).map(|()| Some(data))
    };
    let Some(header) = read(0, 80)? else { return Ok(false) };
    let version = big_endian(&header[4..8]);
    let cluster_bits = big_endian(&header[20..24]);
    let l1_bytes = 8 * big_endian(&header[36..40]);
    if !(9..=21).contains(&cluster_bits) || l1_bytes > L1_BYTES_MAX {
        return Ok(false);
    }
    let is_extended = version > 2 && big_endian(&header[72..80]) & EXTENDED_L2 != 0;
    let Some(l1) = read(big_endian(&header[40..48]), l1_bytes)? else { return Ok(false) };
    let tables = l1.chunks(8).map(|entry| big_endian(entry) & TABLE_OFFSET);
    for offset in tables.filter(|&offset| offset != 0) {
        let Some(l2) = read(offset, 1 << cluster_bits)? else { return Ok(false) };
        let entries = l2.chunks(if is_extended { 16 } else { 8 });
        let mut ends =
            entries.filter_map(|own| compressed_end(big_endian(&own[..8]), cluster_bits));
        if ends.any(|end| end > file_bytes) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The end of the last sector of the cluster that an L2 entry describes, if the cluster is compressed.
fn compressed_end(entry: u64, cluster_bits: u64) -> Option<u64> {
    let offset_bits = 62 - (cluster_bits - 8);
    let first_sector = entry % (1 << offset_bits) / SECTOR_BYTES;
    let further_sectors = (entry % COMPRESSED) >> offset_bits;
    (entry & COMPRESSED != 0).then_some((first_sector + further_sectors + 1) * SECTOR_BYTES)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_image_is_complete_only_up_to_the_last_sector_of_its_compressed_cluster(
            cluster_bits in 9..=14_u64, skipped in 0..512_u64, len in 1..512_u64, cut in 1..2048_u64,
        ) {
            let cluster = 1 << cluster_bits;
            let offset = 3 * cluster + skipped;
            let further_sectors = (skipped + len - 1) / 512;
            let entry = COMPRESSED | further_sectors << (70 - cluster_bits) | offset;
            let file = tempfile::tempfile().unwrap();
            for (at, word) in [(0, 3), (16, cluster_bits), (32, 1), (40, cluster), (cluster, 2 * cluster), (2 * cluster, entry)] {
                file.write_all_at(&word.to_be_bytes(), at).unwrap();
            }
            let file_bytes = (offset + len).next_multiple_of(512);
            file.set_len(file_bytes).unwrap();
            prop_assert!(is_complete(&file, file_bytes).unwrap());
            prop_assert!(!is_complete(&file, file_bytes - cut).unwrap());
        }
    }
}
