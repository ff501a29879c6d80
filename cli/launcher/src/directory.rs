//! A cluster's temporary directory. It must support `O_DIRECT`, and is removed on drop unless the thread is
//! panicking.

use std::{
    env, fs,
    io::{self, Write},
    path::{Path, PathBuf},
    thread,
};

use rustix::fs::{Mode, OFlags};
use tidewater_base::file_system::is_in_memory;

use super::ClusterError;

/// Alignment that every disk accepts.
const DIRECT_BYTES: usize = 4096;

/// A temporary directory on a disk.
#[derive(Debug)]
pub struct ScratchDir {
    path: PathBuf,
    keep: bool,
}

impl ScratchDir {
    /// Creates a new directory under `parent`, or under `TMPDIR`.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NoDirectIo`] on a tmpfs; [`ClusterError::File`].
    pub fn create(parent: Option<&Path>) -> Result<Self, ClusterError> {
        let parent = parent.map_or_else(env::temp_dir, Path::to_path_buf);
        fs::create_dir_all(&parent).map_err(ClusterError::file(&parent))?;
        check_direct_io(&parent)?;
        let created = tempfile::Builder::new().prefix("tidewater-").tempdir_in(&parent);
        let path = created.map_err(ClusterError::file(&parent))?.keep();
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

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if self.keep || thread::panicking() {
            eprintln!("kept: {}", self.path.display());
        } else if let Err(error) = fs::remove_dir_all(&self.path) {
            eprintln!("cannot remove {}: {error}", self.path.display());
        }
    }
}

/// Checks that `directory` is on a disk and supports `O_DIRECT` writes.
///
/// # Errors
///
/// [`ClusterError::NoDirectIo`] if either check fails.
pub fn check_direct_io(directory: &Path) -> Result<(), ClusterError> {
    let refused = || ClusterError::NoDirectIo { folder: directory.to_path_buf() };
    if is_in_memory(directory).map_err(ClusterError::file(directory))? {
        return Err(refused());
    }
    let probe = tempfile::Builder::new().prefix(".tidewater-direct-").tempfile_in(directory);
    let probe = probe.map_err(ClusterError::file(directory))?;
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
    fn a_directory_in_memory_is_refused() {
        let shm = Path::new("/dev/shm");
        if !shm.is_dir() {
            tidewater_proto::testing::skip("no /dev/shm here");
            return;
        }
        assert!(matches!(check_direct_io(shm), Err(ClusterError::NoDirectIo { .. })));
    }

    /// Tests in one process start clusters concurrently.
    #[test]
    fn directories_can_be_created_at_the_same_time() {
        let make = || (0..20).try_for_each(|_| ScratchDir::create(None).map(drop));
        let created: Vec<_> = thread::scope(|scope| {
            let threads: Vec<_> = (0..8).map(|_| scope.spawn(make)).collect();
            threads.into_iter().map(|thread| thread.join().expect("no panic")).collect()
        });
        assert!(created.iter().all(Result::is_ok), "{created:?}");
    }

    #[test]
    fn a_directory_is_removed_with_its_content() {
        let directory = ScratchDir::create(None).expect("a disk");
        let path = directory.path().to_path_buf();
        fs::write(path.join("x"), "y").expect("writable");
        drop(directory);
        assert!(!path.exists());
    }
}
