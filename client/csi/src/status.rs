//! The gRPC statuses of failed calls.

use tidewater_client::{MetaCode, MetaError};
use tonic::{Code, Status};

/// Describes a failed call to the meta nodes as "cannot `action`: reason".
pub(crate) fn of_meta(action: &str, error: &MetaError) -> Status {
    Status::new(code_of(error), format!("cannot {action}: {error}"))
}

pub(crate) fn code_of(error: &MetaError) -> Code {
    match error.code {
        MetaCode::NotFound => Code::NotFound,
        MetaCode::Exists => Code::AlreadyExists,
        MetaCode::Conflict | MetaCode::Unsupported => Code::FailedPrecondition,
        MetaCode::Invalid => Code::InvalidArgument,
        MetaCode::NoRoom => Code::ResourceExhausted,
        // Orchestrators take these codes to mean that the call may have taken effect, and repeat it.
        MetaCode::Unreachable | MetaCode::Unknown => Code::Unavailable,
        MetaCode::TimedOut => Code::DeadlineExceeded,
        MetaCode::Internal => Code::Internal,
    }
}

/// Refuses a request that lacks a required field.
pub(crate) fn required(field: &str, value: &str) -> Result<(), Status> {
    if value.is_empty() {
        return Err(Status::invalid_argument(format!("{field} is required")));
    }
    Ok(())
}

/// Turns "not found" into `None`.
pub(crate) fn found<T>(result: Result<T, MetaError>) -> Result<Option<T>, MetaError> {
    match result {
        Err(error) if error.code == MetaCode::NotFound => Ok(None),
        result => result.map(Some),
    }
}
