//! Reads the label of an LVM physical volume, and the current text in its metadata areas.

use bytes::{Buf as _, Bytes};
use tidewater_client::BlockDevice;

use crate::{
    error::Result,
    partition::{Partition, table::read_range},
};

/// The size of the label and of a metadata area's header, whatever the disk's sector size.
const HEADER_BYTES: usize = 512;
/// The label is in one of the first four sectors.
const LABEL_SECTORS: usize = 4;
const AREAS_MAX: usize = 2;
pub(super) const AREA_MAGIC: &[u8] = b" LVM2 x[5A%r0N*>";
/// The flag of a metadata area that LVM no longer updates.
const AREA_IGNORED: u32 = 1;
/// Enough for about 10,000 logical volumes.
const TEXT_BYTES_MAX: u64 = 4 << 20;

/// LVM's CRC-32, which has its own initial value and no final inversion.
pub(super) fn checksum(data: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(!0xf597_a6cf);
    hasher.update(data);
    !hasher.finalize()
}

pub(crate) struct Label {
    /// The physical volume's UUID, without hyphens.
    pub(super) id: String,
    /// The offsets of the metadata areas within the partition.
    areas: Vec<u64>,
}

impl Label {
    /// Finds the label in the start of a partition.
    pub(crate) fn find(head: &[u8]) -> Option<Self> {
        head.as_chunks().0.iter().take(LABEL_SECTORS).find_map(Self::parse)
    }

    fn parse(sector: &[u8; HEADER_BYTES]) -> Option<Self> {
        let is_valid = sector.starts_with(b"LABELONE")
            && sector[24..32] == *b"LVM2 001"
            && (&sector[16..]).get_u32_le() == checksum(&sector[20..]);
        let header = sector.get((&sector[20..]).get_u32_le() as usize..).filter(|_| is_valid)?;
        let id = String::from_utf8_lossy(header.get(..32)?).into_owned();
        // The device's size is followed by two lists of offsets and sizes, each ending in zeroes: data, then metadata.
        let entries = header.get(40..)?.as_chunks::<16>().0.iter();
        let offsets: Vec<_> = entries.map(|entry| (&entry[..]).get_u64_le()).collect();
        let areas = offsets.split(|&offset| offset == 0).nth(1)?;
        Some(Self { id, areas: areas.iter().copied().take(AREAS_MAX).collect() })
    }

    /// The description of the volume group, from the first intact metadata area.
    pub(super) async fn text(
        &self,
        device: &impl BlockDevice,
        partition: Partition,
    ) -> Result<Option<String>> {
        for &offset in &self.areas {
            if let Some(text) = read_area(device, partition, offset).await? {
                return Ok(Some(text));
            }
        }
        Ok(None)
    }
}

async fn read_area(
    device: &impl BlockDevice,
    partition: Partition,
    start: u64,
) -> Result<Option<String>> {
    let read = |offset: u64, len: u64| async move {
        let offset = start.saturating_add(offset);
        if offset.saturating_add(len) > partition.size_bytes {
            return Ok(Bytes::new());
        }
        read_range(device, partition.offset + offset, len).await
    };
    let header = read(0, HEADER_BYTES as u64).await?;
    if header.get(4..20) != Some(AREA_MAGIC) || (&header[..]).get_u32_le() != checksum(&header[4..])
    {
        return Ok(None);
    }
    let mut fields = &header[32..];
    let area_bytes = fields.get_u64_le();
    let offset = fields.get_u64_le();
    let len = fields.get_u64_le();
    let expected = fields.get_u32_le();
    let flags = fields.get_u32_le();
    if flags & AREA_IGNORED != 0 || len > TEXT_BYTES_MAX {
        return Ok(None);
    }
    // The area is a ring, in which the text continues after the header.
    let before_end = len.min(area_bytes.saturating_sub(offset));
    let parts =
        [read(offset, before_end).await?, read(HEADER_BYTES as u64, len - before_end).await?];
    let stored = parts.concat();
    let text = stored.split(|&byte| byte == 0).next().filter(|_| checksum(&stored) == expected);
    Ok(text.map(|text| String::from_utf8_lossy(text).into_owned()))
}
