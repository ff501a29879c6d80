//! The error type into which the crate's more specific errors convert.

use std::io;

use tidewater_proto::{
    meta_client::{MetaCode, MetaError},
    reason::Reason,
    tls,
};

use super::snapshot::SnapshotError;
use crate::{BlockError, CloseError, Kind, OpenError, Outcome, keys::SecretError};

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

    /// Returns the kind of the failure, if block I/O caused it.
    pub fn kind(&self) -> Option<Kind> {
        self.block().map(|error| error.kind)
    }

    /// Returns whether the failed operation took effect.
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Close(CloseError::Detach(_)) => Outcome::Applied,
            Self::Snapshot(SnapshotError::NotRolledBack(_)) | Self::Tls(_) | Self::Secret(_) => {
                Outcome::NotApplied
            }
            Self::Snapshot(_)
            | Self::Close(CloseError::Flush(_))
            | Self::Open(OpenError::Malformed { .. }) => Outcome::Unknown,
            Self::Meta(_) | Self::Open(_) => match self.meta() {
                Some(error) if error.may_have_taken_effect() => Outcome::Unknown,
                _ => Outcome::NotApplied,
            },
            Self::Block(_) | Self::Io(_) => {
                self.block().map_or(Outcome::Unknown, |error| error.outcome)
            }
        }
    }

    /// Returns the closest Linux `errno` value.
    pub fn errno(&self) -> i32 {
        if let Some(error) = self.block() {
            return error.errno();
        }
        match self {
            Self::Io(error) => error.raw_os_error().unwrap_or(libc::EIO),
            Self::Tls(_) | Self::Secret(_) => libc::EINVAL,
            Self::Snapshot(SnapshotError::Cancelled) => libc::ECANCELED,
            _ => self.meta().map_or(libc::EIO, errno_of),
        }
    }

    fn meta(&self) -> Option<&MetaError> {
        match self {
            Self::Meta(source)
            | Self::Open(OpenError::Meta { source, .. })
            | Self::Close(CloseError::Detach(source)) => Some(source),
            Self::Snapshot(SnapshotError::Unfinished(cause)) => match &**cause {
                SnapshotError::Meta(source)
                | SnapshotError::Open(OpenError::Meta { source, .. }) => Some(source),
                _ => None,
            },
            _ => None,
        }
    }

    fn block(&self) -> Option<&BlockError> {
        match self {
            Self::Block(source)
            | Self::Close(CloseError::Flush(source))
            | Self::Snapshot(SnapshotError::NotRolledBack(source)) => Some(source),
            Self::Snapshot(SnapshotError::Unfinished(cause)) => match &**cause {
                SnapshotError::Io(source) => Some(source),
                _ => None,
            },
            Self::Io(error) => error.get_ref()?.downcast_ref(),
            _ => None,
        }
    }
}

fn errno_of(error: &MetaError) -> i32 {
    match (error.reason, error.code) {
        (Reason::Denied, _) => libc::EACCES,
        (Reason::QuotaExceeded, _) => libc::EDQUOT,
        (Reason::KeyRequired, _) => libc::ENOKEY,
        (Reason::WrongKey, _) => libc::EKEYREJECTED,
        (Reason::NotEnoughSpace, _) | (_, MetaCode::NoRoom) => libc::ENOSPC,
        (_, MetaCode::NotFound) => libc::ENOENT,
        (_, MetaCode::Exists) => libc::EEXIST,
        (_, MetaCode::Conflict) => libc::EBUSY,
        (_, MetaCode::Invalid) => libc::EINVAL,
        (_, MetaCode::Unreachable) => libc::EHOSTUNREACH,
        (_, MetaCode::TimedOut) => libc::ETIMEDOUT,
        (_, MetaCode::Unsupported) => libc::EOPNOTSUPP,
        (_, MetaCode::Unknown | MetaCode::Internal) => libc::EIO,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrapped_error_keeps_its_cause_and_reports_the_outcome_of_the_whole_operation() {
        let no_space = BlockError::refused(Kind::NoSpace, 0, 512);
        let unfinished = |cause| Error::from(SnapshotError::Unfinished(Box::new(cause)));
        for (error, outcome) in [
            (io::Error::from(no_space.clone()).into(), Outcome::NotApplied),
            (SnapshotError::NotRolledBack(no_space.clone()).into(), Outcome::NotApplied),
            (CloseError::Flush(no_space.clone()).into(), Outcome::Unknown),
            (unfinished(no_space.into()), Outcome::Unknown),
        ] {
            assert_eq!((error.kind(), error.errno()), (Some(Kind::NoSpace), libc::ENOSPC));
            assert_eq!(error.outcome(), outcome, "{error}");
        }

        let denied = MetaError::new(MetaCode::Internal, "").because(Reason::Denied);
        for (error, outcome) in [
            (denied.clone().into(), Outcome::NotApplied),
            (CloseError::Detach(denied.clone()).into(), Outcome::Applied),
            (unfinished(denied.into()), Outcome::Unknown),
        ] {
            assert_eq!((error.reason(), error.errno()), (Some(Reason::Denied), libc::EACCES));
            assert_eq!(error.outcome(), outcome, "{error}");
        }
    }
}
