//! Serves volumes as the files of a FUSE file system that is attached to no directory.

use std::{
    ffi::OsStr,
    fs::File,
    io,
    os::fd::{AsRawFd as _, OwnedFd},
    thread,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo,
    InitFlags, KernelConfig, LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry,
    ReplyOpen, ReplyWrite, Request, Session, SessionACL, WriteFlags,
};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount,
    fsopen,
};
use tidewater_client::{Io, IoDone};
use tokio::{runtime::Handle, sync::oneshot};

use crate::disk::Disk;

/// Prefix of the file names, by which `volume unmount` recognises a loop device.
pub(crate) const PREFIX: &str = "tidewater-";
/// Inode of the first file. The root has inode 1.
const FIRST_FILE: u64 = 2;
/// Attributes never change.
const CACHED: Duration = Duration::from_hours(24);
const IN_FLIGHT_MAX: u16 = 128;

pub(crate) fn name(index: usize) -> String {
    format!("{PREFIX}{index}")
}

/// Returns the root directory, and a receiver that resolves once the root and all files are closed.
pub(crate) fn serve(disks: Vec<Disk>) -> io::Result<(OwnedFd, oneshot::Receiver<()>)> {
    let device = OwnedFd::from(File::options().read(true).write(true).open("/dev/fuse")?);
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let fd = device.as_raw_fd().to_string();
    for (key, value) in [("fd", &*fd), ("rootmode", "40000"), ("user_id", "0"), ("group_id", "0")] {
        fsconfig_set_string(&context, key, value)?;
    }
    fsconfig_create(&context)?;
    let root = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    let files = Files { disks, runtime: Handle::current() };
    let session = Session::from_fd(files, device, SessionACL::All, Config::default())?;
    let (running, ended) = oneshot::channel();
    thread::Builder::new().name("fuse".to_owned()).spawn(move || {
        if let Err(error) = session.run() {
            tracing::debug!(%error, "FUSE session ended");
        }
        drop(running);
    })?;
    Ok((root, ended))
}

struct Files {
    disks: Vec<Disk>,
    runtime: Handle,
}

impl Files {
    fn disk(&self, inode: INodeNo) -> Option<&Disk> {
        self.disks.get(inode.0.checked_sub(FIRST_FILE)? as usize)
    }

    fn attributes(&self, ino: INodeNo) -> FileAttr {
        let size = self.disk(ino).map(|disk| disk.info().size_bytes);
        FileAttr {
            ino,
            size: size.unwrap_or(0),
            blocks: size.unwrap_or(0) / 512,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: if size.is_some() { FileType::RegularFile } else { FileType::Directory },
            perm: 0o700,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        }
    }

    /// Runs `io` without blocking the session's thread, so that requests overlap.
    fn submit(
        &self,
        inode: INodeNo,
        io: Io,
        reply: impl FnOnce(Result<IoDone, Errno>) + Send + 'static,
    ) {
        let Some(disk) = self.disk(inode).cloned() else { return reply(Err(Errno::EISDIR)) };
        self.runtime.spawn(async move {
            reply(disk.submit(io).await.map_err(|error| Errno::from_i32(error.errno())));
        });
    }

    fn submit_empty(&self, inode: INodeNo, io: Io, reply: ReplyEmpty) {
        self.submit(inode, io, |done| match done {
            Ok(_) => reply.ok(),
            Err(errno) => reply.error(errno),
        });
    }
}

impl Filesystem for Files {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Both settings only add parallelism.
        let _ = config.add_capabilities(InitFlags::FUSE_ASYNC_DIO);
        let _ = config.set_max_background(IN_FLIGHT_MAX);
        Ok(())
    }

    fn lookup(&self, _: &Request, _: INodeNo, wanted: &OsStr, reply: ReplyEntry) {
        match (0..self.disks.len()).find(|&index| *wanted == *name(index)) {
            Some(index) => {
                let attributes = self.attributes(INodeNo(FIRST_FILE + index as u64));
                reply.entry(&CACHED, &attributes, Generation(0));
            }
            None => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&CACHED, &self.attributes(inode));
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        let flags = FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES;
        reply.opened(FileHandle(0), flags | FopenFlags::FOPEN_NOFLUSH);
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        len: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.submit(inode, Io::Read { offset, len }, |done| match done {
            Ok(IoDone::Data(data)) => reply.data(&data),
            other => reply.error(other.err().unwrap_or(Errno::EIO)),
        });
    }

    fn write(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        // The loop driver turns forced unit access into a write and an fsync.
        let (len, io) = (
            data.len() as u32,
            Io::Write { offset, data: Bytes::copy_from_slice(data), fua: false },
        );
        self.submit(inode, io, move |done| match done {
            Ok(_) => reply.written(len),
            Err(errno) => reply.error(errno),
        });
    }

    fn fsync(&self, _: &Request, inode: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.submit_empty(inode, Io::Flush, reply);
    }

    fn fallocate(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        len: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let discard = mode & libc::FALLOC_FL_PUNCH_HOLE != 0;
        if !discard && mode & libc::FALLOC_FL_ZERO_RANGE == 0 {
            return reply.error(Errno::EOPNOTSUPP);
        }
        self.submit_empty(inode, Io::WriteZeroes { offset, len, discard, fua: false }, reply);
    }
}
