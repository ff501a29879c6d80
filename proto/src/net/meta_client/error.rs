//! The errors of calls to the metadata cluster.

use std::{error::Error as _, fmt};

use tonic::{Code, Status};

use crate::{
    reason::Reason,
    tls::{self, grpc::HandshakeError},
};

/// A call that the metadata cluster refused, or that did not reach it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MetaError {
    /// The error category.
    pub code: MetaCode,
    /// Why the request was refused. Branch on this and on the code, never on the message.
    pub reason: Reason,
    /// Human-readable description.
    pub message: String,
    /// Whether an earlier attempt of the call went unanswered.
    pub(super) follows_unanswered: bool,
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

impl MetaError {
    /// Creates an error that has no more specific reason than its code.
    pub fn new(code: MetaCode, message: impl Into<String>) -> Self {
        Self { code, reason: Reason::Other, message: message.into(), follows_unanswered: false }
    }

    /// Sets the reason.
    #[must_use]
    pub fn because(self, reason: Reason) -> Self {
        Self { reason, ..self }
    }

    /// The most specific word for the cause: the [name](Reason::name) of the reason, or else one for the code.
    pub fn reason_name(&self) -> &'static str {
        match self.code {
            _ if self.reason != Reason::Other => self.reason.name(),
            MetaCode::NotFound => "not-found",
            MetaCode::Exists => "exists",
            MetaCode::Conflict => "conflict",
            MetaCode::Invalid => "invalid",
            MetaCode::NoRoom => "no-room",
            MetaCode::Unreachable => "unreachable",
            MetaCode::TimedOut => "timed-out",
            MetaCode::Unknown => "unknown",
            MetaCode::Unsupported => "unsupported",
            MetaCode::Internal => "internal",
        }
    }

    /// Returns whether a retry may succeed without intervention.
    pub fn is_transient(&self) -> bool {
        matches!(self.code, MetaCode::Unreachable | MetaCode::TimedOut)
    }

    /// Returns whether the call may have taken effect, or may still do so. That includes a refusal of a retry, because
    /// the cluster may have accepted the unanswered attempt before it.
    pub fn may_have_taken_effect(&self) -> bool {
        self.follows_unanswered
            || self.is_transient()
            || self.code == MetaCode::Unknown
            || self.code == MetaCode::Internal && !self.is_denied()
    }

    /// Returns whether the call was refused because the caller has no certificate, or one that does not allow it.
    /// The [`code`](Self::code) is then [`Internal`](MetaCode::Internal), and the call had no effect.
    pub fn is_denied(&self) -> bool {
        self.reason == Reason::Denied
    }
}

/// Writes the message, and whether the request may have taken effect.
impl fmt::Display for MetaError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = &self.message;
        match self.code {
            MetaCode::Unreachable => write!(f, "metadata cluster unreachable: {message}"),
            MetaCode::TimedOut => write!(f, "{message}; the request may still take effect"),
            MetaCode::NotFound
            | MetaCode::Exists
            | MetaCode::Conflict
            | MetaCode::Invalid
            | MetaCode::NoRoom
            | MetaCode::Unsupported
            | MetaCode::Internal => f.write_str(message),
            MetaCode::Unknown => write!(
                f,
                "{message}; an earlier, unanswered attempt of this request may have succeeded"
            ),
        }
    }
}

impl std::error::Error for MetaError {}

impl From<tls::LoadError> for MetaError {
    fn from(error: tls::LoadError) -> Self {
        Self::new(MetaCode::Invalid, error.to_string())
    }
}

impl From<&Status> for MetaError {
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
        let reason = Reason::sent_with(status);
        let is_denial = code == MetaCode::Internal
            && matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated);
        match HandshakeError::behind(status) {
            Some(error) => Self::new(code, error.to_string()).because(reason),
            None if is_unknown_to_older_node(status) => {
                let message = "the meta leader runs an older release, which lacks this call: upgrade the meta nodes first";
                Self::new(MetaCode::Unsupported, message).because(Reason::UnknownMethod)
            }
            None if reason == Reason::UnknownMethod => {
                Self::new(MetaCode::Unsupported, text).because(reason)
            }
            None if is_denial => {
                Self::new(code, format!("permission denied: {text}")).because(Reason::Denied)
            }
            None => Self::new(code, text).because(reason),
        }
    }
}

/// Returns whether a meta node of release 0.4.0 lacks the method. Under TLS, such a node denies the call before it looks
/// for the handler.
pub(super) fn is_unknown_to_older_node(status: &Status) -> bool {
    let is_denied_as_unknown = status.code() == Code::PermissionDenied
        && Reason::sent_with(status) == Reason::UnknownMethod;
    !is_transport_failure(status) && (status.code() == Code::Unimplemented || is_denied_as_unknown)
}

/// Returns whether tonic produced `status` for a broken connection or stream. Its code then says nothing about the
/// request: HTTP/2's `ENHANCE_YOUR_CALM`, for example, becomes `ResourceExhausted`.
///
/// A status sent by a meta node has no source error. Neither have tonic's statuses for a truncated
/// stream or for a failure on the server's side of the connection, so those are recognised by their text.
pub(super) fn is_transport_failure(status: &Status) -> bool {
    const PREFIXES: [&str; 3] =
        ["h2 protocol error", "Unexpected EOF decoding stream", "Missing response message"];
    status.source().is_some() || PREFIXES.iter().any(|text| status.message().starts_with(text))
}
