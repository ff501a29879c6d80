//! Errors of the launcher.

use std::{io, net::SocketAddr, path::PathBuf, process::ExitStatus, time::Duration};

use tidewater_base::failure::{Code, Failure};
use tidewater_client::MetaError;

use super::spec::Daemon;

/// Failure of the launcher, or of a process it runs.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// The data directory is on a file system that keeps files in memory only, or refuses `O_DIRECT`.
    #[error(
        "{} is in memory or does not support O_DIRECT; choose a directory on a disk with --dir or TMPDIR", .folder.display()
    )]
    NoDirectIo {
        /// The rejected directory.
        folder: PathBuf,
    },
    /// A file system operation failed.
    #[error("{}: {source}", .path.display())]
    File {
        /// The affected path.
        path: PathBuf,
        /// Underlying error.
        #[source]
        source: io::Error,
    },
    /// The `tidewater` binary was not found beside the running program.
    #[error("no tidewater binary at {}; build it, or set TIDEWATER_BIN", .looked.display())]
    NoBinary {
        /// Last path tried.
        looked: PathBuf,
    },
    /// All port ranges are taken by other clusters.
    #[error("no free range of ports on 127.0.0.1")]
    NoPorts,
    /// A relay could not listen on its address.
    #[error("cannot start a relay at {at}")]
    Relay {
        /// The relay's listen address.
        at: SocketAddr,
        /// Underlying error.
        #[source]
        source: io::Error,
    },
    /// A process could not be started, signalled or waited for.
    #[error("{seat}: {source}")]
    Process {
        /// The affected process.
        seat: Daemon,
        /// Underlying error.
        #[source]
        source: io::Error,
    },
    /// A process exited unexpectedly.
    #[error("{seat} exited with {status}; last log lines:\n{log}")]
    Ended {
        /// The process that exited.
        seat: Daemon,
        /// Exit code or signal.
        status: ExitStatus,
        /// Last lines of its log.
        log: String,
    },
    /// There is no such process in the cluster, or it is not running.
    #[error("{seat} is not running")]
    NotRunning {
        /// The requested process.
        seat: Daemon,
    },
    /// A condition did not come true in time.
    #[error("timed out after {waited:?} waiting for {what}; last seen: {last}")]
    Timeout {
        /// The condition.
        what: String,
        /// The timeout that expired.
        waited: Duration,
        /// Last observed state.
        last: String,
    },
    /// SIGINT or SIGTERM interrupted a wait.
    #[error("interrupted")]
    Interrupted,
    /// The metadata cluster did not answer or refused.
    #[error(transparent)]
    Meta(#[from] MetaError),
}

impl ClusterError {
    pub(crate) fn file(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        |source| Self::File { path, source }
    }

    pub(crate) fn process(seat: Daemon) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Process { seat, source }
    }
}

impl From<ClusterError> for Failure {
    fn from(error: ClusterError) -> Self {
        match error {
            ClusterError::Meta(error) => error.into(),
            error @ ClusterError::NoDirectIo { .. } => Self::new(Code::Usage, error.to_string()),
            error @ ClusterError::Interrupted => Self::new(Code::Interrupted, error.to_string()),
            error @ ClusterError::Timeout { .. } => Self::new(Code::TimedOut, error.to_string()),
            error => Self::new(Code::Other, error.to_string()),
        }
    }
}
