//! FUSE request handlers.

use std::{
    ffi::OsStr,
    io,
    os::unix::fs::PermissionsExt as _,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use fuser::{
    BsdFileFlags, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, InitFlags, KernelConfig, LockOwner, OpenFlags, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request,
    TimeOrNow, WriteFlags,
};
use rustix::fs::{OFlags, Stat};

use super::{
    deferred::{Held, Outcome, When},
    state::DiskState,
};

/// Disables kernel caching of names and attributes, because a power cut changes them.
const NOT_KEPT: Duration = Duration::ZERO;
/// Inode numbers are never reused while the backing file is open, so one generation suffices.
const GENERATION: Generation = Generation(0);
/// Bypass the page cache so that faults apply to every access, and allow parallel writes to a file.
const FLAGS: FopenFlags =
    FopenFlags::FOPEN_DIRECT_IO.union(FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES);

/// `O_DSYNC` of asm-generic/fcntl.h, which `O_SYNC` contains. (`rustix::fs::OFlags::DSYNC` is `O_SYNC`.)
const O_DSYNC: i32 = 0o10_000;

/// A pass-through file system over a backing directory.
#[derive(Clone)]
pub(super) struct Fuse {
    pub(super) state: Arc<Mutex<DiskState>>,
    pub(super) held: Arc<Held>,
}

impl Fuse {
    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock().expect("no panic while held")
    }
}

fn attributes(stat: &Stat) -> FileAttr {
    let time = |seconds: i64, nanos: u64| {
        UNIX_EPOCH + Duration::new(seconds.max(0).cast_unsigned(), nanos as u32)
    };
    let kind = match rustix::fs::FileType::from_raw_mode(stat.st_mode) {
        rustix::fs::FileType::Directory => FileType::Directory,
        _ => FileType::RegularFile,
    };
    FileAttr {
        ino: INodeNo(stat.st_ino),
        size: stat.st_size.cast_unsigned(),
        blocks: stat.st_blocks.cast_unsigned(),
        atime: time(stat.st_atime, stat.st_atime_nsec),
        mtime: time(stat.st_mtime, stat.st_mtime_nsec),
        ctime: time(stat.st_ctime, stat.st_ctime_nsec),
        crtime: UNIX_EPOCH,
        kind,
        perm: (stat.st_mode & 0o7777) as u16,
        nlink: stat.st_nlink as u32,
        uid: stat.st_uid,
        gid: stat.st_gid,
        rdev: 0,
        blksize: stat.st_blksize as u32,
        flags: 0,
    }
}

fn entry(found: io::Result<Stat>, reply: ReplyEntry) {
    match found {
        Ok(stat) => reply.entry(&NOT_KEPT, &attributes(&stat), GENERATION),
        Err(error) => reply.error(error.into()),
    }
}

fn empty(done: io::Result<()>, reply: ReplyEmpty) {
    match done {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error.into()),
    }
}

impl Fuse {
    /// The state stays locked until the reply is queued, here and in `read` and `write`. Otherwise the injector could
    /// release all held replies in between, and this one would be held for ever.
    fn reply_when(
        &self,
        change: impl FnOnce(&mut DiskState) -> (io::Result<()>, When),
        reply: ReplyEmpty,
    ) {
        let mut state = self.state();
        let (done, when) = change(&mut state);
        let answer = move |outcome| match outcome {
            Outcome::Done => empty(done, reply),
            Outcome::Gone => reply.error(Errno::EIO),
        };
        self.held.give(when, Box::new(answer));
    }
}

