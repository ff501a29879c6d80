//! Mounts a small file system that tests can fill or fail. Needs root.
#![allow(unsafe_code, reason = "shuts a file system down with an ioctl")]

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
    ioctl::{Setter, ioctl, opcode},
};

use crate::tool::{can_mount, command, have, run};

/// `EXT4_IOC_SHUTDOWN` of Linux: from then on every operation on the file system fails, as if its disk were gone.
const SHUTDOWN: rustix::ioctl::Opcode = opcode::read::<u32>(b'X', 125);
/// Shutdown flag that discards unwritten data.
const WITHOUT_FLUSH: u32 = 2;

/// A loop-mounted ext4 file system, unmounted on drop.
pub(crate) struct SmallDisk {
    point: PathBuf,
}

impl SmallDisk {
    /// Whether the required privileges and tools are available.
    pub(crate) fn can_be_had() -> bool {
        can_mount() && have(&["truncate", "mkfs.ext4", "cp", "mount", "umount", "sync"])
    }

    /// Mounts a file system of `size` over an idle directory, preserving the contents.
    pub(crate) fn under(point: PathBuf, size: &str) -> Self {
        let beside = |extension| text(&point.with_extension(extension)).to_owned();
        let image = beside("img");
        let moved = beside("moved");
        run("truncate", &["-s", size, &image]);
        run("mkfs.ext4", &["-q", "-F", "-m", "0", &image]);
        run("cp", &["-a", &format!("{}/.", text(&point)), &moved]);
        // A chunkserver decides anew whether its ballast fits.
        drop(fs::remove_file(Path::new(&moved).join("ballast")));
        run("mount", &["-o", "loop", &image, text(&point)]);
        run("cp", &["-a", &format!("{moved}/."), text(&point)]);
        Self { point }
    }

    /// Consumes all free space with a filler file.
    pub(crate) fn fill(&self) {
        let filler = File::options().create(true).append(true).open(self.filler()).expect("opened");
        for step in [16 << 20, 64 << 10, 1 << 10] {
            let end = || filler.metadata().expect("readable").len();
            let full =
                (0..).find_map(|_| fallocate(&filler, FallocateFlags::empty(), end(), step).err());
            assert_eq!(full, Some(Errno::NOSPC));
        }
        run("sync", &["-f", text(&self.point)]);
    }

    /// Consumes all free inodes with empty files, which [`free_inodes`](Self::free_inodes) removes.
    pub(crate) fn use_up_inodes(&self) {
        let directory = self.point.join("empty-files");
        fs::create_dir_all(&directory).expect("created");
        let refused = (0..u32::MAX).find_map(|n| File::create(directory.join(n.to_string())).err());
        assert_eq!(refused.map(|error| error.kind()), Some(std::io::ErrorKind::StorageFull));
    }

    pub(crate) fn free_inodes(&self) {
        fs::remove_dir_all(self.point.join("empty-files")).expect("removed");
    }

    /// Frees `bytes` by shrinking the filler file.
    pub(crate) fn leave(&self, bytes: u64) {
        let filler = File::options().write(true).open(self.filler()).expect("there");
        let taken = filler.metadata().expect("readable").len();
        filler.set_len(taken - bytes).expect("shortened");
    }

    /// Removes the filler file.
    pub(crate) fn make_room(&self) {
        fs::remove_file(self.filler()).expect("removed");
    }

    /// Makes all further reads and writes fail.
    pub(crate) fn fail(&self) {
        let directory = File::open(&self.point).expect("there");
        // SAFETY: this ioctl reads exactly one `u32` from its argument.
        let failed = unsafe { ioctl(&directory, Setter::<SHUTDOWN, u32>::new(WITHOUT_FLUSH)) };
        failed.expect("ext4 can be shut down");
    }

    fn filler(&self) -> PathBuf {
        self.point.join("filler")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let undone = command("umount", &["-l", text(&self.point)]).status();
        eprintln!("unmounted {}: {undone:?}", self.point.display());
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}
