//! What a caller asks a [`Server`](crate::Server) to serve.

use std::{num::NonZeroUsize, path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};
#[cfg(doc)]
use tidewater_client::Open;
use tidewater_client::{keys::Secret, rpc};

/// The program instance that owns an attachment, and its location.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Holder {
    /// The program's name.
    pub program: String,
    /// The instance's name.
    pub instance: String,
    /// The host's region, or empty.
    pub region: String,
    /// The host's zone, or empty.
    pub zone: String,
    /// The host's name in the topology.
    pub host: String,
}

impl Holder {
    /// The location.
    pub fn topology(&self) -> rpc::Topology {
        let Self { region, zone, host, .. } = self.clone();
        rpc::Topology { region, zone, host, rack: String::new() }
    }
}

/// What to serve, and where.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub struct Request {
    /// The name of a volume, or `VOLUME@SNAPSHOT`.
    pub volume: String,
    /// The mount point, which is created if it is missing, or `None` for a raw device.
    pub directory: Option<PathBuf>,
    /// Whether to attach the volume read-only, which excludes writers.
    pub read_only: bool,
    /// Whether to fence another holder instead of failing.
    pub take_over: bool,
    /// See [`Open::take_over_after`].
    pub take_over_after: Option<Duration>,
    /// Whether a raw device [accepts a handover](Open::accepting_handover), and expects to lose its volume in another.
    /// The page cache is dropped when the lock arrives, so until then programs must use `O_DIRECT`, or not read.
    /// Ignored for a mounted file system, which always caches blocks.
    pub is_movable: bool,
    /// Whether writes wait while the cluster is full, instead of failing.
    pub waits_for_space: bool,
    /// A symbolic link that leads to a raw device for as long as that has this volume. See also [`reuse`](crate::reuse).
    pub link: Option<PathBuf>,
    /// How long a raw device may be unused before it is detached.
    pub detach_idle: Option<Duration>,
    /// The absolute path of a file, such as QEMU's pid file, whose POSIX lock counts as a use of the raw device.
    pub keep_while_locked: Option<PathBuf>,
    /// The owner of the attachment. The default is the program `mount`, with the mount point as its instance.
    pub holder: Option<Holder>,
    /// See [`Open::threads`]. The default follows the load.
    pub threads: Option<NonZeroUsize>,
    /// Opens an encrypted volume. See [`Open::secret`].
    pub secret: Option<Secret>,
}

impl Request {
    /// A request for read-write access that fails if the volume has another writer.
    pub fn new(volume: impl Into<String>, directory: Option<PathBuf>) -> Self {
        Self {
            volume: volume.into(),
            directory,
            read_only: false,
            take_over: false,
            take_over_after: None,
            is_movable: false,
            waits_for_space: false,
            link: None,
            detach_idle: None,
            keep_while_locked: None,
            holder: None,
            threads: None,
            secret: None,
        }
    }
}
