//! Serves a volume to the kernel's NBD driver over a socket pair.
//!
//! The driver speaks only the transmission phase with simple replies, so the gateway's handshake and structured replies
//! are not needed here. While it has no connection, its requests wait.

use std::{
    fs::{self, File},
    io,
    os::unix::{fs::OpenOptionsExt as _, net::UnixStream as StdStream},
    path::{Path, PathBuf},
    process::{Child, Stdio},
    time::{Duration, Instant},
};

use bytes::BytesMut;
use tidewater_client::{
    Io, IoDone,
    nbd::{Command, Header, REQUEST_HEADER_BYTES, Request, put_simple},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::UnixStream,
    sync::{mpsc, watch},
    task::JoinSet,
    time::sleep,
};

use crate::{
    disk::Disk,
    helper::{Helper, Task},
    netlink,
    sys::blocking,
};

/// The driver's queue depth.
const IN_FLIGHT_MAX: usize = 128;
const POLL: Duration = Duration::from_millis(20);
/// The driver repeats a request that was sent on a dead connection only when this timer fires. It also logs each
/// request that is still waiting then, so the period cannot be much shorter.
const RETRY_MS: &str = "1500";

/// A resize waits this long for a moment without requests, then for one without old requests, and then fails.
const IDLE_WAIT: Duration = Duration::from_secs(1);
const STALL_MAX: Duration = Duration::from_millis(250);
const RESIZE_WAIT: Duration = Duration::from_secs(10);

/// Takes the lock that a resize holds, unless one is under way. A server must be killed only under this lock.
pub(crate) fn lock_size(index: u32) -> Option<File> {
    File::open(format!("/sys/block/nbd{index}")).ok().filter(|lock| lock.try_lock().is_ok())
}

pub(crate) fn path(index: u32) -> PathBuf {
    format!("/dev/nbd{index}").into()
}

/// Whether the device is connected under `name`. Linux records names since 5.14.
pub(crate) fn is_connected(index: u32, name: &str) -> bool {
    let sys = PathBuf::from(format!("/sys/block/nbd{index}"));
    let backend = fs::read_to_string(sys.join("backend"));
    sys.join("pid").exists() && backend.map_or(true, |backend| backend.trim() == name)
}

/// Disconnects the device, unless it has been disconnected already.
pub(crate) fn disconnect(index: u32, name: &str) -> io::Result<()> {
    if is_connected(index, name) { netlink::disconnect(index) } else { Ok(()) }
}

/// A connected NBD device.
pub(crate) struct Device {
    pub(crate) index: u32,
    name: String,
    /// Disconnects the device when this value is dropped or this process dies. Otherwise its I/O would wait for ever.
    guard: Option<Child>,
    /// Closed when the device is disconnected.
    serving: watch::Receiver<()>,
    _server: JoinSet<()>,
}

impl Device {
    pub(crate) async fn connect(disk: Disk, name: String, helper: Helper) -> io::Result<Self> {
        let (ours, kernels) = StdStream::pair()?;
        let info = disk.info();
        let backend = name.clone();
        let (index, guard) = blocking(move || {
            let index = netlink::connect(&backend, &kernels, info)?;
            let mut guard = Task::Guard { index, name: backend }.command(helper);
            match guard.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
                Ok(guard) => Ok((index, guard)),
                Err(error) => netlink::disconnect(index).and(Err(error)),
            }
        })
        .await?;
        let mut device = Self::serve(disk, index, name, Some(ours));
        device.guard = Some(guard);
        let timer = format!("/sys/block/nbd{index}/queue/io_timeout");
        if let Err(error) = blocking(move || fs::write(timer, RETRY_MS)).await {
            tracing::warn!(%error, "requests may wait 30 s after a restart of the server");
        }
        Ok(device)
    }

    /// Serves a connected device. Without `socket`, this replaces the connection of a dead server.
    pub(crate) fn serve(disk: Disk, index: u32, name: String, socket: Option<StdStream>) -> Self {
        let (sender, serving) = watch::channel(());
        let mut server = JoinSet::new();
        let backend = name.clone();
        server.spawn(async move {
            serve(&disk, index, &backend, socket).await;
            drop(sender);
        });
        Self { index, name, guard: None, serving, _server: server }
    }

    /// Lets the device outlive this process.
    pub(crate) fn dismiss_guard(&mut self) {
        if let Some(mut guard) = self.guard.take() {
            // `wait` closes the guard's input, so the signal must come first.
            drop((guard.kill(), guard.wait()));
        }
    }

    /// Newer kernels, such as Linux 6.12, wait for the requests in flight while they hold the driver's locks. If this
    /// process died then, no other could connect to answer them. So a resize starts only while no request is waiting.
    pub(crate) async fn resize(&self, size: u64, disk: &Disk) -> io::Result<()> {
        let index = self.index;
        let name = self.name.clone();
        let began = Instant::now();
        let lock = loop {
            let stall_max = if began.elapsed() < IDLE_WAIT { Duration::ZERO } else { STALL_MAX };
            if disk.stall() <= stall_max
                && let Some(lock) = lock_size(index)
            {
                break lock;
            } else if began.elapsed() >= RESIZE_WAIT {
                return Err(io::Error::other("requests are waiting for the cluster or a limit"));
            }
            sleep(POLL).await;
        };
        blocking(move || netlink::resize(index, &name, size).map(|()| drop(lock))).await
    }

    pub(crate) async fn disconnected(&self) {
        drop(self.serving.clone().changed().await);
    }

    /// Waits until the device's file system is unmounted everywhere, and disconnects it.
    pub(crate) async fn unmounted(&self, poll: Duration) {
        loop {
            let index = self.index;
            let name = self.name.clone();
            let release = move || {
                if is_connected(index, &name) && is_mounted(&path(index)) {
                    return Ok(false);
                }
                disconnect(index, &name).map(|()| true)
            };
            if blocking(release).await.unwrap_or(false) {
                return;
            }
            sleep(poll).await;
        }
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        if let Some(mut guard) = self.guard.take() {
            drop(std::thread::Builder::new().spawn(move || guard.wait()));
        }
    }
}

