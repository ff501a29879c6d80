//! The store's file-system interface: named, preallocated files with block-aligned I/O.

mod host;
mod real;
mod shared_extents;
mod sim;
mod uring_write;

use std::{
    fmt,
    io::{self, IoSlice},
    ops::Range,
    os::fd::BorrowedFd,
    path::PathBuf,
    sync::Arc,
};

use rustix::io::Errno;

pub(super) use host::overwrites_need_space;
pub use real::RealDisk;
pub(crate) use sim::Tick;
pub use sim::{Keep, SimClock, SimDisk};

/// The disk operation that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskOp {
    /// Make a file of zeroes.
    Create,
    /// Open a file.
    Open,
    /// Read bytes.
    Read,
    /// Write bytes.
    Write,
    /// Make written bytes durable.
    Sync,
    /// Make a file longer.
    Grow,
    /// List or remove files.
    Folder,
}

impl fmt::Display for DiskOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Create => "create",
            Self::Open => "open",
            Self::Read => "read",
            Self::Write => "write",
            Self::Sync => "sync",
            Self::Grow => "grow",
            Self::Folder => "list or remove in",
        })
    }
}

/// A failed disk operation. After a failed write, sync or grow, the range's content is unknown. The device must not be
/// used again, unless it is only [full](Self::Full).
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The disk has not responded. The operation may still take effect.
    #[error("the disk does not respond")]
    Abandoned,
    /// The file system under the directory cannot bypass the page cache.
    #[error("{path}: the file system cannot do direct I/O (is it tmpfs?)")]
    NoDirect {
        /// File that could not be opened with `O_DIRECT`.
        path: PathBuf,
    },
    /// The file system or a quota is exhausted, which fails even overwrites on a copy-on-write file system. A write may
    /// have taken partial effect, and a sync may have dropped every unsynced write of the file.
    #[error("{path}: no space left on the file system")]
    Full {
        /// The file involved.
        path: PathBuf,
    },
    /// Any other I/O error.
    #[error("{op} {path}")]
    Io {
        /// The failed operation.
        op: DiskOp,
        /// The file involved.
        path: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
}

impl DiskError {
    /// Whether the operation may succeed once the file system has space.
    pub fn lacks_space(&self) -> bool {
        matches!(self, Self::Full { .. })
    }

    /// Whether the disk or its file system is broken, as opposed to full or misconfigured.
    pub fn is_disk_fault(&self) -> bool {
        // A read-only file system is not among these, because its data can still be read.
        const FAULTS: [Errno; 5] =
            [Errno::IO, Errno::NXIO, Errno::NODEV, Errno::UCLEAN, Errno::BADMSG];
        let Self::Io { source, .. } = self else { return false };
        Errno::from_io_error(source).is_some_and(|errno| FAULTS.contains(&errno))
    }
}

/// Whether `error` is ENOSPC or EDQUOT.
pub(crate) fn lacks_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// How writes to an open file become durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// With the next [`DiskFile::sync`].
    Direct,
    /// When [`DiskFile::write_at`] returns.
    Durable,
}

/// A directory of files.
///
/// Contract, checked for every implementation by `contract`:
///
/// - A created file has the length asked for, reads as zeroes, and is durable when `create`
///   returns; a crash before that leaves no file of that name.
/// - Offsets, lengths and memory are multiples of [`ALIGN_BYTES`](tidewater_proto::aligned::ALIGN_BYTES).
/// - A write is visible to later reads when it returns, and durable as [`Mode`] says. Until then a
///   crash may keep all, none or any 512-byte sectors of it.
pub trait Disk: Send + Sync + fmt::Debug {
    /// Creates a file of `bytes` zeroes, written out so that overwriting it needs no allocation.
    ///
    /// # Errors
    ///
    /// [`DiskError::Full`] and [`DiskError::NoDirect`] leave no file.
    fn create(&self, name: &str, bytes: u64) -> Result<(), DiskError>;

    /// Opens an existing file.
    fn open(&self, name: &str, mode: Mode) -> Result<Arc<dyn DiskFile>, DiskError>;

    /// Names of the files, sorted.
    fn list(&self) -> Result<Vec<String>, DiskError>;

    /// Removes a file. It may reappear after a crash.
    fn remove(&self, name: &str) -> Result<(), DiskError>;
}

/// A file offset and the buffers to write consecutively from it.
pub type Part<'a> = (u64, Vec<IoSlice<'a>>);

/// An open file of a [`Disk`].
pub trait DiskFile: Send + Sync + fmt::Debug {
    /// Fills `buf` from `offset`.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError>;

