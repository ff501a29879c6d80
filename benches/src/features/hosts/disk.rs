//! Disks in memory, on which a sync costs nothing: loop devices on a tmpfs.

use std::{
    ffi::CStr,
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context as _;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use crate::{fio, loop_device::LoopDevice};

const DISK_BYTES: u64 = 2_304 << 20;

/// A file system, which is unmounted on drop.
pub(super) struct Mounted(PathBuf);

impl Mounted {
    pub(super) fn tmpfs(directory: PathBuf) -> anyhow::Result<Self> {
        Self::new("tmpfs", "tmpfs", c"size=75%", directory)
    }

    fn new(source: &str, kind: &str, options: &CStr, directory: PathBuf) -> anyhow::Result<Self> {
        fs::create_dir(&directory)?;
        mount(source, &directory, kind, MountFlags::NOATIME, options)
            .with_context(|| format!("cannot mount {source} at {}", directory.display()))?;
        Ok(Self(directory))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if let Err(error) = unmount(&self.0, UnmountFlags::DETACH) {
            eprintln!("cannot unmount {}: {error}", self.0.display());
        }
    }
}

pub(super) struct Disk {
    _file_system: Option<Mounted>,
    pub(super) path: String,
    _open: File,
}

impl Disk {
    pub(super) fn create(image: &Path) -> anyhow::Result<Self> {
        // A loop device that is detached while open lasts until its last user closes it. The kernel therefore frees the
        // memory even if this process is killed.
        let device = LoopDevice::create(image, DISK_BYTES)?;
        // A virtual machine can take longer to provide a new page than a store takes to write it. A disk has no such cost,
        // so all of its memory is touched now, and nothing is discarded later.
        let mut file = File::options().write(true).open(image)?;
        fs::remove_file(image)?;
        io::copy(&mut io::repeat(0).take(DISK_BYTES), &mut file)
            .context("cannot fill a disk in memory; each store needs 7 GiB")?;
        let path = device.path().to_owned();
        Ok(Self { _file_system: None, _open: File::open(&path)?, path })
    }

    /// Mounts a new ext4 at `directory`. Without barriers it sends no flushes, as on a disk without a volatile cache.
    pub(super) fn format(self, directory: PathBuf) -> anyhow::Result<Self> {
        let device = &self.path;
        let options = "-q -m 0 -T largefile -E nodiscard,assume_storage_prezeroed=1";
        fio::run(Command::new("/sbin/mkfs.ext4").args(options.split(' ')).arg(device), &[])?;
        let mounted = Mounted::new(device, "ext4", c"barrier=0", directory)?;
        Ok(Self { _file_system: Some(mounted), ..self })
    }
}
