//! Serves volumes as the files of a FUSE file system that is attached to no directory.
//!
//! The server keeps no state between requests, so another process can continue on the same descriptor. FUSE libraries
//! cannot do that, because they repeat the handshake. The layouts are those of linux/fuse.h.

use std::{
    fs::File,
    hint::black_box,
    io::{self, IoSlice, Read as _, Write as _},
    os::fd::{AsRawFd as _, OwnedFd},
    sync::Arc,
    thread,
};

use bytes::{Buf as _, BufMut as _, Bytes};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount,
    fsopen,
};
use tidewater_client::{Io, IoDone, Volume};
use tokio::{runtime::Handle, sync::watch};

use crate::disk::Disk;

const LOOKUP: u32 = 1;
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const STATFS: u32 = 17;
const RELEASE: u32 = 18;
const FSYNC: u32 = 20;
const INTERRUPT: u32 = 36;
const BATCH_FORGET: u32 = 42;
const FALLOCATE: u32 = 43;

const NOTIFY_INVAL_INODE: i32 = 2;
const NOTIFY_STORE: i32 = 4;
const NOTIFY_RESEND: i32 = 7;

/// `ASYNC_READ`, `BIG_WRITES`, `ASYNC_DIO` and `MAX_PAGES`.
const INIT_FLAGS: u32 = 1 | 1 << 5 | 1 << 15 | 1 << 22;
/// In the second word of the kernel's flags.
const HAS_RESEND: u32 = 1 << 7;
/// `DIRECT_IO`, `NOFLUSH` and `PARALLEL_DIRECT_WRITES`.
const OPEN_FLAGS: u32 = 1 | 1 << 5 | 1 << 6;

const HEADER_BYTES: usize = 40;
/// The arguments that precede the data of a write.
const WRITE_ARGUMENT_BYTES: usize = 40;
const PAGE_BYTES: usize = 4096;
const WRITE_BYTES_MAX: usize = 1 << 20;
const IN_FLIGHT_MAX: u16 = 128;
/// Inode of the first file. The root has inode 1.
const FIRST_FILE: u64 = 2;
/// Attributes change only with [`Server::resized`].
const CACHED_SECONDS: u64 = 24 * 3600;

/// Serves one FUSE connection on a thread of its own.
pub(crate) struct Server {
    pub(crate) device: Arc<File>,
    /// Closed when the thread exits.
    running: watch::Receiver<()>,
}

/// A new file system that has no server yet.
pub(crate) struct Created {
    pub(crate) device: File,
    pub(crate) root: OwnedFd,
    /// Whether the kernel can repeat the requests of a dead server, which Linux 6.9 added.
    pub(crate) can_resend: bool,
}

