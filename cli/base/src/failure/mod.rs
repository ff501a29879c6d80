//! Command errors, each with an exit code, a reason code, a message and an optional hint.

#[cfg(feature = "mount")]
mod mount;
pub mod reason;
#[cfg(feature = "servers")]
mod server;

use std::io;

use serde::Serialize;
use tidewater_client::{
    BlockError, Kind, MetaCode, MetaError, OpenError, Reason, SnapshotError, agent::StartError,
    gateway::GatewayError,
};

/// Error category, which determines the exit code and the `code` field in JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Code {
    /// Anything not named below.
    Other,
    /// The command line or the configuration is wrong.
    Usage,
    /// The named object does not exist.
    NotFound,
    /// A precondition failed: the object already exists, is attached, or has changed.
    Conflict,
    /// No meta node answered, or none leads.
    Unreachable,
    /// A health or integrity check found problems.
    Unhealthy,
    /// No answer in time; the operation may still take effect.
    TimedOut,
    /// Ended by SIGINT, SIGTERM or SIGHUP.
    Interrupted,
}

impl Code {
    /// The process's exit code.
    pub fn exit(self) -> u8 {
        match self {
            Self::Other => 1,
            Self::Usage => 2,
            Self::NotFound => 3,
            Self::Conflict => 4,
            Self::Unreachable => 5,
            Self::Unhealthy => 6,
            Self::TimedOut => 9,
            Self::Interrupted => 130,
        }
    }

    /// The reason of a failure that has no more specific one.
    fn reason(self) -> &'static str {
        match self {
            Self::Other => "other",
            Self::Usage => "invalid",
            Self::NotFound => "not-found",
            Self::Conflict => "conflict",
            Self::Unreachable => "unreachable",
            Self::Unhealthy => "unhealthy",
            Self::TimedOut => "timed-out",
            Self::Interrupted => "interrupted",
        }
    }
}

/// Hint for a failure to bind a listen address.
pub const FREE_ADDRESS: &str = "use a local address and a port or socket that is free";

/// Hint for a volume that another client has attached.
const RELEASE_HOLDER: &str = "stop the holder that `tidewater attach list` shows; if it no longer runs, release the \
                              volume with `tidewater attach detach SESSION`, which loses its unsynced writes";

/// Why a command did not succeed.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// Error category.
    pub code: Code,
    /// A word that scripts can branch on. See [`reason`].
    pub reason: &'static str,
    /// Description of the failure.
    pub message: String,
    /// Suggested next step.
    pub hint: Option<String>,
}

impl Failure {
    /// Creates a failure without a hint.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, reason: code.reason(), message: message.into(), hint: None }
    }

    /// Creates a usage error for an invalid configuration.
    pub fn config(message: impl Into<String>) -> Self {
        Self::new(Code::Usage, message)
            .hint("see docs/reference/configuration.md for valid settings")
    }

    /// Replaces the default [`reason`], which is derived from the error code, with a more specific one.
    #[must_use]
    pub fn because(self, reason: &'static str) -> Self {
        Self { reason, ..self }
    }

    /// Adds a suggested next step.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// As `{"error": {...}}`, for `-o json`.
    pub fn json(&self) -> serde_json::Value {
        let Self { code, reason, message, hint } = self;
        serde_json::json!({
            "error": { "code": code, "reason": reason, "message": message, "hint": hint }
        })
    }
}

