//! Errors of mounts and of the supervisor.

use std::{error::Error as _, io, iter, path::PathBuf};

use tidewater_client::{BlockError, CloseError, MetaCode, OpenError, Reason};

use crate::ConfigError;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// Separates the reason from the remedy in [`Error::Helper`], and in a helper's error output.
const HINT: &str = "\nhint: ";
const CHECK_HEALTH: &str = "run `tidewater health` to find the cause";
const CHECK_HOST: &str = "check this host's kernel log (`dmesg`), then try again";

/// The steps whose failure has a remedy of its own.
pub(crate) mod step {
    pub(crate) const FUSE: &str = "create the FUSE file system";
    pub(crate) const LOOP_DEVICE: &str = "set up a loop device";
    pub(crate) const NBD_DEVICE: &str = "set up an NBD device";
    pub(crate) const READ_RESULT: &str = "read the result of the mount's server";
}

/// Why mounting, unmounting or supervising failed.
///
/// An error displays only the reason. [`explain`](Self::explain) adds the operation, the volume and the remedy.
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
    /// The path of a device's link is that of a file, or of another device's link.
    #[error("{} already exists, and is not the link of such a device", .0.display())]
    LinkTaken(PathBuf),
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
    #[error("the file system has errors")]
    NeedsRepair,
    /// A growth was interrupted, and the file system must not be mounted before it is rolled back.
    #[error("cannot roll back an unfinished growth of the file system")]
    GrowthNotUndone(#[source] tidewater_client::SnapshotError),
    /// The journal of a read-only volume cannot be replayed.
    #[error("cannot replay the journal into {}", .overlay.display())]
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
        "the volume for {} {}",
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
    #[error("cannot create the file system for {}", .directory.display())]
    Format {
        /// The mount point.
        directory: PathBuf,
        /// The step that failed.
        source: Box<Self>,
    },
    /// mount(8) failed.
    #[error(transparent)]
    Mount(Box<Self>),
    /// An external tool exited with an error.
    #[error("{name} failed: {stderr}")]
    Tool {
        /// The tool.
        name: String,
        /// Its error output.
        stderr: String,
    },
    /// A step such as mounting, growing or freezing failed. The text is the reason, often from a child process,
    /// and may end with a line that holds the [hint](Self::hint).
    #[error("{}", .0.split(HINT).next().unwrap_or_default())]
    Helper(String),
    /// The directory is not the mount point of a volume.
    #[error("no volume is mounted at {}", .0.display())]
    NotMounted(PathBuf),
    /// The file system is still mounted.
    #[error("{} is still mounted: {error}", .directory.display())]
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
    #[error("cannot {step}")]
    Step {
        /// The step.
        step: String,
        /// The system's error.
        source: io::Error,
    },
    /// A program could not be started.
    #[error("cannot run {program}")]
    Run {
        /// The program.
        program: String,
        /// The system's error.
        source: io::Error,
    },
    /// Another system call failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The requested partition or logical volume does not exist, or cannot be mounted.
    #[error("{problem}")]
    NoPartition {
        /// What was requested, and what the volume holds.
        problem: String,
    },
    /// The backup cannot be read.
    #[error(transparent)]
    Backup(#[from] tidewater_backup::Error),
}

impl Error {
    /// An [`Error::Helper`] with a remedy.
    pub(crate) fn with_hint(reason: impl Into<String>, hint: &str) -> Self {
        Self::Helper(reason.into() + HINT + hint)
    }

    /// Returns a function that turns the failure to start `program` into an [`Error::Run`].
    pub(crate) fn running(program: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Run { program: program.into(), source }
    }

    /// The error for a helper process to print. Its caller turns that output into an [`Error::Helper`].
    pub(crate) fn for_caller(&self) -> Self {
        io::Error::other(self.with_causes() + HINT + self.hint()).into()
    }

    /// Says what failed, on which volume, and why. `verb` names the operation, such as "mount".
    pub fn describe(&self, verb: &str, volume: &str) -> String {
        let (verb, reason) = match self {
            Self::Open(OpenError::Meta { source, .. }) => (verb, source.to_string()),
            // The unmount itself has succeeded.
            Self::ServerDied | Self::NotClosed(_) | Self::StillAttached => {
                ("cleanly close", self.to_string())
            }
            _ => (verb, self.with_causes()),
        };
        format!("cannot {verb} volume {volume:?}: {reason}")
    }

    /// The [description](Self::describe) and the [hint](Self::hint), on one line.
    pub fn explain(&self, verb: &str, volume: &str) -> String {
        format!("{}; {}", self.describe(verb, volume), self.hint())
    }

    /// What the user can do about the error.
    pub fn hint(&self) -> &str {
        match self {
            Self::NotRoot => "run the command as root",
            Self::NoDriver => "load the nbd module, or the fuse and loop modules",
            Self::AlreadyMounted(_) => "unmount it first, or choose another directory",
            Self::StillInUse { .. } => {
                "close its open files, and unmount its bind mounts in every mount namespace"
            }
            Self::AlreadyAttached(_) => "`tidewater volume device list` shows it",
            Self::LinkTaken(_) => "detach the device there, or choose another path",
            Self::DeviceInUse { .. } => "stop its users first",
            Self::Lost(_) => "unmount the volume, and mount it again",
            Self::WriteFailed(_) | Self::NotClosed(_) | Self::Close(_) => {
                "run `tidewater health`, and free space if the cluster is full; then mount the volume \
                 again and check its latest data"
            }
            Self::NeedsRepair => {
                "take a snapshot, then run `e2fsck -f` on the device that `tidewater volume device attach` gives"
            }
            Self::GrowthNotUndone(_) => {
                "run `tidewater health`, and free space if the cluster is full; the next mount tries again"
            }
            Self::Replay { .. } => {
                "make sure that the file has room to grow, or take the snapshot with --freeze"
            }
            Self::CannotRestart(_) => {
                "check `tidewater volume device list`; try again, or unmount without --force"
            }
            Self::NotResumed(_) => {
                "I/O waits until one does; run `tidewater health` to find the cause"
            }
            Self::Open(OpenError::Meta { source, .. }) => match source.code {
                MetaCode::NotFound => "check the name with `tidewater volume list`",
                MetaCode::Conflict => "`tidewater attach list` shows the current holder",
                _ if matches!(source.reason, Reason::KeyRequired | Reason::WrongKey) => {
                    "an encrypted volume needs one of its keys, and any other volume must get none"
                }
                _ if source.is_denied() => "use a certificate that is granted the volume",
                _ => CHECK_HEALTH,
            },
            Self::Open(OpenError::Malformed { .. } | OpenError::Forked) | Self::Block(_) => {
                CHECK_HEALTH
            }
            Self::Open(OpenError::Thread) => "raise the limits on processes and open files",
            Self::Unformatted { .. } => "--format creates a file system",
            Self::Mount(source) if matches!(**source, Self::Tool { .. }) => {
                "check the mount options and `dmesg`; a volume with data is never formatted"
            }
            Self::Format { source, .. } | Self::Mount(source) => source.hint(),
            Self::Tool { .. } => "correct the problem that the tool reports, then try again",
            Self::Helper(text) => text.split_once(HINT).map_or(CHECK_HOST, |(_, hint)| hint),
            Self::NotMounted(_) => "`findmnt` and `tidewater volume device list` show the mounts",
            Self::Unmount { error, .. } if error.kind() == io::ErrorKind::ResourceBusy => {
                "stop the processes that use the file system"
            }
            Self::Unmount { error, .. } if error.kind() == io::ErrorKind::InvalidInput => {
                "another command may have just unmounted it; check `findmnt`"
            }
            Self::ServerDied => {
                "mount the volume at the same directory again, or run `tidewater attach detach`"
            }
            Self::StillAttached => {
                "it is detached once no bind mount or other mount namespace uses the file system"
            }
            Self::NoPartition { .. } => {
                "without --partition or --logical-volume, the largest file system is mounted"
            }
            Self::Backup(error) => error.hint.as_deref().unwrap_or("check the repository"),
            Self::Config(_) => "correct that setting",
            Self::Unkillable => "find the blocked process on this host before restarting the agent",
            Self::Step { step, source } => system_hint(step, source),
            Self::Run { source, .. } if source.raw_os_error() == Some(libc::ENOENT) => {
                "install that program, or add it to PATH"
            }
            Self::Run { source: error, .. } | Self::Unmount { error, .. } | Self::Io(error) => {
                system_hint("", error)
            }
        }
    }

    /// The message followed by those of its causes.
    pub(crate) fn with_causes(&self) -> String {
        let causes = iter::successors(self.source(), |&cause| cause.source());
        causes.fold(self.to_string(), |text, cause| format!("{text}: {cause}"))
    }
}

/// The remedy for an error of the operating system in the step `name`.
fn system_hint(name: &str, error: &io::Error) -> &'static str {
    match (name, error.raw_os_error().unwrap_or_default()) {
        (_, libc::EMFILE | libc::ENFILE | libc::EAGAIN | libc::ENOMEM) => {
            "free memory, or raise the limits on processes and open files"
        }
        (step::FUSE | step::LOOP_DEVICE, _) => {
            "load the fuse and loop modules; a container needs privileges and the host's /dev"
        }
        (step::NBD_DEVICE, _) => {
            "load the nbd module; a container needs privileges and the host's /dev and network"
        }
        (step::READ_RESULT, libc::ENOENT) => "the mount has just ended; check `findmnt`",
        (_, libc::ENOENT | libc::ENOTDIR | libc::EEXIST | libc::ELOOP | libc::ENAMETOOLONG) => {
            "check the path and its parent directories"
        }
        (_, libc::EPERM | libc::EACCES) => "run as root; a container must be privileged",
        (_, libc::ENOSPC | libc::EDQUOT) => "free space in that file system",
        (_, libc::EROFS) => "make that file system writable, or use another path",
        _ => CHECK_HOST,
    }
}