pub(crate) fn create() -> io::Result<Created> {
    let mut device = File::options().read(true).write(true).open("/dev/fuse")?;
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let fd = device.as_raw_fd().to_string();
    for (key, value) in [("fd", &*fd), ("rootmode", "40000"), ("user_id", "0"), ("group_id", "0")] {
        fsconfig_set_string(&context, key, value)?;
    }
    fsconfig_create(&context)?;
    let root = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    // The first request is the handshake. An older kernel's is shorter, and leaves the second word of flags zero.
    let mut buffer = vec![0; 2 * PAGE_BYTES];
    if device.read(&mut buffer)? < HEADER_BYTES {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let can_resend = (&buffer[HEADER_BYTES + 16..]).get_u32_ne() & HAS_RESEND != 0;
    let mut reply = Vec::new();
    // The protocol version and the read-ahead come first.
    put_words(&mut reply, &[7, 38, 0, INIT_FLAGS]);
    reply.put_u16_ne(IN_FLIGHT_MAX);
    reply.put_u16_ne(IN_FLIGHT_MAX);
    put_words(&mut reply, &[WRITE_BYTES_MAX as u32, 1]);
    reply.put_u16_ne((WRITE_BYTES_MAX / PAGE_BYTES) as u16);
    reply.resize(64, 0);
    send(&device, (&buffer[8..]).get_u64_ne(), 0, &reply)?;
    Ok(Created { device, root, can_resend })
}

impl Server {
    /// Serves each disk as the file of the given name.
    pub(crate) fn start(device: File, files: Vec<(String, Disk)>) -> io::Result<Self> {
        let device = Arc::new(device);
        let session = Session { device: Arc::clone(&device), files, runtime: Handle::current() };
        let (sender, running) = watch::channel(());
        thread::Builder::new().name("fuse".to_owned()).spawn(move || {
            let error = session.run();
            tracing::debug!(%error, "FUSE session ended");
            drop(sender);
        })?;
        Ok(Self { device, running })
    }

    /// Repeats the requests that a dead server has read and not answered. Call it before [`Self::start`].
    pub(crate) fn resend(device: &File) -> io::Result<()> {
        send(device, 0, NOTIFY_RESEND, &[])
    }

    /// Reports the new size of the file at `index`.
    pub(crate) fn resized(&self, index: usize, size: u64) -> io::Result<()> {
        let inode = FIRST_FILE + index as u64;
        let notify = |code, values: [u64; 3]| {
            send(&self.device, 0, code, values.map(u64::to_ne_bytes).as_flattened())
        };
        // Older loop drivers read the cached size without revalidating it. An empty store at the end extends it.
        notify(NOTIFY_STORE, [inode, size, 0])?;
        notify(NOTIFY_INVAL_INODE, [inode, u64::MAX, 0])
    }

    /// Waits until the root and all files are closed.
    pub(crate) async fn unused(&self) {
        drop(self.running.clone().changed().await);
    }
}

fn put_words(bytes: &mut Vec<u8>, words: &[u32]) {
    bytes.extend(words.iter().flat_map(|word| word.to_ne_bytes()));
}

/// Sends a reply with a negated errno, or a notification if `unique` is 0.
fn send(mut device: &File, unique: u64, code: i32, body: &[u8]) -> io::Result<()> {
    let mut header = [0; 16];
    let mut fields = &mut header[..];
    fields.put_u32_ne(16 + body.len() as u32);
    fields.put_i32_ne(code);
    fields.put_u64_ne(unique);
    // If this process is killed while the kernel faults in a page, the request fails instead of staying pending.
    black_box(body.iter().step_by(PAGE_BYTES).chain(body.last()).fold(0, |sum, byte| sum | byte));
    device.write_vectored(&[IoSlice::new(&header), IoSlice::new(body)]).map(drop)
}

fn reply(device: &File, unique: u64, result: Result<&[u8], i32>) {
    let (errno, body) = result.map_or_else(|errno| (errno, &[][..]), |body| (0, body));
    if let Err(error) = send(device, unique, -errno, body) {
        tracing::debug!(%error, "cannot answer a FUSE request");
    }
}

struct Session {
    device: Arc<File>,
    files: Vec<(String, Disk)>,
    runtime: Handle,
}

impl Session {
    fn run(&self) -> io::Error {
        // Filling the buffer makes its pages resident; see `send`.
        let mut buffer = vec![1; WRITE_BYTES_MAX + PAGE_BYTES];
        loop {
            match (&*self.device).read(&mut buffer) {
                Ok(len) => self.handle(&buffer[..len]),
                // The request was interrupted before it was read.
                Err(error) if matches!(error.raw_os_error(), Some(libc::EINTR | libc::ENOENT)) => {}
                Err(error) => return error,
            }
        }
    }

    fn disk(&self, inode: u64) -> Option<&Disk> {
        Some(&self.files.get(inode.checked_sub(FIRST_FILE)? as usize)?.1)
    }

    fn handle(&self, request: &[u8]) {
        let mut header = &request[4..];
        let arguments = &request[HEADER_BYTES..];
        let opcode = header.get_u32_ne();
        let unique = header.get_u64_ne();
        let inode = header.get_u64_ne();
        let mut body = Vec::new();
        let result = match opcode {
            FORGET | BATCH_FORGET | INTERRUPT => return,
            READ | WRITE | FSYNC | FALLOCATE => {
                match (self.disk(inode), parse(opcode, arguments)) {
                    (Some(disk), Ok(io)) => return self.submit(disk, unique, io),
                    (None, _) => Err(libc::EISDIR),
                    (_, Err(errno)) => Err(errno),
                }
            }
            LOOKUP => {
                let is_wanted = |name: &str| arguments.strip_suffix(&[0]) == Some(name.as_bytes());
                let found = self.files.iter().position(|(name, _)| is_wanted(name));
                found.ok_or(libc::ENOENT).map(|index| {
                    let inode = FIRST_FILE + index as u64;
                    let entry = [inode, 0, CACHED_SECONDS, CACHED_SECONDS, 0];
                    body.extend(entry.map(u64::to_ne_bytes).as_flattened());
                    self.put_attributes(&mut body, inode);
                })
            }
            GETATTR => {
                body.extend([CACHED_SECONDS, 0].map(u64::to_ne_bytes).as_flattened());
                self.put_attributes(&mut body, inode);
                Ok(())
            }
            OPEN => {
                put_words(&mut body, &[0, 0, OPEN_FLAGS, 0]);
                Ok(())
            }
            STATFS => {
                // The loop driver takes the block size as its discard granularity.
                body.resize(40, 0);
                put_words(&mut body, &[512, 255, 512]);
                body.resize(80, 0);
                Ok(())
            }
            RELEASE => Ok(()),
            _ => Err(libc::ENOSYS),
        };
        reply(&self.device, unique, result.map(|()| &body[..]));
    }

    fn put_attributes(&self, body: &mut Vec<u8>, inode: u64) {
        let (size, kind) = self
            .disk(inode)
            .map_or((0, libc::S_IFDIR), |disk| (disk.info().size_bytes, libc::S_IFREG));
        body.extend([inode, size, size / 512, 0, 0, 0].map(u64::to_ne_bytes).as_flattened());
        put_words(body, &[0, 0, 0, kind | 0o700, 1, 0, 0, 0, PAGE_BYTES as u32, 0]);
    }

    /// Runs `io` without blocking the session's thread, so that requests overlap.
    fn submit(&self, disk: &Disk, unique: u64, io: Io) {
        let device = Arc::clone(&self.device);
        let mut written = Vec::new();
        if let Io::Write { data, .. } = &io {
            put_words(&mut written, &[data.len() as u32, 0]);
        }
        // Answering a read copies its data, which the I/O threads of a busy volume do in parallel.
        let volume = disk.volume.as_ref().filter(|_| matches!(io, Io::Read { .. }));
        let runtime = volume.and_then(Volume::io_threads);
        let disk = disk.clone();
        runtime.unwrap_or(&self.runtime).spawn(async move {
            match disk.submit(io).await {
                Ok(IoDone::Data(data)) => reply(&device, unique, Ok(&data)),
                Ok(_) => reply(&device, unique, Ok(&written)),
                Err(errno) => reply(&device, unique, Err(errno)),
            }
        });
    }
}

/// Decodes an I/O request. The loop driver turns forced unit access into a write and an fsync.
fn parse(opcode: u32, arguments: &[u8]) -> Result<Io, i32> {
    if opcode == FSYNC {
        return Ok(Io::Flush);
    }
    let mut fields = &arguments[8..];
    let offset = fields.get_u64_ne();
    Ok(match opcode {
        READ => Io::Read { offset, len: fields.get_u32_ne() },
        WRITE => {
            let data = Bytes::copy_from_slice(&arguments[WRITE_ARGUMENT_BYTES..]);
            Io::Write { offset, data, fua: false }
        }
        _ => {
            let len = fields.get_u64_ne();
            let mode = fields.get_i32_ne();
            let discard = mode & libc::FALLOC_FL_PUNCH_HOLE != 0;
            if !discard && mode & libc::FALLOC_FL_ZERO_RANGE == 0 {
                return Err(libc::EOPNOTSUPP);
            }
            Io::WriteZeroes { offset, len, discard, fua: false }
        }
    })
}
