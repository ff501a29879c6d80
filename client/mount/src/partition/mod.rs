//! Chooses the partition of a disk image to mount.
//!
//! A mount's block device covers only that partition. So the journal's replay, freezing and unmounting work as for any
//! volume, with either driver, and the kernel needs no support for partition tables.

pub(crate) mod devices;
pub(crate) mod table;
#[cfg(test)]
mod tests;

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};
use tidewater_client::{BlockDevice, BlockDeviceExt as _, DeviceInfo, Io};
use tidewater_proto::units::ByteSize;

use crate::{
    error::{Error, Result},
    file_system::{SIGNATURE_BYTES, has_signature},
};

/// A raw device must attach even while the segment with its table is unavailable.
const SCAN_TIMEOUT: Duration = Duration::from_secs(5);

/// How to treat a volume's MBR or GPT partition table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Partitions {
    /// Uses the entire volume.
    #[default]
    Ignore,
    /// A mount uses the largest partition with a file system, and a raw device gets a device for each partition and is
    /// probed by udev.
    Detect,
    /// A mount uses the partition with this number.
    Select(u32),
}

/// A partition of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Partition {
    /// The number, from 1.
    pub number: u32,
    pub(crate) offset: u64,
    pub(crate) size_bytes: u64,
}

impl fmt::Display for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.number, ByteSize(self.size_bytes))
    }
}

impl Partition {
    /// Turns an operation on the partition into one on its volume. Returns an errno if it exceeds the partition.
    pub(crate) fn translate(self, mut io: Io) -> Result<Io, i32> {
        let bounds = DeviceInfo { size_bytes: self.size_bytes, read_only: false, fast_zero: false };
        io.check(bounds).map_err(|error| error.errno())?;
        match &mut io {
            Io::Read { offset, .. }
            | Io::Write { offset, .. }
            | Io::WriteZeroes { offset, .. }
            | Io::CompareWrite { offset, .. }
            | Io::Extents { offset, .. } => *offset += self.offset,
            Io::Flush => {}
        }
        Ok(io)
    }
}

/// Reads the start of a partition, or of the entire device, as far as a file system's signature can be.
pub(crate) async fn head(
    device: &impl BlockDevice,
    partition: Option<Partition>,
) -> Result<bytes::Bytes> {
    let offset = partition.map_or(0, |partition| partition.offset);
    let size_bytes = partition.map_or(device.info().size_bytes, |partition| partition.size_bytes);
    Ok(device.read_at(offset, size_bytes.min(SIGNATURE_BYTES) as u32).await?)
}

/// Returns the partition to mount, which is `None` for the entire device, and all partitions.
pub(crate) async fn choose(
    device: &impl BlockDevice,
    wanted: Partitions,
) -> Result<(Option<Partition>, Vec<Partition>)> {
    match wanted {
        Partitions::Ignore => Ok((None, Vec::new())),
        // Some file systems keep an earlier table in their first sector, and hybrid ISO images have both.
        Partitions::Detect if has_signature(&head(device, None).await?) => Ok((None, Vec::new())),
        Partitions::Detect => {
            let all = table::read(device).await?;
            Ok((largest_file_system(device, &all).await?, all))
        }
        Partitions::Select(number) => {
            let all = table::read(device).await?;
            match all.iter().find(|partition| partition.number == number) {
                Some(&partition) => Ok((Some(partition), all)),
                None => Err(Error::NoPartition { number, found: all }),
            }
        }
    }
}

async fn largest_file_system(
    device: &impl BlockDevice,
    all: &[Partition],
) -> Result<Option<Partition>> {
    if all.is_empty() {
        return Ok(None);
    }
    let mut candidates = all.to_vec();
    candidates.sort_by_key(|partition| std::cmp::Reverse(partition.size_bytes));
    for partition in candidates {
        if has_signature(&head(device, Some(partition)).await?) {
            return Ok(Some(partition));
        }
    }
    let reason = format!("no partition has a known file system; {}", describe(all));
    Err(Error::with_hint(
        reason,
        "choose one with --partition; LVM and LUKS need a raw device with --partitions",
    ))
}

pub(crate) fn describe(all: &[Partition]) -> String {
    if all.is_empty() {
        return "it is not partitioned".to_owned();
    }
    let described: Vec<_> = all.iter().map(ToString::to_string).collect();
    format!("its partitions are {}", described.join(", "))
}

/// The partitions of a raw device, or `None` if its table cannot be read.
pub(crate) async fn scan(device: &impl BlockDevice) -> Option<Vec<Partition>> {
    let found = tokio::time::timeout(SCAN_TIMEOUT, table::read(device)).await;
    let found = found.unwrap_or_else(|elapsed| Err(Error::Io(elapsed.into())));
    found.inspect_err(|error| tracing::warn!(%error, "cannot read the partition table")).ok()
}