impl From<rustix::io::Errno> for Error {
    fn from(errno: rustix::io::Errno) -> Self {
        Self::Io(errno.into())
    }
}

/// Names the step of a system error, in words that follow "cannot".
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
        let step = Error::running("mkfs.ext4")(io::Error::other("not found"));
        let error = Error::Format { directory: "/data".into(), source: step.into() };
        assert_eq!(
            error.with_causes(),
            "cannot create the file system for /data: cannot run mkfs.ext4: not found"
        );
    }

    fn failed(step: &str, errno: i32) -> Error {
        Err::<(), _>(io::Error::from_raw_os_error(errno)).context(step).unwrap_err()
    }

    #[test]
    fn the_remedy_follows_the_step_and_its_cause() {
        let refused = Error::Tool { name: "mount".to_owned(), stderr: "bad option".to_owned() };
        let missing = Error::running("mount")(io::Error::from_raw_os_error(libc::ENOENT));
        for (error, remedy) in [
            (failed(step::LOOP_DEVICE, libc::ENOENT), "loop modules"),
            (failed(step::LOOP_DEVICE, libc::EMFILE), "open files"),
            (failed(step::NBD_DEVICE, libc::EPERM), "nbd module"),
            (failed("create /m", libc::ENOENT), "check the path"),
            (failed("record the mount in /run", libc::ENOSPC), "free space"),
            (Error::Mount(missing.into()), "install"),
            (Error::Mount(refused.into()), "mount options"),
            (Error::Helper("killed".to_owned()), "kernel log"),
        ] {
            assert!(error.hint().contains(remedy), "{error:?}: {}", error.hint());
        }
    }

    #[test]
    fn a_helpers_error_keeps_its_cause_and_its_remedy() {
        let error = failed(step::LOOP_DEVICE, libc::EPERM);
        let received = Error::Helper(error.for_caller().with_causes());
        let expected = "cannot mount volume \"db\": cannot set up a loop device: Operation not";
        assert!(received.describe("mount", "db").starts_with(expected), "{received}");
        assert_eq!(received.explain("mount", "db"), error.explain("mount", "db"));
    }

    #[test]
    fn an_error_after_an_unmount_does_not_report_the_unmount_as_failed() {
        let text = Error::ServerDied.describe("unmount", "db");
        assert!(text.starts_with("cannot cleanly close volume \"db\": unmounted, but"), "{text}");
    }
}