    /// Writes `pieces` consecutively from `offset`, within the file's length. For crash purposes they form
    /// one write.
    fn write_pieces_at(&self, offset: u64, pieces: &[IoSlice<'_>]) -> Result<(), DiskError>;

    /// Writes `data` at `offset`.
    fn write_at(&self, offset: u64, data: &[u8]) -> Result<(), DiskError> {
        self.write_pieces_at(offset, &[IoSlice::new(data)])
    }

    /// Writes several ranges, in any order.
    fn write_all_at(&self, parts: &[Part<'_>]) -> Result<(), DiskError> {
        parts.iter().try_for_each(|(offset, pieces)| self.write_pieces_at(*offset, pieces))
    }

    /// Like [`write_all_at`](Self::write_all_at), and calls `completed` whenever some of the ranges have been written.
    fn write_all_with_progress(
        &self,
        parts: &[Part<'_>],
        completed: &mut dyn FnMut(),
    ) -> Result<(), DiskError> {
        self.write_all_at(parts).inspect(|()| completed())
    }

    /// Makes all earlier writes durable.
    fn sync(&self) -> Result<(), DiskError>;

    /// Returns the file's length in bytes.
    fn bytes(&self) -> Result<u64, DiskError>;

    /// Makes the file at least `bytes` long, durably. New bytes read as zeroes.
    fn grow(&self, bytes: u64) -> Result<(), DiskError>;

    /// Gives the space of a range back to the file system, if supported. The range's content becomes undefined.
    fn punch(&self, _range: Range<u64>) -> Result<(), DiskError> {
        Ok(())
    }

    /// Allocates space for any holes in a range within the file, without changing the content.
    fn reserve(&self, _range: Range<u64>) -> Result<(), DiskError> {
        Ok(())
    }

    /// The bytes that the file system has left, if known.
    fn free_bytes(&self) -> Option<u64> {
        None
    }

    /// Whether the file may have holes.
    fn is_sparse(&self) -> bool {
        false
    }

    /// Fails if the file system lacks a feature that a slot file needs.
    fn check_host(&self) -> Result<(), DiskError> {
        Ok(())
    }

    /// The file descriptor, if reads may bypass this trait.
    fn direct(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    /// The absolute path of the directory in which another process can open the file, if any.
    fn directory(&self) -> Option<PathBuf> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidewater_proto::aligned::AlignedBuf;

    fn page(byte: u8, pages: usize) -> AlignedBuf {
        let mut buf = AlignedBuf::zeroed(4096 * pages);
        buf.fill(byte);
        buf
    }

    /// The contract of [`Disk`], run against an empty directory.
    fn contract(disk: &dyn Disk) -> Result<(), DiskError> {
        assert!(disk.list()?.is_empty());
        disk.create("a", 16384)?;
        disk.create("b", 4096)?;
        assert_eq!(disk.list()?, ["a", "b"]);
        for mode in [Mode::Direct, Mode::Durable] {
            let file = disk.open("a", mode)?;
            file.write_at(4096, &page(7, 1))?;
            let eight = page(8, 1);
            let nine = page(9, 1);
            let parts = [(12288, vec![IoSlice::new(&nine)]), (8192, vec![IoSlice::new(&eight)])];
            file.write_all_at(&parts)?;
            file.write_pieces_at(8192, &[IoSlice::new(&eight), IoSlice::new(&nine)])?;
            file.sync()?;
        }
        let file = disk.open("a", Mode::Direct)?;
        let mut buf = page(1, 4);
        file.read_at(0, &mut buf)?;
        assert!((0..4).all(|i| buf[i * 4096..][..4096].iter().all(|&b| b == [0, 7, 8, 9][i])));
        file.grow(32768)?;
        assert_eq!(file.bytes()?, 32768);
        file.grow(4096)?;
        assert_eq!(file.bytes()?, 32768, "growing never shrinks");
        file.read_at(16384, &mut buf)?;
        assert!(buf.iter().all(|&b| b == 0), "new bytes are zeroes");
        assert!(matches!(
            disk.open("c", Mode::Direct),
            Err(DiskError::Io { op: DiskOp::Open, .. })
        ));
        disk.remove("a")?;
        assert_eq!(disk.list()?, ["b"]);
        Ok(())
    }

    #[test]
    fn real_disk_keeps_the_contract() -> Result<(), DiskError> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        contract(&RealDisk::open(dir.path().join("disk"))?)
    }

    #[test]
    fn a_durable_file_syncs_its_data_but_not_its_timestamps() -> Result<(), DiskError> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let disk = RealDisk::open(dir.path())?;
        disk.create("journal", 4096)?;
        let file = disk.open("journal", Mode::Durable)?;
        let flags = rustix::fs::fcntl_getfl(file.direct().expect("a descriptor")).expect("flags");
        // `O_SYNC` consists of `O_DSYNC` and one further bit.
        assert_eq!(flags.bits().cast_signed() & libc::O_SYNC, libc::O_DSYNC);
        Ok(())
    }

    #[test]
    fn sim_disk_keeps_the_contract() -> Result<(), DiskError> {
        contract(&SimDisk::new(&SimClock::new(1), "disk"))
    }

    #[test]
    fn a_memory_file_system_is_refused() {
        let Ok(dir) = tempfile::tempdir_in("/dev/shm") else {
            tidewater_proto::testing::skip("no /dev/shm");
            return;
        };
        let created = RealDisk::open(dir.path()).and_then(|disk| disk.create("a", 4096));
        // Newer kernels do direct I/O on tmpfs; then there is nothing to refuse.
        assert!(matches!(created, Ok(()) | Err(DiskError::NoDirect { .. })), "{created:?}");
    }
}
