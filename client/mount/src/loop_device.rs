//! Loop devices on the files of the FUSE driver. The process that serves a file must never open its device.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
};

use rustix::fs::{Mode, OFlags, major, minor};

use crate::{
    partition::{self, Partition},
    sys::ioctl,
};

// From linux/loop.h.
const LOOP_CTL_GET_FREE: u32 = 0x4c82;
const LOOP_CLR_FD: u32 = 0x4c01;
const LOOP_SET_CAPACITY: u32 = 0x4c07;
const LOOP_CONFIGURE: u32 = 0x4c0a;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
const LO_FLAGS_PARTSCAN: u32 = 8;
const LO_FLAGS_DIRECT_IO: u32 = 16;
/// Another process may take a free loop device first.
const LOOP_TRIES: usize = 64;

/// `struct loop_config`, with the fields that stay zero as padding.
#[repr(C, align(8))]
struct LoopConfig {
    fd: u32,
    block_size: u32,
    before_flags: [u8; 52],
    flags: u32,
    after_flags: [u8; 240],
}

/// Attaches a loop device to the file `name` in the directory that is this process's standard input. With
/// `autoclear`, the kernel frees the device when its last user, such as the returned file, is gone. With
/// `partitions`, it also reads the partition table, and removes the partitions' devices together with this one.
pub(crate) fn attach(
    name: &str,
    read_only: bool,
    autoclear: bool,
    partitions: Option<&[Partition]>,
) -> io::Result<(File, PathBuf)> {
    let access = if read_only { OFlags::RDONLY } else { OFlags::RDWR };
    let file = rustix::fs::openat(io::stdin(), name, access | OFlags::CLOEXEC, Mode::empty())?;
    let config = LoopConfig {
        fd: file.as_raw_fd() as u32,
        block_size: 512,
        before_flags: [0; 52],
        flags: LO_FLAGS_DIRECT_IO
            | if autoclear { LO_FLAGS_AUTOCLEAR } else { 0 }
            | if partitions.is_some() { LO_FLAGS_PARTSCAN } else { 0 },
        after_flags: [0; 240],
    };
    let control = File::open("/dev/loop-control")?;
    for _ in 0..LOOP_TRIES {
        let path = PathBuf::from(format!("/dev/loop{}", ioctl(&control, LOOP_CTL_GET_FREE, 0)?));
        let device = File::options().read(true).write(true).open(&path);
        let configured = device.and_then(|device| {
            ioctl(&device, LOOP_CONFIGURE, (&raw const config).expose_provenance()).map(|_| device)
        });
        match configured {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EBUSY | libc::ENXIO)) => {}
            Err(error) => return Err(error),
            Ok(device) => {
                partition::devices::add(&device, partitions.unwrap_or_default());
                return Ok((device, path));
            }
        }
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    Err(io::ErrorKind::ResourceBusy.into())
}

/// The name of the FUSE file behind a device, given the device's directory in sysfs.
pub(crate) fn backing_file(sys: &Path) -> Option<String> {
    let path = fs::read_to_string(sys.join("loop/backing_file")).ok()?;
    Some(path.split_whitespace().next()?.strip_prefix('/')?.to_owned())
}

/// The sysfs directory of each FUSE file's device at the last scan. Without it, listing the mounts takes quadratic time.
struct Hints(BTreeMap<String, PathBuf>);

impl Hints {
    fn find(
        &mut self,
        root: &Path,
        name: &str,
        file_of: impl Fn(&Path) -> Option<String>,
    ) -> Option<PathBuf> {
        // Any process may free a device and use it for another file.
        if self.0.get(name).and_then(|sys| file_of(sys)).as_deref() != Some(name) {
            let devices = fs::read_dir(root).ok()?.flatten().map(|device| device.path());
            self.0 = devices.filter_map(|sys| Some((file_of(&sys)?, sys))).collect();
        }
        Some(Path::new("/dev").join(self.0.get(name)?.file_name()?))
    }
}

/// The device that is attached to the FUSE file `name`.
pub(crate) fn find(name: &str) -> Option<PathBuf> {
    static HINTS: Mutex<Hints> = Mutex::new(Hints(BTreeMap::new()));
    HINTS.lock().unwrap_or_else(PoisonError::into_inner).find(
        Path::new("/sys/block"),
        name,
        backing_file,
    )
}

/// Whether the block device with this number is attached to the FUSE file `name`.
pub(crate) fn is_attached(device: u64, name: &str) -> bool {
    let sys = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    backing_file(Path::new(&sys)).as_deref() == Some(name)
}

/// Creates a read-only loop device on top of `device`.
pub(crate) fn attach_view(device: &Path) -> io::Result<PathBuf> {
    // An absolute name does not depend on the standard input.
    Ok(attach(&device.to_string_lossy(), true, false, None)?.1)
}

/// The device that [`attach_view`] has created for `device`.
pub(crate) fn find_view(device: &Path) -> Option<PathBuf> {
    let name = device.file_name()?.to_str()?;
    let is_view = |sys: &Path| {
        // The path loses its directory when the mount namespace in which it was opened ends.
        backing_file(sys).is_some_and(|file| file.strip_prefix("dev/").unwrap_or(&file) == name)
            && fs::read_to_string(sys.join("ro")).is_ok_and(|flag| flag.trim() == "1")
    };
    let found = fs::read_dir("/sys/block").ok()?.flatten().find(|found| is_view(&found.path()));
    Some(Path::new("/dev").join(found?.file_name()))
}

/// Makes the device as large as its file.
pub(crate) fn resize(device: &File) -> io::Result<()> {
    ioctl(device, LOOP_SET_CAPACITY, 0).map(drop)
}

/// Frees the device when it is closed for the last time.
pub(crate) fn detach(device: &File) -> io::Result<()> {
    ioctl(device, LOOP_CLR_FD, 0).map(drop)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_known_device_costs_one_read_and_a_reused_one_is_noticed() {
        let root = tempfile::tempdir().unwrap();
        let reads = Cell::new(0);
        let mut hints = Hints(BTreeMap::new());
        let attach =
            |index, name: &str| fs::write(root.path().join(format!("loop{index}")), name).unwrap();
        let mut find = |name: &str| {
            hints.find(root.path(), name, |sys| {
                reads.set(reads.get() + 1);
                fs::read_to_string(sys).ok()
            })
        };
        for index in 0..50 {
            attach(index, &format!("file{index}"));
        }
        for index in 0..50 {
            assert_eq!(find(&format!("file{index}")), Some(format!("/dev/loop{index}").into()));
        }
        assert_eq!(reads.get(), 50 + 49);
        attach(7, "other");
        assert_eq!([find("file7"), find("other")], [None, Some("/dev/loop7".into())]);
    }
}
