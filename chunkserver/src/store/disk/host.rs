//! Checks that the host file system overwrites in place and can preallocate.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

use rustix::{
    fs::{FallocateFlags, IFlags},
    io::Errno,
};
use tidewater_proto::{aligned::ALIGN_BYTES, file_system::CopyOnWrite};

/// Returns the attributes of a file on btrfs that lacks NOCOW.
fn copy_on_write(file: &File, path: &Path) -> Option<IFlags> {
    let is_btrfs = CopyOnWrite::of(path) == Some(CopyOnWrite::Btrfs);
    let flags = is_btrfs.then(|| rustix::fs::ioctl_getflags(file))?.ok()?;
    (!flags.contains(IFlags::NOCOW)).then_some(flags)
}

/// Whether overwriting the files in `directory` takes free space.
pub(in crate::store) fn overwrites_need_space(directory: &Path) -> bool {
    let is_copied = |path: &Path| {
        File::open(path).is_ok_and(|file| {
            copy_on_write(&file, path).is_some()
                || super::shared_extents::has_any(&file).unwrap_or(false)
        })
    };
    match CopyOnWrite::of(directory) {
        None => false,
        Some(CopyOnWrite::Zfs | CopyOnWrite::Bcachefs) => true,
        Some(CopyOnWrite::Btrfs) => fs::read_dir(directory)
            .into_iter()
            .flatten()
            .flatten()
            .any(|file| is_copied(&file.path())),
    }
}

/// Sets NOCOW on btrfs. The attribute takes effect only on an empty file.
pub(super) fn disable_copy_on_write(file: &File, path: &Path) -> io::Result<()> {
    let Some(flags) = copy_on_write(file, path) else { return Ok(()) };
    // btrfs refuses NOCOW together with either compression attribute, which the file may have inherited.
    let compression = IFlags::COMPRESSED | IFlags::from_bits_retain(0x400);
    Ok(rustix::fs::ioctl_setflags(file, (flags - compression) | IFlags::NOCOW)?)
}

/// Warns about copy-on-write, and fails if `fallocate` is unsupported. The file's first block must exist.
pub(super) fn check(file: &File, path: &Path) -> io::Result<()> {
    if copy_on_write(file, path).is_some() {
        tracing::warn!(
            path = %path.display(),
            "overwrites of this copy-on-write file can fill the file system; stop the server and copy the slot and \
             journal files with `cp --reflink=never` into directories marked with `chattr +C`"
        );
    } else if let Some(kind) = CopyOnWrite::of(path) {
        tracing::info!(path = %path.display(), "{}", kind.advice());
    }
    match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, ALIGN_BYTES as u64) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "the file system does not support fallocate; put the device on ext4, XFS, btrfs or ZFS 2.0 and later",
        )),
        // A full file system must not keep the server from serving its data.
        Ok(()) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// A mounted file system, unmounted on drop.
    struct Mounted(tempfile::TempDir);

    impl Mounted {
        /// Runs `script` in a new directory to mount its subdirectory `m`. That needs root and kernel support.
        fn by(script: &str) -> Option<Self> {
            let dir = tempfile::tempdir().unwrap();
            std::fs::create_dir(dir.path().join("m")).unwrap();
            let ran = Command::new("sh").args(["-c", script]).current_dir(&dir).output().unwrap();
            if !ran.status.success() {
                tidewater_proto::testing::skip_on_this_kernel(&format!(
                    "{script}: {}",
                    String::from_utf8_lossy(&ran.stderr)
                ));
            }
            ran.status.success().then(|| Self(dir))
        }

        fn create(&self) -> File {
            File::create(self.0.path().join("m/file")).unwrap()
        }
    }

    impl Drop for Mounted {
        fn drop(&mut self) {
            drop(Command::new("umount").arg(self.0.path().join("m")).status());
        }
    }

    #[test]
    fn a_file_system_without_fallocate_is_refused() {
        check(&tempfile::tempfile().unwrap(), Path::new("file")).unwrap();
        let Some(ramfs) = Mounted::by("mount -t ramfs none m") else { return };
        let refused = check(&ramfs.create(), Path::new("file")).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::Unsupported);
    }

    #[test]
    fn copy_on_write_is_disabled_on_btrfs_until_blocks_are_shared() {
        let script = "truncate -s 128M image && mkfs.btrfs -q image && mount -o loop image m";
        let Some(btrfs) = Mounted::by(script) else { return };
        let file = btrfs.create();
        let path = btrfs.0.path().join("m/file");
        assert!(copy_on_write(&file, &path).is_some());
        disable_copy_on_write(&file, &path).unwrap();
        assert!(copy_on_write(&file, &path).is_none());

        let directory = path.parent().unwrap();
        fs::write(&path, vec![1; 1 << 20]).and_then(|()| file.sync_all()).unwrap();
        assert!(!overwrites_need_space(directory));
        let mut snapshot = Command::new("btrfs");
        snapshot
            .args(["-q", "subvolume", "snapshot", "-r", ".", "snapshot"])
            .current_dir(directory);
        assert!(snapshot.status().unwrap().success());
        assert!(super::super::shared_extents::has_any(&file).unwrap());
        assert!(overwrites_need_space(directory));
    }
}