fn reason_of(cause: &(dyn std::error::Error + 'static)) -> Option<&'static str> {
    if let Some(error) = cause.downcast_ref::<MetaError>() {
        return Some(error.reason_name());
    }
    match cause.downcast_ref::<io::Error>()?.kind() {
        io::ErrorKind::PermissionDenied => Some(reason::DENIED),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Some(reason::NO_SPACE),
        _ => None,
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        match error.downcast::<Self>() {
            Ok(failure) => failure,
            Err(error) => {
                let reason = error.chain().find_map(reason_of).unwrap_or(Code::Other.reason());
                Self::new(Code::Other, format!("{error:#}")).because(reason)
            }
        }
    }
}

impl From<MetaError> for Failure {
    fn from(error: MetaError) -> Self {
        let code = match error.code {
            MetaCode::NotFound => Code::NotFound,
            MetaCode::Exists | MetaCode::Conflict => Code::Conflict,
            MetaCode::Invalid => Code::Usage,
            MetaCode::Unreachable => Code::Unreachable,
            MetaCode::TimedOut | MetaCode::Unknown => Code::TimedOut,
            MetaCode::NoRoom | MetaCode::Unsupported | MetaCode::Internal => Code::Other,
        };
        let failure = Self::new(code, error.to_string()).because(error.reason_name());
        match error.code {
            MetaCode::Unreachable if error.reason == Reason::AwaitingRaise => {
                failure.hint("retry shortly; `tidewater health` names any process that blocks the upgrade")
            }
            MetaCode::Unreachable => failure.hint(
                "check --endpoint (or TIDEWATER_ENDPOINT) and that a majority of meta nodes is running",
            ),
            MetaCode::TimedOut => {
                failure.hint("check whether the operation took effect, then retry with a longer --timeout")
            }
            MetaCode::Unknown => {
                failure.hint("the operation may have taken effect; check before retrying")
            }
            MetaCode::NoRoom if error.reason == Reason::LimitReached => {
                failure.hint("docs/reference/limits.md lists the fixed limits; more space does not raise them")
            }
            MetaCode::NoRoom if error.reason == Reason::QuotaExceeded => {
                failure.hint("delete volumes, or raise the cap with `tidewater quota set`")
            }
            MetaCode::NoRoom => failure.hint("`tidewater node list` shows which servers have free space"),
            MetaCode::Unsupported => failure.hint("`tidewater cluster upgrade status` shows which servers are upgraded"),
            MetaCode::NotFound => failure.hint(where_to_look(error.reason)),
            MetaCode::Exists => failure.hint("use the existing object or choose another name"),
            MetaCode::Conflict if error.reason == Reason::NotFenced => failure.hint(
                "do not repeat the detach; each segment fences the holder before it serves another, and `tidewater health` shows which are inactive",
            ),
            MetaCode::Conflict if error.reason == Reason::Attached => failure.hint(RELEASE_HOLDER),
            MetaCode::Conflict => failure.hint(
                "check the current state with `show`, `list` or `attach list`, then retry",
            ),
            MetaCode::Invalid if error.reason == Reason::KeyRequired => failure.hint(
                "give --key-file or --passphrase-file; a gateway or an agent needs VOLUME.key or VOLUME.passphrase in its --key-dir",
            ),
            MetaCode::Invalid if error.reason == Reason::WrongKey => {
                failure.hint("`tidewater volume list` shows which volumes are encrypted, and `volume key list` shows their keys")
            }
            MetaCode::Invalid => failure.hint("run the command with --help to see valid arguments"),
            MetaCode::Internal if error.reason == Reason::Denied => failure
                .hint("give --tls-dir (or TIDEWATER_TLS_DIR) a certificate that allows this command"),
            MetaCode::Internal => failure.hint("see the meta leader's log for details"),
        }
    }
}

/// The hint for an object that the leader does not know.
fn where_to_look(reason: Reason) -> &'static str {
    match reason {
        Reason::UnknownDecision => "`tidewater decision list` shows the decisions",
        Reason::UnknownMigration => "`tidewater migration list` shows the migrations",
        Reason::UnknownSnapshot => "`tidewater snapshot list` shows the snapshots",
        _ => {
            "check the name with `tidewater volume list`, `node list`, `program list` or `attach list`"
        }
    }
}

#[cfg(feature = "backup")]
impl From<tidewater_backup::Error> for Failure {
    fn from(error: tidewater_backup::Error) -> Self {
        use tidewater_backup::ErrorKind;
        if let Some(cause) = error.device {
            return (*cause).into();
        }
        if let Some(cause) = error.cluster {
            return Self { message: error.message, ..(*cause).into() };
        }
        let code = match error.kind {
            ErrorKind::Invalid => Code::Usage,
            ErrorKind::NotFound => Code::NotFound,
            ErrorKind::Conflict => Code::Conflict,
            ErrorKind::Damaged => Code::Unhealthy,
            ErrorKind::Interrupted => Code::Interrupted,
            _ => Code::Other,
        };
        let reason = match error.kind {
            ErrorKind::Damaged => reason::CORRUPT,
            ErrorKind::NoSpace => reason::NO_SPACE,
            ErrorKind::Refused => reason::DENIED,
            _ => code.reason(),
        };
        Self { code, reason, message: error.message, hint: error.hint }
    }
}

impl From<BlockError> for Failure {
    fn from(error: BlockError) -> Self {
        let unanswered = matches!(error.kind, Kind::TimedOut | Kind::Busy);
        let code = if unanswered { Code::Unreachable } else { Code::Other };
        let hint = if error.kind == Kind::NoSpace {
            "run `tidewater health` to find full servers, and check that `tidewater node list` has a server for each replica"
        } else if error.kind == Kind::Fenced {
            "the command was detached, or was stopped or cut off until its attachment expired; run it again"
        } else {
            "run `tidewater health` to find the cause"
        };
        let reason = match error.kind {
            Kind::NoSpace => reason::NO_SPACE,
            Kind::Fenced => reason::FENCED,
            Kind::Corrupt => reason::CORRUPT,
            _ => code.reason(),
        };
        Self::new(code, error.to_string()).because(reason).hint(hint)
    }
}

impl From<GatewayError> for Failure {
    fn from(error: GatewayError) -> Self {
        match error {
            GatewayError::Open(OpenError::Meta { volume, source }) => {
                let attached = source.reason == Reason::Attached;
                let mut failure = Self::from(source);
                if attached {
                    failure = failure.hint(
                        "`tidewater attach list` shows the current holder; --take-over fences it",
                    );
                }
                Self { message: format!("attach volume {volume}: {failure}"), ..failure }
            }
            GatewayError::SameName { .. } | GatewayError::NoExports => {
                Self::new(Code::Usage, error.to_string())
                    .hint("export at least one volume, and list each volume only once")
            }
            GatewayError::SameVolume { .. } => Self::new(Code::Conflict, error.to_string()),
            GatewayError::Unanswered => Self::new(Code::TimedOut, error.to_string())
                .hint("run `tidewater health` to find the cause"),
            GatewayError::Listen(error) => {
                let message = format!("{:#}", anyhow::Error::from(error));
                Self::new(Code::Usage, message).hint(FREE_ADDRESS)
            }
            GatewayError::Open(
                OpenError::Malformed { .. } | OpenError::Thread | OpenError::Forked,
            )
            | GatewayError::Close { .. } => anyhow::Error::from(error).into(),
        }
    }
}

impl From<SnapshotError> for Failure {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Meta(error) => error.into(),
            // These commands have no --take-over.
            SnapshotError::Open(OpenError::Meta { volume, source }) => {
                let failure = Self::from(source);
                Self { message: format!("attach volume {volume}: {failure}"), ..failure }
            }
            SnapshotError::Open(error) => GatewayError::Open(error).into(),
            SnapshotError::Io(error) => error.into(),
            SnapshotError::Cancelled => Self::new(Code::Conflict, error.to_string())
                .hint("`tidewater job list` and `tidewater event list` show what happened"),
            SnapshotError::NotRolledBack(ref cause) => {
                Self { message: error.to_string(), ..cause.clone().into() }
            }
            SnapshotError::Unfinished(cause) => {
                let cause = Self::from(*cause);
                let message = format!(
                    "the rollback is unfinished, and the volume cannot be attached: {cause}"
                );
                Self { message, ..cause }.hint(
                    "repeat the command, or see `tidewater job list` and `tidewater job cancel --help`",
                )
            }
            other => anyhow::Error::from(other).into(),
        }
    }
}

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Meta(error) => error.into(),
            StartError::Listen { .. } => {
                Self::new(Code::Usage, error.to_string()).hint(FREE_ADDRESS)
            }
            _ => Self::new(Code::Usage, error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hint_follows_the_reason_and_not_the_message() {
        for (reason, command) in
            [(Reason::QuotaExceeded, "quota set"), (Reason::Other, "node list")]
        {
            let error = MetaError::new(MetaCode::NoRoom, "limit reached").because(reason);
            assert!(Failure::from(error).hint.unwrap().contains(command), "{reason:?}");
        }
    }

    #[test]
    fn every_refusal_of_the_cluster_has_its_exit_code_and_a_hint() {
        for (code, exit) in [
            (MetaCode::NotFound, 3),
            (MetaCode::Exists, 4),
            (MetaCode::Conflict, 4),
            (MetaCode::Invalid, 2),
            (MetaCode::NoRoom, 1),
            (MetaCode::Unreachable, 5),
            (MetaCode::TimedOut, 9),
            (MetaCode::Unknown, 9),
            (MetaCode::Unsupported, 1),
            (MetaCode::Internal, 1),
        ] {
            let failure = Failure::from(MetaError::new(code, "no"));
            assert_eq!(failure.code.exit(), exit, "{code:?}");
            assert!(failure.hint.is_some_and(|hint| !hint.is_empty()), "{code:?}");
        }
        let source = MetaError::new(MetaCode::Conflict, "in use").because(Reason::Attached);
        let refused = GatewayError::Open(OpenError::Meta { volume: "v".to_owned(), source });
        let hint = Failure::from(refused).hint.expect("a hint");
        assert!(hint.contains("--take-over") && hint.contains("attach list"), "{hint}");
    }
}