impl Filesystem for Fuse {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Without this capability direct I/O is synchronous, even through `io_uring`.
        if config.add_capabilities(InitFlags::FUSE_ASYNC_DIO).is_err() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        entry(self.state().tree.look_up(parent.0, name), reply);
    }

    fn forget(&self, _: &Request, inode: INodeNo, lookups: u64) {
        self.state().tree.forget(inode.0, lookups);
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.state().tree.stat(inode.0) {
            Ok(stat) => reply.attr(&NOT_KEPT, &attributes(&stat)),
            Err(error) => reply.error(error.into()),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        inode: INodeNo,
        mode: Option<u32>,
        _: Option<u32>,
        _: Option<u32>,
        size: Option<u64>,
        _: Option<TimeOrNow>,
        _: Option<TimeOrNow>,
        _: Option<SystemTime>,
        _: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        reply: ReplyAttr,
    ) {
        let mut state = self.state();
        let mut change = || {
            if let Some(mode) = mode {
                let mode = std::fs::Permissions::from_mode(mode & 0o7777);
                std::fs::set_permissions(state.tree.link(inode.0)?, mode)?;
            }
            size.map_or(Ok(()), |size| state.truncate(inode.0, size))?;
            state.tree.stat(inode.0)
        };
        match change() {
            Ok(stat) => reply.attr(&NOT_KEPT, &attributes(&stat)),
            Err(error) => reply.error(error.into()),
        }
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        reply: ReplyEntry,
    ) {
        entry(self.state().create_directory(parent.0, name, mode & !umask), reply);
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        empty(self.state().remove(parent.0, name), reply);
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        empty(self.state().remove_directory(parent.0, name), reply);
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        reply: ReplyEmpty,
    ) {
        if !flags.is_empty() {
            return reply.error(Errno::EINVAL);
        }
        empty(self.state().rename((parent.0, name), (new_parent.0, new_name)), reply);
    }

    fn link(
        &self,
        _: &Request,
        inode: INodeNo,
        new_parent: INodeNo,
        new_name: &OsStr,
        reply: ReplyEntry,
    ) {
        entry(self.state().link(inode.0, new_parent.0, new_name), reply);
    }

    fn open(&self, _: &Request, inode: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        match self.state().open(inode.0) {
            Ok(handle) => reply.opened(FileHandle(handle), FLAGS),
            Err(error) => reply.error(error.into()),
        }
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        reply: ReplyCreate,
    ) {
        let exclusive = OFlags::from_bits_retain(flags.cast_unsigned()).contains(OFlags::EXCL);
        match self.state().create(parent.0, name, mode & !umask, exclusive) {
            Ok((stat, handle)) => {
                let attributes = attributes(&stat);
                reply.created(&NOT_KEPT, &attributes, GENERATION, FileHandle(handle), FLAGS);
            }
            Err(error) => reply.error(error.into()),
        }
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let mut state = self.state();
        let (done, when) = state.read(handle.0, offset, size);
        let answer = move |outcome| match (outcome, done) {
            (Outcome::Done, Ok(bytes)) => reply.data(&bytes),
            (Outcome::Done, Err(error)) => reply.error(error.into()),
            (Outcome::Gone, _) => reply.error(Errno::EIO),
        };
        self.held.give(when, Box::new(answer));
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let durable = flags.0 & O_DSYNC != 0;
        let mut state = self.state();
        let (done, when) = state.write(handle.0, offset, data, durable);
        let answer = move |outcome| match (outcome, done) {
            (Outcome::Done, Ok(len)) => reply.written(len),
            (Outcome::Done, Err(error)) => reply.error(error.into()),
            (Outcome::Gone, _) => reply.error(Errno::EIO),
        };
        self.held.give(when, Box::new(answer));
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.state().close(handle.0);
        reply.ok();
    }

    fn fsync(&self, _: &Request, _: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        self.reply_when(|state| state.sync(handle.0), reply);
    }

    fn fsyncdir(&self, _: &Request, inode: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.reply_when(|state| state.sync_directory(inode.0), reply);
    }

    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        empty(self.state().allocate(handle.0, offset, length, mode), reply);
    }

    fn readdir(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let list = || -> io::Result<Vec<_>> {
            let directory = self.state().tree.link(inode.0)?;
            let mut entries = std::fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()?;
            // The kernel resumes by offset, so the order must be stable.
            entries.sort_by_key(std::fs::DirEntry::file_name);
            Ok(entries)
        };
        let entries = match list() {
            Ok(entries) => entries,
            Err(error) => return reply.error(error.into()),
        };
        for (at, entry) in (1..).zip(entries).skip(offset as usize) {
            let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
            let kind = if is_directory { FileType::Directory } else { FileType::RegularFile };
            let number = std::os::unix::fs::DirEntryExt::ino(&entry);
            if reply.add(INodeNo(number), at, kind, entry.file_name()) {
                break;
            }
        }
        reply.ok();
    }

    fn statfs(&self, _: &Request, inode: INodeNo, reply: ReplyStatfs) {
        let found = self.state().tree.fd(inode.0).and_then(|fd| Ok(rustix::fs::fstatvfs(fd)?));
        let left = self.state().space_left();
        match found {
            Ok(all) => reply.statfs(
                all.f_blocks,
                left.map_or(all.f_bfree, |bytes| bytes / all.f_frsize),
                left.map_or(all.f_bavail, |bytes| bytes / all.f_frsize),
                all.f_files,
                all.f_ffree,
                all.f_bsize as u32,
                all.f_namemax as u32,
                all.f_frsize as u32,
            ),
            Err(error) => reply.error(error.into()),
        }
    }
}
