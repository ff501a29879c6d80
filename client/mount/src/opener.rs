//! Finds a process that has a block device or one of its partitions open, without opening the device.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, major, makedev, minor, statx};

/// A descriptor of a block device.
pub(crate) struct Opener {
    pub(crate) pid: u32,
    /// The descriptor's link under `/proc`.
    descriptor: PathBuf,
    /// The device's number.
    device: u64,
}

impl Opener {
    pub(crate) fn find(device: &Path) -> Option<Self> {
        let devices = with_partitions(device.metadata().ok()?.rdev());
        fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
            let pid = process.file_name().to_str()?.parse().ok()?;
            let descriptors = fs::read_dir(process.path().join("fd")).ok()?.flatten();
            descriptors.map(|found| found.path()).find_map(|descriptor| {
                let device = device_of(&descriptor).filter(|device| devices.contains(device))?;
                Some(Self { pid, descriptor, device })
            })
        })
    }

    /// Whether the descriptor refers to the device now.
    pub(crate) fn is_open(&self) -> bool {
        device_of(&self.descriptor) == Some(self.device)
    }
}

/// Returns the device number (`dev_t`) of an open file, or `None` unless it is a block device.
fn device_of(descriptor: &Path) -> Option<u64> {
    // This follows the link to the open file, whatever its path. Cached attributes cannot hang on a dead server.
    let found = statx(CWD, descriptor, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).ok()?;
    let is_device = FileType::from_raw_mode(found.stx_mode.into()) == FileType::BlockDevice;
    is_device.then(|| makedev(found.stx_rdev_major, found.stx_rdev_minor))
}

/// The numbers of a device and of its partitions.
fn with_partitions(device: u64) -> Vec<u64> {
    let children = fs::read_dir(format!("/sys/dev/block/{}:{}", major(device), minor(device)));
    let partitions = children.into_iter().flatten().flatten().filter_map(|child| {
        let number = fs::read_to_string(child.path().join("dev")).ok()?;
        let (major, minor) = number.trim().split_once(':')?;
        Some(makedev(major.parse().ok()?, minor.parse().ok()?))
    });
    partitions.chain([device]).collect()
}
