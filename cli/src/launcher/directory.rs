//! A cluster's temporary directory. It must support `O_DIRECT`, and is removed on drop unless the thread is
//! panicking.

use std::{
    env, fs,
    io::{self, Write},
    path::{Path, PathBuf},
    thread,
};

use rustix::fs::{Mode, OFlags};

use super::ClusterError;
use crate::file_system::is_in_memory;

/// Alignment that every disk accepts.
const DIRECT_BYTES: usize = 4096;

/// A temporary directory on a disk.
#[derive(Debug)]
pub struct Folder {
    path: PathBuf,
    keep: bool,
}

impl Folder {
    /// Creates a new directory under `parent`, or under `TMPDIR`.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoDirectIo`] on a tmpfs; [`ClusterError::File`].
    pub fn make(parent: Option<&Path>) -> Result<Self, ClusterError> {
        let parent = parent.map_or_else(env::temp_dir, Path::to_path_buf);
        fs::create_dir_all(&parent).map_err(ClusterError::file(&parent))?;
        check_direct_io(&parent)?;
        let made = tempfile::Builder::new().prefix("tidewater-").tempdir_in(&parent);
        let path = made.map_err(ClusterError::file(&parent))?.keep();
        let path = path.canonicalize().map_err(ClusterError::file(&path))?;
        Ok(Self { path, keep: false })
    }

    /// Absolute path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Leaves the directory behind when dropped.
    pub fn keep(&mut self) {
        self.keep = true;
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if self.keep || thread::panicking() {
            eprintln!("kept: {}", self.path.display());
        } else if let Err(error) = fs::remove_dir_all(&self.path) {
            eprintln!("cannot remove {}: {error}", self.path.display());
        }
    }
}

/// Checks that `folder` is on a disk and supports `O_DIRECT` writes.
///
/// # Errors
///
/// [`ClusterError::NoDirectIo`] if either check fails.
pub fn check_direct_io(folder: &Path) -> Result<(), ClusterError> {
    let refused = || ClusterError::NoDirectIo { folder: folder.to_path_buf() };
    if is_in_memory(folder).map_err(ClusterError::file(folder))? {
        return Err(refused());
    }
    let probe = tempfile::Builder::new().prefix(".tidewater-direct-").tempfile_in(folder);
    let probe = probe.map_err(ClusterError::file(folder))?;
    match write_direct(probe.path()) {
        Ok(()) => Ok(()),
        Err(e) if e.kind() == io::ErrorKind::InvalidInput => Err(refused()),
        Err(e) => Err(ClusterError::file(probe.path())(e)),
    }
}

fn write_direct(path: &Path) -> io::Result<()> {
    let file = rustix::fs::open(path, OFlags::WRONLY | OFlags::DIRECT, Mode::empty())?;
    let room = vec![0_u8; 2 * DIRECT_BYTES];
    let start = room.as_ptr().align_offset(DIRECT_BYTES);
    fs::File::from(file).write_all(&room[start..start + DIRECT_BYTES])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_in_memory_is_refused() {
        let shm = Path::new("/dev/shm");
        if !shm.is_dir() {
            tidewater_proto::testing::skip("no /dev/shm here");
            return;
        }
        assert!(matches!(check_direct_io(shm), Err(ClusterError::NoDirectIo { .. })));
    }

    /// Tests in one process start clusters concurrently.
    #[test]
    fn folders_can_be_made_at_the_same_time() {
        let make = || (0..20).try_for_each(|_| Folder::make(None).map(drop));
        let made: Vec<_> = thread::scope(|scope| {
            let threads: Vec<_> = (0..8).map(|_| scope.spawn(make)).collect();
            threads.into_iter().map(|thread| thread.join().expect("no panic")).collect()
        });
        assert!(made.iter().all(Result::is_ok), "{made:?}");
    }

    #[test]
    fn a_folder_is_removed_with_its_content() {
        let folder = Folder::make(None).expect("a disk");
        let path = folder.path().to_path_buf();
        fs::write(path.join("x"), "y").expect("writable");
        drop(folder);
        assert!(!path.exists());
    }
}
