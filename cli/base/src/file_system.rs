//! Checks that data directories are on persistent file systems with enough space.

use std::{io, path::Path};

use tidewater_proto::units::ByteSize;

use crate::failure::{Code, Failure};

/// File systems that keep everything in memory: tmpfs and ramfs, as statfs(2) numbers them. They accept
/// `O_DIRECT` on new kernels, and yet nothing written to them is durable.
const MEMORY_FILE_SYSTEMS: [u32; 2] = [0x0102_1994, 0x8584_58f6];

/// Returns `directory` or its nearest existing ancestor, which determines the file system it will be created on.
///
/// # Errors
///
/// `NotFound` if no ancestor exists.
pub fn existing(directory: &Path) -> io::Result<&Path> {
    // The last ancestor of a relative path is empty and means the current directory.
    let mut above = directory
        .ancestors()
        .map(|path| if path.as_os_str().is_empty() { Path::new(".") } else { path });
    let found = above.find(|path| path.is_dir());
    found.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))
}

/// Returns whether `directory` is on tmpfs or ramfs. The directory must exist.
///
/// # Errors
///
/// Fails if statfs(2) fails.
pub fn is_in_memory(directory: &Path) -> io::Result<bool> {
    let kind = rustix::fs::statfs(directory)?.f_type;
    Ok(MEMORY_FILE_SYSTEMS.contains(&(kind as u32)))
}

/// Rejects a directory on an in-memory file system. The directory need not exist yet.
///
/// # Errors
///
/// `Usage`, also if the file system type cannot be determined.
pub fn check_on_disk(directory: &Path) -> Result<(), Failure> {
    let shown = directory.display();
    match existing(directory).and_then(is_in_memory) {
        Ok(false) => Ok(()),
        Ok(true) => {
            let message = format!("{shown} is on a file system in memory (tmpfs or ramfs)");
            Err(Failure::new(Code::Usage, message)
                .hint("choose a directory on a disk, so that writes survive a reboot"))
        }
        Err(error) => Err(Failure::new(Code::Usage, format!("{shown}: {error}"))),
    }
}

/// Checks that the file system of `directory` has `needed` bytes free for `purpose`. The directory need not exist yet.
///
/// # Errors
///
/// `Usage`, also if the free space cannot be determined.
pub fn check_free_space(directory: &Path, needed: u64, purpose: &str) -> Result<(), Failure> {
    let shown = directory.display();
    let found = existing(directory).and_then(|path| Ok(rustix::fs::statvfs(path)?));
    let found = found.map_err(|error| Failure::new(Code::Usage, format!("{shown}: {error}")))?;
    let free = ByteSize(found.f_bavail * found.f_frsize);
    let needed = ByteSize(needed);
    if free.0 >= needed.0 {
        return Ok(());
    }
    let message = format!("{purpose} needs {needed} of free space, but {shown} has {free}");
    Err(Failure::new(Code::Usage, message)
        .hint("free disk space, or choose another disk with --dir"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_refused_in_memory_and_accepted_on_disk_even_if_missing() {
        let disk = tempfile::tempdir().expect("a directory");
        check_on_disk(disk.path()).expect("on a disk");
        check_on_disk(&disk.path().join("a/b")).expect("will be on a disk");
        check_on_disk(Path::new("not-there/b")).expect("will be below the current directory");
        if !Path::new("/dev/shm").is_dir() {
            tidewater_proto::testing::skip("no /dev/shm here");
            return;
        }
        let memory = tempfile::tempdir_in("/dev/shm").expect("a directory");
        for directory in [memory.path().to_path_buf(), memory.path().join("a/b")] {
            let refused = check_on_disk(&directory).expect_err("in memory");
            assert!(refused.message.contains("in memory"), "{directory:?}: {refused}");
        }
    }
}
