//! A directory of real files accessed with direct I/O.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, IoSlice},
    ops::Range,
    os::{
        fd::{AsFd, BorrowedFd},
        unix::fs::{FileExt, MetadataExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};

use rustix::fs::{FallocateFlags, OFlags};

use super::{Disk, DiskError, DiskFile, DiskOp, Mode, Part, host, lacks_space, uring_write};
use tidewater_proto::aligned::AlignedBuf;

/// Zeroes written at a time when a file is made, bytes.
const FILL_BYTES: usize = 1 << 20;
/// Maximum buffers per system call (`IOV_MAX`).
const PIECES_MAX: usize = 1024;
/// Suffix of a file that is still being created.
const UNFINISHED: &str = ".new";
/// `O_DSYNC`. rustix defines `OFlags::DSYNC` as `O_SYNC`, with which a write also waits for the file system to commit the
/// file's modification time.
const DATA_SYNC: OFlags = OFlags::from_bits_retain(libc::O_DSYNC.cast_unsigned());

/// Files in one directory, opened with `O_DIRECT`.
#[derive(Debug)]
pub struct RealDisk {
    dir: PathBuf,
    access: Access,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    ReadWrite,
    ReadOnly,
}

#[derive(Debug)]
struct RealFile {
    file: File,
    path: PathBuf,
    /// The sync of a growth has lacked space. The kernel reports lost writes only once, so the next sync must repeat that.
    has_lost_writes: AtomicBool,
}

impl RealFile {
    fn new(file: File, path: PathBuf) -> Self {
        Self { file, path, has_lost_writes: AtomicBool::new(false) }
    }
}

impl RealDisk {
    /// Opens or creates a directory, and removes files left unfinished by a crash.
    pub fn open(dir: impl Into<PathBuf>) -> Result<Self, DiskError> {
        let dir = dir.into();
        let directory = |e| failed(DiskOp::Folder, &dir, e);
        fs::create_dir_all(&dir).map_err(directory)?;
        for name in names(&dir)? {
            if name.ends_with(UNFINISHED) {
                fs::remove_file(dir.join(name)).map_err(directory)?;
            }
        }
        Ok(Self { dir, access: Access::ReadWrite })
    }

    /// Opens a directory read-only.
    pub fn read_only(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into(), access: Access::ReadOnly }
    }

    fn fill(path: &Path, bytes: u64) -> Result<(), DiskError> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true);
        let file = RealFile::new(direct(path, OFlags::empty(), options)?, path.to_path_buf());
        host::disable_copy_on_write(&file.file, path)
            .map_err(|e| failed(DiskOp::Create, path, e))?;
        let zeroes = AlignedBuf::zeroed(FILL_BYTES);
        let mut at = 0;
        while at < bytes {
            let take = (bytes - at).min(FILL_BYTES as u64);
            file.write_at(at, &zeroes[..take as usize])?;
            at += take;
        }
        file.sync()
    }
}

impl Disk for RealDisk {
    fn create(&self, name: &str, bytes: u64) -> Result<(), DiskError> {
        if self.access == Access::ReadOnly {
            let denied = io::ErrorKind::PermissionDenied.into();
            return Err(failed(DiskOp::Create, &self.dir.join(name), denied));
        }
        let unfinished = self.dir.join(format!("{name}{UNFINISHED}"));
        if let Err(error) = Self::fill(&unfinished, bytes) {
            // Best effort: `open` removes any leftover file.
            fs::remove_file(&unfinished).ok();
            return Err(error);
        }
        let path = self.dir.join(name);
        let create = |e| failed(DiskOp::Create, &path, e);
        fs::rename(&unfinished, &path).map_err(create)?;
        File::open(&self.dir).and_then(|dir| dir.sync_all()).map_err(create)
    }

    fn open(&self, name: &str, mode: Mode) -> Result<Arc<dyn DiskFile>, DiskError> {
        let path = self.dir.join(name);
        let flags = match mode {
            Mode::Direct => OFlags::empty(),
            Mode::Durable => DATA_SYNC,
        };
        let mut options = OpenOptions::new();
        options.read(true).write(self.access == Access::ReadWrite);
        Ok(Arc::new(RealFile::new(direct(&path, flags, options)?, path)))
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        names(&self.dir)
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        let path = self.dir.join(name);
        if self.access == Access::ReadOnly {
            return Err(failed(DiskOp::Folder, &path, io::ErrorKind::PermissionDenied.into()));
        }
        fs::remove_file(&path).map_err(|e| failed(DiskOp::Folder, &path, e))
    }
}

