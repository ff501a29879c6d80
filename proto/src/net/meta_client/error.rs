//! The errors of calls to the metadata cluster.

use std::{error::Error as _, fmt};

use tonic::{Code, Status};

use crate::{
    compat::reasons,
    reason::Reason,
    tls::{self, grpc::HandshakeError},
};

/// Prefix of the message of a call that the caller's certificate does not allow.
pub(crate) const DENIED: &str = "permission denied: ";

/// A failed call to the metadata cluster, with its reason. It converts to and from [`MetaError`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CallError {
    /// The error category.
    pub code: MetaCode,
    /// Why the request was refused. Branch on this and on the code, never on the message.
    pub reason: Reason,
    /// Human-readable description.
    pub message: String,
}

/// A call that the metadata cluster refused, or that did not reach it.
///
/// Unlike [`CallError`], it has no field for the reason, because released programs build it with struct literals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetaError {
    /// The error category.
    pub code: MetaCode,
    /// Human-readable description.
    pub message: String,
}

/// The category of a [`MetaError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MetaCode {
    /// No such volume, program, server or segment.
    NotFound,
    /// The name is taken.
    Exists,
    /// The current state forbids the call, for example because the volume is attached or the epoch is stale.
    Conflict,
    /// The request is malformed.
    Invalid,
    /// Too few servers have free space for the placement.
    NoRoom,
    /// No leader could be reached. The call may have taken effect.
    Unreachable,
    /// The call timed out and may still take effect.
    TimedOut,
    /// A retry returned "already exists" or "not found" after an unanswered attempt. Either that attempt or
    /// another client made the change.
    Unknown,
    /// The server does not implement the call.
    Unsupported,
    /// The server failed.
    Internal,
}

impl MetaCode {
    fn is_transient(self) -> bool {
        matches!(self, Self::Unreachable | Self::TimedOut)
    }

    /// Writes an error's message, and whether the request may have taken effect.
    fn describe(self, message: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable => write!(f, "metadata cluster unreachable: {message}"),
            Self::TimedOut => write!(f, "{message}; the request may still take effect"),
            Self::NotFound
            | Self::Exists
            | Self::Conflict
            | Self::Invalid
            | Self::NoRoom
            | Self::Unsupported
            | Self::Internal => f.write_str(message),
            Self::Unknown => write!(
                f,
                "{message}; an earlier, unanswered attempt of this request may have succeeded"
            ),
        }
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.code.describe(&self.message, f)
    }
}

impl std::error::Error for CallError {}

impl CallError {
    /// Creates an error that no meta node has sent, such as a client's own refusal.
    pub fn new(code: MetaCode, reason: Reason, message: String) -> Self {
        Self { code, reason, message }
    }

    /// Returns whether a retry may succeed without intervention.
    pub fn is_transient(&self) -> bool {
        self.code.is_transient()
    }
}

impl fmt::Display for MetaError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.code.describe(&self.message, f)
    }
}

impl std::error::Error for MetaError {}

impl MetaError {
    /// Returns whether a retry may succeed without intervention.
    pub fn is_transient(&self) -> bool {
        self.code.is_transient()
    }

    /// Returns whether the call was refused because the caller has no certificate, or one that does not allow it.
    /// The [`code`](Self::code) is then [`Internal`](MetaCode::Internal), and the call had no effect.
    pub fn is_denied(&self) -> bool {
        self.reason() == Reason::Denied
    }

    /// Returns why the request was refused. Branch on this and on the [`code`](Self::code), never on the message.
    ///
    /// The process looks the reason up by the message, and remembers at least the last 16,384 distinct messages of
    /// each reason. To change the message, or to keep the error for longer, convert it into a [`CallError`] first.
    pub fn reason(&self) -> Reason {
        reasons::of(self)
    }
}

impl From<tls::LoadError> for MetaError {
    fn from(error: tls::LoadError) -> Self {
        Self { code: MetaCode::Invalid, message: error.to_string() }
    }
}

impl From<CallError> for MetaError {
    fn from(error: CallError) -> Self {
        reasons::record(&error);
        Self { code: error.code, message: error.message }
    }
}

impl From<MetaError> for CallError {
    fn from(error: MetaError) -> Self {
        Self { code: error.code, reason: error.reason(), message: error.message }
    }
}

impl From<&Status> for MetaError {
    fn from(status: &Status) -> Self {
        CallError::from(status).into()
    }
}

impl From<&Status> for CallError {
    fn from(status: &Status) -> Self {
        let code = match status.code() {
            _ if is_transport_failure(status) => MetaCode::Unreachable,
            Code::NotFound => MetaCode::NotFound,
            Code::AlreadyExists => MetaCode::Exists,
            Code::FailedPrecondition => MetaCode::Conflict,
            Code::InvalidArgument | Code::OutOfRange => MetaCode::Invalid,
            Code::ResourceExhausted => MetaCode::NoRoom,
            Code::Unimplemented => MetaCode::Unsupported,
            Code::DeadlineExceeded => MetaCode::TimedOut,
            Code::Unavailable | Code::Cancelled | Code::Aborted | Code::Unknown => {
                MetaCode::Unreachable
            }
            Code::Ok
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::Internal
            | Code::DataLoss => MetaCode::Internal,
        };
        let text = status.message();
        let reason = Reason::sent_with(status).unwrap_or_else(|| reasons::from_text(code, text));
        let is_denial = code == MetaCode::Internal
            && matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated);
        match HandshakeError::behind(status) {
            Some(error) => Self::new(code, reason, error.to_string()),
            // Under TLS, a meta node denies a method of a later release before it looks for the handler.
            None if is_denial && reason == Reason::UnknownMethod => {
                Self::new(MetaCode::Unsupported, reason, text.to_owned())
            }
            None if is_denial => Self::new(code, Reason::Denied, format!("{DENIED}{text}")),
            None => Self::new(code, reason, text.to_owned()),
        }
    }
}

/// Returns whether tonic produced `status` for a broken connection or stream. Its code then says nothing about the
/// request: HTTP/2's `ENHANCE_YOUR_CALM`, for example, becomes `ResourceExhausted`.
///
/// A status sent by a meta node of any release has no source error. Neither have tonic's statuses for a truncated
/// stream or for a failure on the server's side of the connection, so those are recognised by their text.
pub(super) fn is_transport_failure(status: &Status) -> bool {
    const PREFIXES: [&str; 3] =
        ["h2 protocol error", "Unexpected EOF decoding stream", "Missing response message"];
    status.source().is_some() || PREFIXES.iter().any(|text| status.message().starts_with(text))
}
