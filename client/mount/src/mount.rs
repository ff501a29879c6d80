//! Mounts one volume for the whole host, and unmounts it from any process.
//!
//! A server process holds the volume for as long as the file system is mounted, however it is unmounted. It
//! then detaches the volume and reports the result on a socket that is named after the mount.

use std::{
    fs,
    io::{self, Read as _, Write as _},
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixListener, UnixStream},
    },
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use rustix::mount::UnmountFlags;
use tidewater_client::Volume;

use crate::{
    disk::Disk,
    error::{Context as _, Error, Result},
    exports::{Exports, Options},
    helper,
    target::{may_be_orphan, mounted_device},
};

const CLOSED: &str = "closed";
/// Time allowed for the previous server to detach the volume after a plain `umount`.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);
const CLAIM_POLL: Duration = Duration::from_millis(50);

fn socket_name(directory: &Path, device: &str) -> io::Result<SocketAddr> {
    let hash = blake3::hash(directory.as_os_str().as_encoded_bytes()).to_hex();
    SocketAddr::from_abstract_name(format!("tidewater-mount-{device}-{}", &hash[..32]))
}

/// A directory that is reserved for one volume. Keep it until the volume is closed.
///
/// A mount takes over the attachment of an earlier mount at the same directory, which must not fence a file system
/// that is still in use. The reservation is a socket name, so it ends if the server dies.
#[derive(Debug)]
pub struct MountPoint {
    directory: PathBuf,
    _claim: UnixListener,
}

impl MountPoint {
    /// Creates the directory if it is missing, and waits for the server of an earlier mount to detach `volume`.
    pub async fn claim(volume: &str, given: &Path, read_only: bool) -> Result<Self> {
        let directory = fs::create_dir_all(given).and_then(|()| given.canonicalize());
        let directory = directory.context(format!("create {}", given.display()))?;
        if mounted_device(&directory).context("read the mount table")?.is_some() {
            return Err(Error::AlreadyMounted(given.to_path_buf()));
        }
        let key = blake3::hash(format!("{read_only} {volume}").as_bytes()).to_hex();
        let began = Instant::now();
        loop {
            let bound =
                socket_name(&directory, &key[..16]).and_then(|name| UnixListener::bind_addr(&name));
            if !bound.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse) {
                return Ok(Self { directory, _claim: bound.context("claim the mount")? });
            }
            if began.elapsed() >= CLAIM_TIMEOUT {
                return Err(Error::StillInUse { volume: volume.to_owned(), directory });
            }
            tokio::time::sleep(CLAIM_POLL).await;
        }
    }

    /// The canonical path of the directory.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Serves the volume on the current runtime, and mounts it.
    pub async fn mount(&self, volume: &Volume, options: &Options) -> Result<Mount> {
        let disks = [(Disk::new(volume.clone()), self.directory.clone())];
        let mut exports = Exports::serve(&disks, options).await?;
        let target = exports.targets[0].clone();
        let helper = exports.helper(helper::MOUNT, &target)?;
        let output = tokio::task::spawn_blocking(|| { helper }.output()).await;
        let output = output.map_err(io::Error::from)?.context("start the mount helper")?;
        if !output.status.success() {
            return Err(Error::Helper(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
        }
        // The file system is mounted now, so a failure must not stop the server.
        Ok(Mount { exports, listener: self.listen() })
    }

    fn listen(&self) -> io::Result<UnixListener> {
        let device = mounted_device(&self.directory)?.unwrap_or_default();
        let listener = UnixListener::bind_addr(&socket_name(&self.directory, &device)?)?;
        listener.set_nonblocking(true).map(|()| listener)
    }
}

/// A mounted volume. Keep it until [`Mount::unused`] returns, or the file system's I/O may fail.
pub struct Mount {
    exports: Exports,
    listener: io::Result<UnixListener>,
}

impl Mount {
    /// Whether this mount created the file system.
    pub fn is_formatted(&self) -> bool {
        self.exports.targets[0].formatted
    }

    /// Waits until no mount namespace uses the file system any longer. Await it at most once.
    pub async fn unused(&mut self) {
        self.exports.unused().await;
    }

    /// Stops serving. The caller then closes the volume, and reports the result.
    pub fn finish(self) -> Result<Waiters> {
        self.listener.context("listen for unmount requests").map(Waiters)
    }
}

/// The processes that wait in [`unmount`].
#[derive(Debug)]
pub struct Waiters(UnixListener);

impl Waiters {
    /// Reports that the volume is closed, or the `failure` that prevented it.
    pub fn report(self, failure: Option<&str>) {
        while let Ok((mut waiter, _)) = self.0.accept() {
            drop(waiter.write_all(failure.unwrap_or(CLOSED).as_bytes()));
        }
    }
}

/// Unmounts the directory without waiting for its server.
pub fn unmount_directory(directory: &Path) -> Result<()> {
    rustix::mount::unmount(directory, UnmountFlags::empty())
        .map_err(|errno| Error::Unmount { directory: directory.to_path_buf(), error: errno.into() })
}

/// Unmounts a volume, and waits up to `timeout` until its server has closed it. Other mounts are left alone.
pub fn unmount(directory: &Path, timeout: Duration) -> Result<()> {
    let directory = directory.canonicalize().or_else(|_| std::path::absolute(directory));
    let directory = directory.context("resolve the directory")?;
    let Some(device) = mounted_device(&directory).context("read the mount table")? else {
        return Err(Error::NotMounted(directory));
    };
    let server = socket_name(&directory, &device).and_then(|name| UnixStream::connect_addr(&name));
    if server.is_err() && !may_be_orphan(&device) {
        return Err(Error::NotMounted(directory));
    }
    unmount_directory(&directory)?;
    let mut server = server.map_err(|_| Error::ServerDied)?;
    let mut result = String::new();
    match server.set_read_timeout(Some(timeout)).and_then(|()| server.read_to_string(&mut result)) {
        Ok(_) if result == CLOSED => Ok(()),
        Ok(_) => Err(Error::NotClosed(result)),
        Err(_) => Err(Error::StillAttached),
    }
}
