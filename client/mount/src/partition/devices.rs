//! Adds and removes the kernel's devices for the partitions of a raw device.

use std::{
    fs::{self, File},
    io,
    path::Path,
    process::Stdio,
};

use tokio::time::timeout;

use super::{Partition, SCAN_TIMEOUT};
use crate::{
    error::{Context as _, Result},
    helper::{Helper, Task},
    sys::ioctl,
    target::{Source, Target, open},
};

// From linux/blkpg.h.
const BLKPG: u32 = 0x1269;
const BLKPG_ADD_PARTITION: u32 = 1;
const BLKPG_DEL_PARTITION: u32 = 2;

/// `struct blkpg_ioctl_arg`.
#[repr(C)]
struct PartitionRequest<'a> {
    operation: u32,
    flags: u32,
    data_bytes: u32,
    data: &'a PartitionData,
}

/// `struct blkpg_partition`.
#[repr(C)]
struct PartitionData {
    offset: u64,
    size_bytes: u64,
    number: u32,
    names: [u8; 128],
}

fn change(device: &File, operation: u32, partition: Partition) -> io::Result<()> {
    let Partition { number, offset, size_bytes } = partition;
    let request = PartitionRequest {
        operation,
        flags: 0,
        data_bytes: size_of::<PartitionData>() as u32,
        data: &PartitionData { offset, size_bytes, number, names: [0; 128] },
    };
    ioctl(device, BLKPG, (&raw const request).expose_provenance()).map(drop)
}

/// Creates the partitions' devices on a kernel that cannot parse their table, as in many microVMs.
pub(crate) fn add(device: &File, partitions: &[Partition]) {
    for &partition in partitions {
        // The kernel refuses a partition that it already has, or that overlaps another.
        drop(change(device, BLKPG_ADD_PARTITION, partition));
    }
}

/// Removes the partitions that the kernel has found on a raw device that must show none.
///
/// A driver whose module has a `max_part`, as `nbd` has by default, cannot be kept from reading the table. `nbd` does so at the
/// first open after a connect or a resize. udev ignores those partitions while they exist.
pub(crate) async fn hide(target: &Target, helper: Helper) {
    let usage = &target.usage;
    // A device of release 0.4.0 records only the partitions that it shows.
    if usage.directory.is_some() || usage.is_scanned || usage.partitions.is_some() {
        return;
    }
    let driver = if target.source.nbd.is_some() { "nbd" } else { "loop" };
    let max_part = fs::read_to_string(format!("/sys/module/{driver}/parameters/max_part"));
    if max_part.is_ok_and(|count| count.trim() == "0") {
        return;
    }
    let task = Task::RemovePartitions(target.source.clone());
    // After the timeout, the helper continues to wait for the table's segment.
    if let Ok(Err(error)) = timeout(SCAN_TIMEOUT, task.run(helper, Stdio::null())).await {
        tracing::warn!(%error, "cannot remove the device's partitions");
    }
}

/// The work of [`Task::RemovePartitions`].
pub(crate) fn remove(source: &Source) -> Result<()> {
    let Some(path) = source.device() else { return Ok(()) };
    let device = open(&path)?;
    // A release may have freed the device for another volume. An open device cannot change.
    if source.device().as_ref() != Some(&path) {
        return Ok(());
    }
    let sys = Path::new("/sys/block").join(path.file_name().unwrap_or_default());
    for child in fs::read_dir(sys)?.flatten() {
        let number = fs::read_to_string(child.path().join("partition")).unwrap_or_default();
        if let Ok(number) = number.trim().parse() {
            change(&device, BLKPG_DEL_PARTITION, Partition { number, offset: 0, size_bytes: 0 })
                .context(format!("remove partition {number}"))?;
        }
    }
    Ok(())
}