/// A mounted file system holds its device exclusively, in whichever namespace it is.
fn is_mounted(device: &Path) -> bool {
    File::options().read(true).custom_flags(libc::O_EXCL).open(device).is_err()
}

/// Serves one connection after another, until the device is disconnected.
async fn serve(disk: &Disk, index: u32, name: &str, mut first: Option<StdStream>) {
    loop {
        let backend = name.to_owned();
        let reconnect = move || {
            let (ours, kernels) = StdStream::pair()?;
            netlink::reconnect(index, &backend, &kernels).map(|()| ours)
        };
        let socket = match first.take() {
            Some(socket) => Ok(socket),
            None => blocking(reconnect).await,
        };
        let ended = match socket {
            Ok(socket) => transmit(socket, disk).await,
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
            Err(error) => Err(error),
        };
        match ended {
            Ok(()) => return,
            Err(error) => tracing::debug!(%error, "the NBD connection ended"),
        }
        sleep(POLL).await;
    }
}

/// Returns `Ok` if the driver disconnects. Every request has completed by then, so none can overtake its repetition.
async fn transmit(socket: StdStream, disk: &Disk) -> io::Result<()> {
    socket.set_nonblocking(true)?;
    let (reader, mut writer) = UnixStream::from_std(socket)?.into_split();
    let (completed, mut completions) = mpsc::channel(IN_FLIGHT_MAX);
    let requests = async move {
        let mut reader = BufReader::new(reader);
        loop {
            let mut head = [0; REQUEST_HEADER_BYTES];
            reader.read_exact(&mut head).await?;
            let header =
                Header::decode(&head).filter(Header::is_known).ok_or(io::ErrorKind::InvalidData)?;
            if header.is_disconnect() {
                return Ok(());
            }
            let mut payload = vec![0; header.payload_bytes() as usize];
            reader.read_exact(&mut payload).await?;
            let Request { cookie, command, .. } = header.into_request(payload.into());
            let io = match command {
                Command::Read { offset, len } => Io::Read { offset, len },
                Command::Write { offset, data, fua } => Io::Write { offset, data, fua },
                Command::Flush => Io::Flush,
                Command::Trim { offset, len, fua } => {
                    Io::WriteZeroes { offset, len: len.into(), discard: true, fua }
                }
                Command::WriteZeroes { offset, len, no_hole, fua } => {
                    Io::WriteZeroes { offset, len: len.into(), discard: !no_hole, fua }
                }
                _ => return Err(io::ErrorKind::InvalidData.into()),
            };
            let disk = disk.clone();
            let completed = completed.clone();
            tokio::spawn(
                async move { drop(completed.send((cookie, disk.submit(io).await)).await) },
            );
        }
    };
    let replies = async {
        while let Some((cookie, done)) = completions.recv().await {
            let mut head = BytesMut::new();
            put_simple(&mut head, cookie, done.as_ref().err().map_or(0, |&errno| errno as u32));
            let data = if let Ok(IoDone::Data(data)) = &done { &data[..] } else { &[] };
            // A broken connection also ends the requests.
            drop(writer.write_all_buf(&mut bytes::Buf::chain(&head[..], data)).await);
        }
    };
    tokio::join!(requests, replies).0
}
