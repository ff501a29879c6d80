//! Block I/O errors, their outcomes and retry hints.

use std::{fmt, io};

/// The error returned by a block device operation.
///
/// A failed write may still take effect. Check [`outcome`](Self::outcome) before assuming that the old data
/// is intact, and [`retry`](Self::retry) to decide how to recover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockError {
    /// The cause of the failure.
    pub kind: Kind,
    /// Whether the operation took effect.
    pub outcome: Outcome,
    /// First byte of the operation, or of the part of it that failed.
    pub offset: u64,
    /// Length of the failed range in bytes.
    pub len: u64,
    /// Number of attempts made.
    pub tries: u32,
}

/// The cause of a [`BlockError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// The attachment was taken over or forcibly detached. All further I/O on this handle fails.
    Fenced,
    /// The operation exceeded the handle's [I/O timeout](crate::Open::io_timeout).
    TimedOut,
    /// The queue is full. Returned only by [`Volume::try_submit`](crate::Volume::try_submit) and
    /// [`Volume::submit_now`](crate::Volume::submit_now).
    Busy,
    /// A gateway's read-modify-write repeatedly conflicted with other writers of the block.
    Contended,
    /// The destination of a [handover](crate::Handover) may not write yet, because the source still uses the volume.
    SourceActive,
    /// The cluster has no space for the write.
    NoSpace,
    /// Stored bytes do not match their checksum (INV-SUM), or a write's buffer changed while the write was in flight.
    Corrupt,
    /// An acknowledged write was lost before it was flushed (durability `flush` only).
    Lost,
    /// The offset or length is not a multiple of 512, or a compare-and-write does not cover exactly one
    /// block.
    Unaligned,
    /// The range is empty or reaches past the end.
    OutOfRange,
    /// The handle is read-only.
    ReadOnly,
    /// A server rejected the request as malformed.
    Refused,
    /// The operation is older than the servers' deduplication window.
    Forgotten,
    /// The volume no longer exists.
    NoVolume,
    /// The handle was closed.
    Closed,
    /// The process is the child of a `fork`; see [`is_forked`](crate::is_forked).
    Forked,
    /// The file behind a `FileDevice` failed.
    File(io::ErrorKind),
    /// A [`FaultyDevice`](crate::FaultyDevice) injected the failure.
    Injected,
}

/// Whether a failed operation took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The operation did not and will not take effect (`:fail` in Jepsen).
    NotApplied,
    /// The operation may take effect partly or fully, now or later (`:info` in Jepsen).
    Unknown,
    /// The operation took effect, but a later step failed.
    Applied,
}

/// The recommended response to a [`BlockError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RetryHint {
    /// Retry the operation after a delay.
    Later,
    /// Reopen the volume before retrying.
    Reopen,
    /// The error is permanent; do not retry.
    Never,
}

impl BlockError {
    /// Creates the error for an operation that was rejected before being sent.
    pub(crate) fn refused(kind: Kind, offset: u64, len: u64) -> Self {
        Self { kind, outcome: Outcome::NotApplied, offset, len, tries: 0 }
    }

    /// Creates the error for an operation that may have taken effect.
    pub(crate) fn in_doubt(kind: Kind, offset: u64, len: u64) -> Self {
        Self { kind, outcome: Outcome::Unknown, offset, len, tries: 0 }
    }

    /// Returns whether and how the operation should be retried.
    pub fn retry(&self) -> RetryHint {
        match self.kind {
            Kind::TimedOut
            | Kind::Busy
            | Kind::Contended
            | Kind::SourceActive
            | Kind::NoSpace
            | Kind::Lost => RetryHint::Later,
            Kind::Fenced | Kind::Closed | Kind::Forgotten => RetryHint::Reopen,
            Kind::Corrupt
            | Kind::Unaligned
            | Kind::OutOfRange
            | Kind::ReadOnly
            | Kind::Refused
            | Kind::NoVolume
            | Kind::Forked
            | Kind::File(_)
            | Kind::Injected => RetryHint::Never,
        }
    }

    /// Returns the closest Linux `errno` value.
    pub fn errno(&self) -> i32 {
        use libc::{EAGAIN, EBUSY, EINVAL, EIO, ENOSPC, EPERM, ESHUTDOWN, ETIMEDOUT};
        match self.kind {
            Kind::Fenced | Kind::Closed | Kind::NoVolume | Kind::Forked => ESHUTDOWN,
            Kind::TimedOut => ETIMEDOUT,
            Kind::Busy | Kind::Contended => EAGAIN,
            Kind::SourceActive => EBUSY,
            Kind::NoSpace => ENOSPC,
            Kind::Unaligned | Kind::OutOfRange | Kind::Refused => EINVAL,
            Kind::ReadOnly => EPERM,
            Kind::Corrupt | Kind::Lost | Kind::Forgotten | Kind::File(_) | Kind::Injected => EIO,
        }
    }
}

impl std::error::Error for BlockError {}

impl From<BlockError> for io::Error {
    /// The result wraps `error`, so its [outcome](BlockError::outcome) remains available through `get_ref`.
    fn from(error: BlockError) -> Self {
        let kind = match error.kind {
            Kind::File(kind) => kind,
            _ => Self::from_raw_os_error(error.errno()).kind(),
        };
        Self::new(kind, error)
    }
}

impl fmt::Display for BlockError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.kind {
            Kind::Fenced => "the attachment was fenced",
            Kind::TimedOut => "timed out",
            Kind::Busy => "the queue is full",
            Kind::Contended => "too many conflicting writes to the block",
            Kind::SourceActive => {
                "the handover's source still uses the volume (migrate without copying this disk; if the guest has \
                 already moved, stop the source's QEMU), so the write was refused"
            }
            // The write was never sent, so its segment could not be placed.
            Kind::NoSpace if self.tries == 0 => "no space left, or fewer servers than replicas",
            Kind::NoSpace => "no space left",
            Kind::Corrupt => "data does not match its checksum",
            Kind::Lost => "an acknowledged write was lost before it was flushed",
            Kind::Unaligned => "range is not aligned",
            Kind::OutOfRange => "range is empty or reaches past the end",
            Kind::ReadOnly => "the handle is read-only",
            Kind::Refused => "a server refused the request as malformed",
            Kind::Forgotten => "the operation is outside the deduplication window",
            Kind::NoVolume => "the volume no longer exists",
            Kind::Closed => "the handle is closed",
            Kind::Forked => "the library cannot be used in the child of a fork",
            Kind::File(kind) => return write!(f, "{kind} at {}+{}", self.offset, self.len),
            Kind::Injected => "injected fault",
        };
        let outcome = match self.outcome {
            Outcome::NotApplied => "not applied",
            Outcome::Unknown => "may have been applied",
            Outcome::Applied => "was applied",
        };
        let tries = if self.tries == 1 { "try" } else { "tries" };
        write!(f, "{what} at {}+{} ({outcome}, {} {tries})", self.offset, self.len, self.tries)
    }
}
