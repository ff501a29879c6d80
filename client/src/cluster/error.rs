//! The error type into which the crate's more specific errors convert.

use std::io;

use tidewater_proto::{
    meta_client::{MetaCode, MetaError},
    reason::Reason,
    tls,
};

use super::snapshot::SnapshotError;
use crate::{BlockError, CloseError, OpenError, keys::SecretError};

/// Any error of a cluster or volume handle. The more specific errors convert into it with `?`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The metadata cluster refused, or did not answer.
    #[error(transparent)]
    Meta(#[from] MetaError),
    /// A volume could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A read, write or flush failed.
    #[error(transparent)]
    Block(#[from] BlockError),
    /// A volume was not closed cleanly.
    #[error(transparent)]
    Close(#[from] CloseError),
    /// A job such as a rollback failed, for a cause that no other variant describes.
    #[error(transparent)]
    Snapshot(SnapshotError),
    /// Credentials could not be loaded.
    #[error(transparent)]
    Tls(#[from] tls::LoadError),
    /// A key file or a passphrase is unusable.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// A system call or a [`Cursor`](crate::blocking::Cursor) failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Error {
    /// Returns the category of the failure, if a call to the metadata cluster caused it.
    pub fn code(&self) -> Option<MetaCode> {
        self.meta().map(|error| error.code)
    }

    /// Returns the [reason](MetaError::reason) of the failure, if a call to the metadata cluster caused it.
    pub fn reason(&self) -> Option<Reason> {
        self.meta().map(|error| error.reason)
    }

    fn meta(&self) -> Option<&MetaError> {
        match self {
            Self::Meta(source)
            | Self::Open(OpenError::Meta { source, .. })
            | Self::Close(CloseError::Detach(source)) => Some(source),
            _ => None,
        }
    }
}

impl From<SnapshotError> for Error {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Meta(error) => error.into(),
            SnapshotError::Open(error) => error.into(),
            SnapshotError::Io(error) => error.into(),
            SnapshotError::Close(error) => error.into(),
            other => Self::Snapshot(other),
        }
    }
}
