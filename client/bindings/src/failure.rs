//! Errors as plain values.

use std::{any::Any, error::Error as _};

use tidewater_client::{Error, Kind, MetaError, OpenError, Outcome, Reason};

/// An error of the client or of a binding.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The closest `errno` value.
    pub errno: i32,
    /// Whether the operation took effect.
    pub outcome: Outcome,
    /// A stable name of the cause, such as `not-found`.
    pub reason: &'static str,
    /// A description for people.
    pub message: String,
}

impl Failure {
    /// Creates the error for a call that was refused before it had any effect.
    pub fn refused(errno: i32, reason: &'static str, message: impl Into<String>) -> Self {
        Self { errno, outcome: Outcome::NotApplied, reason, message: message.into() }
    }

    /// Creates the error for an invalid argument.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::refused(libc::EINVAL, "invalid", message)
    }

    /// Creates the error for a call on a closed handle.
    pub fn closed() -> Self {
        Self::refused(libc::ESHUTDOWN, "closed", "the handle is closed")
    }

    /// Creates the error for a caught panic.
    pub fn from_panic(payload: &(dyn Any + Send)) -> Self {
        let formatted = payload.downcast_ref::<String>().map(String::as_str);
        let text = formatted.or_else(|| payload.downcast_ref::<&str>().copied());
        Self {
            errno: libc::EIO,
            outcome: Outcome::Unknown,
            reason: "internal",
            message: format!("bug in the client library: {}", text.unwrap_or("it panicked")),
        }
    }
}

impl<E: Into<Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        let error = error.into();
        let mut message = error.to_string();
        for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
            // Some errors already quote their source.
            let cause = cause.to_string();
            if !message.contains(&cause) {
                message = format!("{message}: {cause}");
            }
        }
        Self { errno: error.errno(), outcome: error.outcome(), reason: reason(&error), message }
    }
}

/// Names the cause. A refusal by the meta nodes has the same word as in the CLI's JSON.
fn reason(error: &Error) -> &'static str {
    if let Some((code, reason)) = error.code().zip(error.reason()) {
        return MetaError::new(code, "").because(reason).reason_name();
    }
    match (error.kind(), error) {
        (Some(kind), _) => kind_name(kind),
        (None, Error::Secret(_)) => Reason::WrongKey.name(),
        (None, Error::Tls(_)) => "unusable-certificate",
        (None, Error::Io(_) | Error::Open(OpenError::Thread)) => "system",
        (None, _) => Reason::Other.name(),
    }
}

fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Fenced => "fenced",
        Kind::TimedOut => "timed-out",
        Kind::Busy => "busy",
        Kind::Contended => "contended",
        Kind::SourceActive => "source-active",
        Kind::NoSpace => "no-space",
        Kind::Corrupt => "corrupt",
        Kind::Lost => "lost",
        Kind::Unaligned => "unaligned",
        Kind::OutOfRange => "out-of-range",
        Kind::ReadOnly => "read-only",
        Kind::Refused => "invalid",
        Kind::Forgotten => "forgotten",
        Kind::NoVolume => "not-found",
        Kind::Closed => "closed",
        Kind::Forked => "forked",
        Kind::File(_) | Kind::Injected => Reason::Other.name(),
    }
}
