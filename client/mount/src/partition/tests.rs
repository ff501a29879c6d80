use bytes::BufMut as _;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_client::MemDevice;

use super::*;

const SIZE: usize = 128 << 10;

fn partition(number: u32, sector: u64, sectors: u64) -> Partition {
    Partition { number, offset: sector * 512, size_bytes: sectors * 512 }
}

/// Writes a boot record. Each entry has a type, a first sector and a length.
fn put_record(image: &mut [u8], sector: usize, entries: &[[u32; 3]]) {
    let record = &mut image[sector * 512..][..512];
    for (slot, entry) in record[446..].chunks_mut(16).zip(entries) {
        slot[4..].copy_from_slice(entry.map(u32::to_le_bytes).as_flattened());
    }
    record[510..].copy_from_slice(&[0x55, 0xaa]);
}

/// The second entry exceeds the disk, and the chain of logical partitions forms a cycle.
fn mbr() -> Vec<u8> {
    let mut image = vec![0; SIZE];
    put_record(&mut image, 0, &[[0x83, 63, 100], [0x83, 200, 57], [0x05, 1, 60]]);
    put_record(&mut image, 1, &[[0x83, 7, 8], [0x05, 1, 50]]);
    put_record(&mut image, 2, &[[0x83, 30, 16], [0x05, 0, 60]]);
    image
}

fn gpt(sector_bytes: usize) -> Vec<u8> {
    let mut image = vec![0; SIZE];
    put_record(&mut image, 0, &[[0xee, 1, u32::MAX]]);
    let mut header = &mut image[sector_bytes..];
    header.put_slice(b"EFI PART\0\0\x01\0");
    header.put_u32_le(92);
    header.put_bytes(0, 56);
    header.put_u64_le(2);
    header.put_u32_le(4);
    header.put_u32_le(128);
    let mut third = &mut image[2 * sector_bytes + 256..];
    third.put_bytes(1, 32);
    third.put_u64_le(8);
    third.put_u64_le(23);
    put_checksums(&mut image, sector_bytes);
    image.copy_within(sector_bytes..2 * sector_bytes, SIZE - sector_bytes);
    image
}

fn put_checksums(image: &mut [u8], sector_bytes: usize) {
    let of_array = crc32fast::hash(&image[2 * sector_bytes..][..512]);
    let header = &mut image[sector_bytes..][..92];
    (&mut header[88..]).put_u32_le(of_array);
    header[16..20].fill(0);
    let of_header = crc32fast::hash(header);
    (&mut header[16..]).put_u32_le(of_header);
}

async fn device(image: &[u8]) -> MemDevice {
    let device = MemDevice::new(SIZE as u64);
    device.write_at(0, image.to_vec()).await.unwrap();
    device
}

#[tokio::test]
async fn an_mbr_lists_each_partition_within_the_disk_once() {
    let found = table::read(&device(&mbr()).await).await.unwrap();
    assert_eq!(found.partitions, [partition(1, 63, 100), partition(5, 8, 8), partition(6, 32, 16)]);
    assert_eq!(found.beyond_end, [partition(2, 200, 57)]);
}

#[tokio::test]
async fn an_mbr_has_large_sectors_if_only_those_lead_to_file_systems() {
    let mut image = vec![0; SIZE];
    put_record(&mut image, 0, &[[0x83, 2, 4], [0x05, 8, 20]]);
    put_record(&mut image, 64, &[[0x83, 2, 16]]);
    let read = async |image: &[u8]| table::read(&device(image).await).await.unwrap().partitions;
    assert_eq!(read(&image).await, [partition(1, 2, 4)]);
    image[10 * 4096..][..4].copy_from_slice(b"XFSB");
    assert_eq!(read(&image).await, [partition(1, 16, 32), partition(5, 80, 128)]);
    image[2 * 512..][..4].copy_from_slice(b"XFSB");
    assert_eq!(read(&image).await, [partition(1, 2, 4)]);
}

#[tokio::test]
async fn a_gpt_survives_a_corrupt_header_and_reports_corrupt_entries() {
    for (sector_bytes, expected) in [(512, partition(3, 8, 16)), (4096, partition(3, 64, 128))] {
        let mut image = gpt(sector_bytes);
        assert_eq!(table::read(&device(&image).await).await.unwrap().partitions, [expected]);
        image[sector_bytes + 72] ^= 1;
        assert_eq!(table::read(&device(&image).await).await.unwrap().partitions, [expected]);
        image[2 * sector_bytes + 256 + 32] ^= 1;
        table::read(&device(&image).await).await.unwrap_err();
    }
}

#[tokio::test]
async fn a_mutated_table_never_leads_outside_the_disk() {
    for seed in 0..2000 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut image = if seed % 2 == 0 { mbr() } else { gpt(512) };
        for _ in 0..random.random_range(1..12) {
            let field = &mut image[random.random_range(446..1530)..][..random.random_range(1..9)];
            field.fill([0, 0xff, random.random()][random.random_range(0..3)]);
        }
        put_checksums(&mut image, 512);
        let found = table::read(&device(&image[..2048]).await).await;
        assert!(!matches!(found, Err(Error::Block(_))), "seed {seed}");
        for Partition { offset, size_bytes, .. } in
            found.into_iter().flat_map(|table| table.partitions)
        {
            assert!(offset > 0 && offset + size_bytes <= SIZE as u64, "seed {seed}");
        }
    }
}

#[tokio::test]
async fn the_default_is_the_largest_file_system() {
    let mut image = mbr();
    choose(&device(&image).await, &Partitions::Detect).await.unwrap_err();
    for (sector, expected) in [(8, Some(5)), (32, Some(6)), (0, None)] {
        image[sector * 512..][..4].copy_from_slice(b"XFSB");
        let chosen = choose(&device(&image).await, &Partitions::Detect).await.unwrap();
        assert_eq!(chosen.partition.map(|partition| partition.number), expected);
        let is_named = chosen.notes().iter().any(|note| note.contains("skipped partition 2"));
        assert_eq!(is_named, expected.is_some());
    }
}

#[test]
fn io_stays_within_its_partition() {
    let discard = |offset, len| Io::WriteZeroes { offset, len, discard: true, fua: false };
    assert_eq!(partition(1, 2, 8).translate(discard(512, 3584)), Ok(discard(1536, 3584)));
    partition(1, 2, 8).translate(discard(512, 4096)).unwrap_err();
}
