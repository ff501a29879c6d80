//! Chooses the partition or logical volume of a disk image to mount.
//!
//! A mount's block device covers only that part. So the journal's replay, freezing and unmounting work as for any
//! volume, with either driver, and the kernel needs no support for partition tables.

mod choice;
pub(crate) mod devices;
mod lvm;
pub(crate) mod table;
#[cfg(test)]
mod tests;

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};
use tidewater_client::{BlockDevice, BlockDeviceExt as _, DeviceInfo, Io};
use tidewater_proto::units::ByteSize;

pub(crate) use self::choice::choose;
pub use self::lvm::LogicalVolume;
use crate::{
    error::{Error, Result},
    file_system::SIGNATURE_BYTES,
};

/// A raw device must attach even while the segment with its table is unavailable.
const SCAN_TIMEOUT: Duration = Duration::from_secs(5);

/// How to treat a volume's MBR or GPT partition table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Partitions {
    /// Uses the entire volume.
    #[default]
    Ignore,
    /// A mount uses the largest partition or logical volume with a file system, and a raw device gets a device for each partition and is
    /// probed by udev.
    Detect,
    /// A mount uses the partition with this number, or the largest file system among its logical volumes.
    Select(u32),
    /// A read-only mount uses the linear LVM logical volume called `GROUP/VOLUME` or `VOLUME`.
    LogicalVolume(String),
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

/// The partitions of a raw device, or `None` if its table cannot be read.
pub(crate) async fn scan(device: &impl BlockDevice) -> Option<Vec<Partition>> {
    let found = tokio::time::timeout(SCAN_TIMEOUT, table::read(device)).await;
    let found = found.unwrap_or_else(|elapsed| Err(Error::Io(elapsed.into())));
    let table = found
        .inspect_err(|error| tracing::warn!(%error, "cannot read the partition table"))
        .ok()?;
    for partition in table.beyond_end {
        tracing::warn!("skipped partition {partition}, which ends beyond the volume");
    }
    Some(table.partitions)
}
