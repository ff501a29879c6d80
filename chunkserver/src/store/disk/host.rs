//! Checks that the host file system overwrites in place and can preallocate.

use std::{fs::File, io, path::Path};

use rustix::{
    fs::{FallocateFlags, IFlags},
    io::Errno,
};
use tidewater_proto::aligned::ALIGN_BYTES;

const BTRFS_MAGIC: u32 = 0x9123_683e;

/// Returns the file's attributes if overwriting it needs new space.
fn copy_on_write(file: &File) -> Option<IFlags> {
    let is_btrfs = i128::from(rustix::fs::fstatfs(file).ok()?.f_type) == i128::from(BTRFS_MAGIC);
    let flags = is_btrfs.then(|| rustix::fs::ioctl_getflags(file))?.ok()?;
    (!flags.contains(IFlags::NOCOW)).then_some(flags)
}

/// Sets NOCOW on btrfs. The attribute takes effect only on an empty file.
pub(super) fn disable_copy_on_write(file: &File) -> io::Result<()> {
    let Some(flags) = copy_on_write(file) else { return Ok(()) };
    // btrfs refuses NOCOW together with either compression attribute, which the file may have inherited.
    let compression = IFlags::COMPRESSED | IFlags::from_bits_retain(0x400);
    Ok(rustix::fs::ioctl_setflags(file, (flags - compression) | IFlags::NOCOW)?)
}

/// Warns about copy-on-write, and fails if `fallocate` is unsupported. The file's first block must exist.
pub(super) fn check(file: &File, path: &Path) -> io::Result<()> {
    if copy_on_write(file).is_some() {
        tracing::warn!(
            path = %path.display(),
            "overwrites of this copy-on-write file can fill the file system; stop the server and copy the slot and \
             journal files with `cp --reflink=never` into directories marked with `chattr +C`"
        );
    }
    match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, ALIGN_BYTES as u64) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "the file system does not support fallocate; put the device on ext4, XFS or btrfs",
        )),
        // A full file system must not keep the server from serving its data.
        Ok(()) | Err(_) => Ok(()),
    }
}
