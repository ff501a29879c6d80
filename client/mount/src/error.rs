//! Errors of mounts and of the supervisor.

use std::{error::Error as _, io, iter, path::PathBuf};

use tidewater_client::{BlockError, CloseError, OpenError};

use crate::ConfigError;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// Why mounting, unmounting or supervising failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The process is not root.
    #[error("mounting needs root")]
    NotRoot,
    /// The kernel modules of the driver are not loaded.
    #[error("the block device driver is not available")]
    NoDriver,
    /// Something is already mounted at the directory.
    #[error("{} is already a mount point", .0.display())]
    AlreadyMounted(PathBuf),
    /// The server of an earlier mount at the same directory still holds the volume.
    #[error("an earlier mount at {} still uses volume {volume:?}", .directory.display())]
    StillInUse {
        /// The volume's name.
        volume: String,
        /// The mount point.
        directory: PathBuf,
    },
    /// This host already has a raw device for the volume.
    #[error("volume {0:?} already has a device on this host")]
    AlreadyAttached(String),
    /// The raw device cannot be detached.
    #[error("{} is in use by {user}", .device.display())]
    DeviceInUse {
        /// The block device.
        device: PathBuf,
        /// What uses it.
        user: String,
    },
    /// The mount's I/O fails for this reason.
    #[error("the mount is lost, with its unsynced writes, because {0}")]
    Lost(String),
    /// A write has failed since the volume was mounted or attached, for this reason.
    #[error("a write has failed, so data that was not synced successfully may be lost: {0}")]
    WriteFailed(String),
    /// The file system must not be mounted for writing before it is repaired.
    #[error(
        "the file system has errors, as after an interrupted growth; free space if the cluster is full, then run \
         `e2fsck -fy` on the device that `tidewater volume device attach` gives"
    )]
    NeedsRepair,
    /// The journal of a read-only volume cannot be replayed.
    #[error("cannot replay the journal into {}, which may lack space", .overlay.display())]
    Replay {
        /// The file that takes the changes.
        overlay: PathBuf,
        /// The step that failed.
        source: Box<Self>,
    },
    /// The mount's processes cannot be replaced or killed, for this reason.
    #[error("cannot stop the mount's server: {0}")]
    CannotRestart(&'static str),
    /// No new server has resumed the attachment of this volume yet. I/O waits until one does.
    #[error("no new server has resumed volume {0:?} yet")]
    NotResumed(String),
    /// The volume cannot be attached.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The volume cannot be flushed or detached.
    #[error("the volume was not closed")]
    Close(#[from] CloseError),
    /// The volume has no file system, and [`Options::format`](crate::Options::format) is off.
    #[error(
        "the volume for {} {}; --format creates a file system",
        .directory.display(),
        if *.interrupted { "holds only an interrupted format" } else { "is empty" }
    )]
    Unformatted {
        /// The mount point.
        directory: PathBuf,
        /// Whether an earlier format was interrupted.
        interrupted: bool,
    },
    /// Creating the file system failed. It can be tried again.
    #[error("cannot format the volume for {}", .directory.display())]
    Format {
        /// The mount point.
        directory: PathBuf,
        /// The step that failed.
        source: Box<Self>,
    },
    /// mount(8) failed.
    #[error("cannot mount the volume; one that holds data is never formatted")]
    Mount(#[source] Box<Self>),
    /// An external tool exited with an error.
    #[error("{name} failed: {stderr}")]
    Tool {
        /// The tool.
        name: String,
        /// Its error output.
        stderr: String,
    },
    /// A step such as mounting, growing or freezing failed. The text is the reason, often from a child process.
    #[error("{0}")]
    Helper(String),
    /// The directory is not the mount point of a volume.
    #[error("no volume is mounted at {}", .0.display())]
    NotMounted(PathBuf),
    /// The file system is still mounted.
    #[error("cannot unmount {}: {error}", .directory.display())]
    Unmount {
        /// The mount point.
        directory: PathBuf,
        /// The kernel's reason.
        error: io::Error,
    },
    /// The file system is unmounted, but its server could not flush or detach the volume.
    #[error("unmounted, but the mount's server had died: unsynced writes are lost")]
    ServerDied,
    /// The file system is unmounted, but closing the volume failed for this reason.
    #[error("released here, but {0}")]
    NotClosed(String),
    /// The file system is unmounted from the directory, but is in use elsewhere.
    #[error("unmounted here, but the volume is still attached")]
    StillAttached,
    /// The supervisor's settings do not fit the program.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A process of an ended generation is blocked, so this instance must not be promoted again.
    #[error("the program's processes did not exit after SIGKILL")]
    Unkillable,
    /// I/O on the volume failed.
    #[error("I/O on the volume failed")]
    Block(#[from] BlockError),
    /// A named step failed in the operating system.
    #[error("{step}")]
    Step {
        /// The step.
        step: String,
        /// The system's error.
        source: io::Error,
    },
    /// Another system call failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Error {
    /// The message followed by those of its causes.
    pub(crate) fn with_causes(&self) -> String {
        let causes = iter::successors(self.source(), |&cause| cause.source());
        causes.fold(self.to_string(), |text, cause| format!("{text}: {cause}"))
    }
}

impl From<rustix::io::Errno> for Error {
    fn from(errno: rustix::io::Errno) -> Self {
        Self::Io(errno.into())
    }
}

/// Names the step of a system error.
pub(crate) trait Context<T> {
    fn context(self, step: impl Into<String>) -> Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    fn context(self, step: impl Into<String>) -> Result<T> {
        self.map_err(|error| Error::Step { step: step.into(), source: error.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_with_causes_names_every_step() {
        let step =
            Err::<(), _>(io::Error::other("not found")).context("run mkfs.ext4").unwrap_err();
        let error = Error::Format { directory: "/data".into(), source: step.into() };
        assert_eq!(
            error.with_causes(),
            "cannot format the volume for /data: run mkfs.ext4: not found"
        );
    }
}
