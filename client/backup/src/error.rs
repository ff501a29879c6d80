//! The crate's error type.

use tidewater_client::{BlockError, MetaError, SnapshotError};

/// The category of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The location or its settings are invalid, or the key is missing or wrong. Nothing was changed.
    Invalid,
    /// The repository or the backup does not exist. Nothing was changed.
    NotFound,
    /// Another process holds or took the lock, a name is ambiguous, or the format is too new.
    Conflict,
    /// A file of the repository is missing or corrupt.
    Damaged,
    /// The repository's file system has no free blocks, inodes or quota. The file was not written.
    NoSpace,
    /// The server's policy or a retention period forbids the request, which had no effect.
    Refused,
    /// Any other failure of the directory or the server. The request may have taken effect.
    Storage,
    /// The volume could not be read or written.
    Device,
    /// The cluster refused a request, or did not answer.
    Cluster,
    /// A task of the backup service made no progress, and was abandoned.
    Stalled,
    /// The watcher stopped the operation.
    Interrupted,
}

/// Why an operation on a repository failed.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct Error {
    /// The category.
    pub kind: ErrorKind,
    /// What failed, on which object, and why.
    pub message: String,
    /// The suggested next step.
    pub hint: Option<String>,
    /// The cause of an [`ErrorKind::Device`].
    pub device: Option<Box<BlockError>>,
    /// The cause of an [`ErrorKind::Cluster`].
    pub cluster: Option<Box<SnapshotError>>,
}

impl Error {
    /// Creates an error without a hint.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), hint: None, device: None, cluster: None }
    }

    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    pub(crate) fn storage(cause: impl std::fmt::Display) -> Self {
        Self::new(ErrorKind::Storage, cause.to_string())
    }
}

impl From<SnapshotError> for Error {
    fn from(error: SnapshotError) -> Self {
        let described = Self::new(ErrorKind::Cluster, error.to_string());
        Self { cluster: Some(Box::new(error)), ..described }
    }
}

impl From<MetaError> for Error {
    fn from(error: MetaError) -> Self {
        SnapshotError::Meta(error).into()
    }
}

impl From<BlockError> for Error {
    fn from(error: BlockError) -> Self {
        let described = Self::new(ErrorKind::Device, error.to_string());
        Self { device: Some(Box::new(error)), ..described }
    }
}
