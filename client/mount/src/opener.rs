//! Finds a process that has a block device open, without opening the device.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, makedev, statx};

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
        let device = device.metadata().ok()?.rdev();
        fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
            let pid = process.file_name().to_str()?.parse().ok()?;
            let descriptors = fs::read_dir(process.path().join("fd")).ok()?.flatten();
            descriptors
                .map(|found| Self { pid, descriptor: found.path(), device })
                .find(Self::is_open)
        })
    }

    /// Whether the descriptor refers to the device now.
    pub(crate) fn is_open(&self) -> bool {
        // This follows the link to the open file, whatever its path. Cached attributes cannot hang on a dead server.
        let found = statx(CWD, &self.descriptor, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE);
        found.is_ok_and(|found| {
            FileType::from_raw_mode(found.stx_mode.into()) == FileType::BlockDevice
                && makedev(found.stx_rdev_major, found.stx_rdev_minor) == self.device
        })
    }
}