impl DiskFile for RealFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.file.read_exact_at(buf, offset).map_err(|e| failed(DiskOp::Read, &self.path, e))
    }

    fn write_pieces_at(&self, offset: u64, pieces: &[IoSlice<'_>]) -> Result<(), DiskError> {
        write_pieces(&self.file, offset, pieces).map_err(|e| failed(DiskOp::Write, &self.path, e))
    }

    /// Issues the writes concurrently to keep the drive busy.
    fn write_all_at(&self, parts: &[Part<'_>]) -> Result<(), DiskError> {
        self.write_all_with_progress(parts, &mut || ())
    }

    fn write_all_with_progress(
        &self,
        parts: &[Part<'_>],
        completed: &mut dyn FnMut(),
    ) -> Result<(), DiskError> {
        // A write that fills the file system is cut short without an error. Repeating it finds the cause.
        let is_short = |written: &io::Result<()>| {
            written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WriteZero)
        };
        match uring_write::write_all(&self.file, parts, completed).filter(|w| !is_short(w)) {
            Some(written) => written.map_err(|e| failed(DiskOp::Write, &self.path, e)),
            None => parts.iter().try_for_each(|(at, pieces)| {
                self.write_pieces_at(*at, pieces).inspect(|()| completed())
            }),
        }
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.file.sync_data().map_err(|e| failed(DiskOp::Sync, &self.path, e))?;
        if self.has_lost_writes.swap(false, SeqCst) {
            return Err(DiskError::Full { path: self.path.clone() });
        }
        Ok(())
    }

    fn bytes(&self) -> Result<u64, DiskError> {
        let meta = self.file.metadata().map_err(|e| failed(DiskOp::Open, &self.path, e))?;
        Ok(meta.len())
    }

    fn grow(&self, bytes: u64) -> Result<(), DiskError> {
        let now = self.bytes()?;
        if bytes <= now {
            return Ok(());
        }
        self.reserve(now..bytes)?;
        self.file.sync_all().map_err(|error| {
            self.has_lost_writes.fetch_or(lacks_space(&error), SeqCst);
            failed(DiskOp::Grow, &self.path, error)
        })
    }

    fn punch(&self, range: Range<u64>) -> Result<(), DiskError> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        rustix::fs::fallocate(&self.file, flags, range.start, range.end - range.start)
            .map_err(|e| failed(DiskOp::Write, &self.path, e.into()))
    }

    fn reserve(&self, range: Range<u64>) -> Result<(), DiskError> {
        rustix::fs::fallocate(
            &self.file,
            FallocateFlags::empty(),
            range.start,
            range.end - range.start,
        )
        .map_err(|e| failed(DiskOp::Grow, &self.path, e.into()))
    }

    fn free_bytes(&self) -> Option<u64> {
        // Some FUSE file systems report no figures at all.
        let found = rustix::fs::fstatvfs(&self.file).ok().filter(|found| found.f_blocks > 0)?;
        Some(found.f_bavail.saturating_mul(found.f_frsize))
    }

    fn is_sparse(&self) -> bool {
        !self.file.metadata().is_ok_and(|meta| meta.blocks() * 512 >= meta.len())
    }

    fn check_host(&self) -> Result<(), DiskError> {
        host::check(&self.file, &self.path).map_err(|e| failed(DiskOp::Open, &self.path, e))
    }

    fn direct(&self) -> Option<BorrowedFd<'_>> {
        Some(self.file.as_fd())
    }

    fn directory(&self) -> Option<PathBuf> {
        std::path::absolute(self.path.parent()?).ok()
    }
}

fn write_pieces(file: &File, mut offset: u64, pieces: &[IoSlice<'_>]) -> io::Result<()> {
    for group in pieces.chunks(PIECES_MAX) {
        let mut group = group.to_vec();
        let mut rest = &mut group[..];
        while !rest.is_empty() {
            match rustix::io::pwritev(file, rest, offset) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    offset += written as u64;
                    IoSlice::advance_slices(&mut rest, written);
                }
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

fn direct(path: &Path, flags: OFlags, mut options: OpenOptions) -> Result<File, DiskError> {
    let flags = (OFlags::DIRECT | flags).bits().cast_signed();
    options.custom_flags(flags).open(path).map_err(|e| {
        match e.raw_os_error().map(rustix::io::Errno::from_raw_os_error) {
            Some(rustix::io::Errno::INVAL) => DiskError::NoDirect { path: path.to_path_buf() },
            _ => failed(DiskOp::Open, path, e),
        }
    })
}

fn names(dir: &Path) -> Result<Vec<String>, DiskError> {
    let entries = fs::read_dir(dir).map_err(|e| failed(DiskOp::Folder, dir, e))?;
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry.map_err(|e| failed(DiskOp::Folder, dir, e))?;
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    names.sort_unstable();
    Ok(names)
}

fn failed(op: DiskOp, path: &Path, source: io::Error) -> DiskError {
    let path = path.to_path_buf();
    // Reaching the maximum file size (16 TiB on ext4) also counts as full.
    if op != DiskOp::Read && (lacks_space(&source) || source.kind() == io::ErrorKind::FileTooLarge)
    {
        return DiskError::Full { path };
    }
    DiskError::Io { op, path, source }
}
