//! Serves a volume to the kernel's NBD driver over a socket pair.
//!
//! The driver is configured with ioctls and speaks only the transmission phase with simple replies, so the
//! gateway's handshake and structured replies are not needed here.

use std::{
    fs::File,
    io,
    os::{fd::AsRawFd as _, unix::fs::OpenOptionsExt as _},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use bytes::{Buf as _, BufMut as _};
use tidewater_client::{DeviceInfo, Io, IoDone};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::UnixStream,
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::sleep,
};

use crate::{disk::Disk, sys::ioctl};

// From linux/nbd.h.
const SET_SOCK: u32 = 0xab00;
const SET_BLKSIZE: u32 = 0xab01;
const DO_IT: u32 = 0xab03;
const CLEAR_SOCK: u32 = 0xab04;
const SET_SIZE_BLOCKS: u32 = 0xab07;
const SET_FLAGS: u32 = 0xab0a;
/// `HAS_FLAGS`, `SEND_FLUSH`, `SEND_FUA` and `SEND_TRIM`.
const FLAGS: usize = 0b10_1101;
const FLAG_READ_ONLY: usize = 0b10;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const REPLY_MAGIC: u32 = 0x6744_6698;
const SECTOR_BYTES: u64 = 512;
/// The driver's queue depth.
const IN_FLIGHT_MAX: usize = 128;
const POLL: Duration = Duration::from_millis(20);

/// A connected NBD device. Dropping it closes the socket, which fails its I/O and frees it.
pub(crate) struct Device {
    pub(crate) path: PathBuf,
    _server: JoinSet<io::Result<()>>,
}

impl Device {
    pub(crate) async fn serve(disk: Disk) -> io::Result<Self> {
        let (ours, kernels) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let (info, mut server) = (disk.info(), JoinSet::new());
        server.spawn(transmit(UnixStream::from_std(ours)?, disk));
        let (claimed, name) = oneshot::channel();
        // The thread that sets the socket must also be the one that runs the device.
        let driver = thread::Builder::new().name("nbd".to_owned()).spawn(move || {
            let (device, name) = match claim(&kernels, info) {
                Ok(found) => found,
                Err(error) => return drop(claimed.send(Err(error))),
            };
            drop((kernels, claimed.send(Ok(name))));
            let ended = ioctl(&device, DO_IT, 0).and(ioctl(&device, CLEAR_SOCK, 0));
            tracing::debug!(?ended, "NBD device disconnected");
        })?;
        let name = name.await.map_err(io::Error::other)??;
        let size = Path::new("/sys/block").join(&name).join("size");
        while !is_connected(&name) || std::fs::read_to_string(&size)?.trim() == "0" {
            if driver.is_finished() {
                return Err(io::Error::other(format!("{name} did not start")));
            }
            sleep(POLL).await;
        }
        Ok(Self { path: Path::new("/dev").join(name), _server: server })
    }

    pub(crate) async fn unused(&self) {
        loop {
            let path = self.path.clone();
            if !tokio::task::spawn_blocking(move || is_mounted(&path)).await.unwrap_or(true) {
                return;
            }
            sleep(10 * POLL).await;
        }
    }
}

fn is_connected(name: &str) -> bool {
    Path::new("/sys/block").join(name).join("pid").exists()
}

/// A mounted file system holds its device exclusively, in whichever namespace it is.
fn is_mounted(device: &Path) -> bool {
    File::options().read(true).custom_flags(libc::O_EXCL).open(device).is_err()
}

/// Configures the first free device.
fn claim(socket: &std::os::unix::net::UnixStream, info: DeviceInfo) -> io::Result<(File, String)> {
    let names = (0..=u16::MAX).map(|index| format!("nbd{index}"));
    for name in names.take_while(|name| Path::new("/dev").join(name).exists()) {
        let path = Path::new("/dev").join(&name);
        // A device whose server has died may still be mounted, and would write its stale cache to this volume.
        if is_connected(&name) || is_mounted(&path) {
            continue;
        }
        let device = File::options().read(true).write(true).open(path)?;
        match ioctl(&device, SET_SOCK, socket.as_raw_fd() as usize) {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => continue,
            other => other?,
        };
        ioctl(&device, SET_BLKSIZE, SECTOR_BYTES as usize)?;
        ioctl(&device, SET_SIZE_BLOCKS, (info.size_bytes / SECTOR_BYTES) as usize)?;
        ioctl(&device, SET_FLAGS, FLAGS | if info.read_only { FLAG_READ_ONLY } else { 0 })?;
        return Ok((device, name));
    }
    Err(io::Error::other("all NBD devices are in use; raise nbds_max, or use --driver fuse"))
}

async fn transmit(socket: UnixStream, disk: Disk) -> io::Result<()> {
    let (reader, mut writer) = socket.into_split();
    let (completed, mut completions) = mpsc::channel(IN_FLIGHT_MAX);
    let requests = async {
        let mut reader = BufReader::new(reader);
        loop {
            let mut head = [0; 28];
            reader.read_exact(&mut head).await?;
            let mut head = &head[..];
            let (magic, fua, command) = (head.get_u32(), head.get_u16() & 1 != 0, head.get_u16());
            let (cookie, offset, len) = (head.get_u64(), head.get_u64(), head.get_u32());
            let io = match (magic, command) {
                (REQUEST_MAGIC, 0) => Io::Read { offset, len },
                (REQUEST_MAGIC, 1) => {
                    let mut data = vec![0; len as usize];
                    reader.read_exact(&mut data).await?;
                    Io::Write { offset, data: data.into(), fua }
                }
                (REQUEST_MAGIC, 3) => Io::Flush,
                (REQUEST_MAGIC, 4) => {
                    Io::WriteZeroes { offset, len: len.into(), discard: true, fua }
                }
                // A disconnect, or a command that was not offered.
                _ => return Ok(()),
            };
            let (disk, completed) = (disk.clone(), completed.clone());
            tokio::spawn(
                async move { drop(completed.send((cookie, disk.submit(io).await)).await) },
            );
        }
    };
    let replies = async {
        while let Some((cookie, done)) = completions.recv().await {
            let mut head = Vec::with_capacity(16);
            head.put_u32(REPLY_MAGIC);
            head.put_i32(done.as_ref().map_or_else(tidewater_client::BlockError::errno, |_| 0));
            head.put_u64(cookie);
            let data = if let Ok(IoDone::Data(data)) = &done { &data[..] } else { &[] };
            writer.write_all_buf(&mut bytes::Buf::chain(&head[..], data)).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = requests => ended,
        ended = replies => ended,
    }
}
