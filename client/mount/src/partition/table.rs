//! Parses MBR and GPT partition tables. Partitions have the numbers that Linux gives them.

use bytes::{Buf as _, Bytes};
use tidewater_client::{BlockDevice, BlockDeviceExt as _};
use tidewater_proto::geometry::SECTOR_BYTES;

use super::{Partition, head, lvm::label::Label};
use crate::{
    error::{Error, Result},
    file_system::has_signature,
};

const LARGE_SECTOR_BYTES: u64 = 4096;
const LUKS_MAGIC: &[u8] = b"LUKS\xba\xbe";
const MBR_PROTECTIVE: u8 = 0xee;
const MBR_EXTENDED: [u8; 3] = [0x05, 0x0f, 0x85];
const FIRST_LOGICAL: u32 = 5;
/// The limit of Linux.
const NUMBER_MAX: u32 = 255;
const GPT_HEADER_BYTES_MIN: usize = 92;
const GPT_ENTRY_BYTES: usize = 128;
const GPT_ARRAY_BYTES_MAX: u64 = 1 << 20;

/// The entries of a partition table.
#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) partitions: Vec<Partition>,
    /// The partitions that do not fit the device, as in a truncated image.
    pub(crate) beyond_end: Vec<Partition>,
}

impl Table {
    fn new(device: &impl BlockDevice, entries: Vec<Partition>) -> Self {
        let entries = entries.into_iter().filter(|entry| entry.offset > 0);
        let (partitions, beyond_end) =
            entries.partition(|entry| fits(device, entry.offset, entry.size_bytes));
        Self { partitions, beyond_end }
    }

    /// The number of partitions that start with a known header.
    async fn recognised(&self, device: &impl BlockDevice) -> usize {
        let mut count = 0;
        for &partition in &self.partitions {
            let head = head(device, Some(partition)).await.unwrap_or_default();
            count += usize::from(
                has_signature(&head)
                    || head.starts_with(LUKS_MAGIC)
                    || Label::find(&head).is_some(),
            );
        }
        count
    }
}

/// Reads the partition table, which is empty if there is none.
pub(crate) async fn read(device: &impl BlockDevice) -> Result<Table> {
    let entries = mbr_entries(device, 0, SECTOR_BYTES).await?;
    if entries.iter().any(|entry| entry.kind == MBR_PROTECTIVE) {
        return Ok(Table::new(device, read_gpt(device).await?));
    }
    let small = Table::new(device, read_mbr(device, SECTOR_BYTES).await?);
    // An MBR does not record its sector size, so the partitions' contents decide.
    let large = Table::new(device, read_mbr(device, LARGE_SECTOR_BYTES).await?);
    let in_large = large.recognised(device).await;
    Ok(if in_large > 0 && in_large > small.recognised(device).await { large } else { small })
}

fn fits(device: &impl BlockDevice, offset: u64, len: u64) -> bool {
    len > 0 && offset.saturating_add(len) <= device.info().size_bytes
}

/// Returns no data if a table points outside the device.
pub(super) async fn read_range(device: &impl BlockDevice, offset: u64, len: u64) -> Result<Bytes> {
    if !fits(device, offset, len) {
        return Ok(Bytes::new());
    }
    let lead = offset % SECTOR_BYTES;
    let sectors =
        device.read_at(offset - lead, (lead + len).next_multiple_of(SECTOR_BYTES) as u32).await?;
    Ok(sectors.slice(lead as usize..(lead + len) as usize))
}

struct MbrEntry {
    kind: u8,
    /// In an extended partition, the offset is relative.
    partition: Partition,
}

impl MbrEntry {
    fn is_extended(&self) -> bool {
        MBR_EXTENDED.contains(&self.kind)
    }
}

/// The used entries of the boot record at `offset`.
async fn mbr_entries(
    device: &impl BlockDevice,
    offset: u64,
    sector_bytes: u64,
) -> Result<Vec<MbrEntry>> {
    let sector = read_range(device, offset, SECTOR_BYTES).await?;
    let Some(record) = sector.strip_suffix(&[0x55, 0xaa]) else { return Ok(Vec::new()) };
    let slots = record[446..].as_chunks::<16>().0;
    // A file system's boot sector has the same signature, but code in place of the boot flags.
    if slots.iter().any(|slot| !matches!(slot[0], 0 | 0x80)) {
        return Ok(Vec::new());
    }
    let entries = slots.iter().zip(1..).map(|(slot, number)| {
        let offset = u64::from((&slot[8..]).get_u32_le()) * sector_bytes;
        let size_bytes = u64::from((&slot[12..]).get_u32_le()) * sector_bytes;
        MbrEntry { kind: slot[4], partition: Partition { number, offset, size_bytes } }
    });
    Ok(entries.filter(|entry| entry.partition.size_bytes > 0).collect())
}

async fn read_mbr(device: &impl BlockDevice, sector_bytes: u64) -> Result<Vec<Partition>> {
    let entries = mbr_entries(device, 0, sector_bytes).await?;
    let primary = entries.iter().filter(|entry| !entry.is_extended());
    let mut partitions: Vec<_> = primary.map(|entry| entry.partition).collect();
    let Some(extended) = entries.iter().find(|entry| entry.is_extended()) else {
        return Ok(partitions);
    };
    let mut record = extended.partition.offset;
    let mut number = FIRST_LOGICAL;
    // A corrupt chain may form a cycle.
    let mut visited = vec![0];
    while !visited.contains(&record) && visited.len() as u32 <= NUMBER_MAX - FIRST_LOGICAL {
        visited.push(record);
        let entries = mbr_entries(device, record, sector_bytes).await?;
        if let Some(logical) = entries.iter().find(|entry| !entry.is_extended()) {
            let offset = record + logical.partition.offset;
            partitions.push(Partition { number, offset, ..logical.partition });
            number += 1;
        }
        let Some(link) = entries.iter().find(|entry| entry.is_extended()) else { break };
        record = extended.partition.offset + link.partition.offset;
    }
    Ok(partitions)
}

async fn read_gpt(device: &impl BlockDevice) -> Result<Vec<Partition>> {
    for sector_bytes in [SECTOR_BYTES, LARGE_SECTOR_BYTES] {
        let last_sector = device.info().size_bytes.saturating_sub(sector_bytes);
        for offset in [sector_bytes, last_sector] {
            let sector = read_range(device, offset, sector_bytes).await?;
            let Some(array) = GptArray::of_header(&sector) else { continue };
            let stored = read_range(device, array.offset, array.size_bytes).await?;
            if crc32fast::hash(&stored) == array.checksum {
                let entries = stored.as_chunks().0.iter().zip(1..=NUMBER_MAX);
                let parse = |(entry, number)| gpt_partition(entry, number, sector_bytes);
                return Ok(entries.filter_map(parse).collect());
            }
        }
    }
    let hint = "repair it with gdisk, on the raw device of a clone or of a restored volume";
    Err(Error::with_hint("its GPT partition table is corrupt", hint))
}

/// The array of partition entries, as a GPT header describes it.
struct GptArray {
    offset: u64,
    size_bytes: u64,
    checksum: u32,
}

impl GptArray {
    fn of_header(sector: &[u8]) -> Option<Self> {
        if !sector.starts_with(b"EFI PART") {
            return None;
        }
        let word = |at: usize| (&sector[at..]).get_u32_le();
        let header = sector.get(..word(12) as usize)?;
        if header.len() < GPT_HEADER_BYTES_MIN || word(84) as usize != GPT_ENTRY_BYTES {
            return None;
        }
        // The checksum covers the header with zeroes in place of itself.
        let checksum = crc32fast::hash(&[&header[..16], &[0; 4], &header[20..]].concat());
        let offset = (&header[72..]).get_u64_le().checked_mul(sector.len() as u64)?;
        let size_bytes = u64::from(word(80)) * GPT_ENTRY_BYTES as u64;
        let is_valid = checksum == word(16) && size_bytes <= GPT_ARRAY_BYTES_MAX;
        is_valid.then_some(Self { offset, size_bytes, checksum: word(88) })
    }
}

fn gpt_partition(
    entry: &[u8; GPT_ENTRY_BYTES],
    number: u32,
    sector_bytes: u64,
) -> Option<Partition> {
    let is_used = entry[..16] != [0; 16];
    let first = (&entry[32..]).get_u64_le();
    let last = (&entry[40..]).get_u64_le();
    let offset = first.checked_mul(sector_bytes)?;
    let size_bytes = last.checked_sub(first)?.checked_add(1)?.checked_mul(sector_bytes)?;
    is_used.then_some(Partition { number, offset, size_bytes })
}
