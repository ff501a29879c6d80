//! Maps mount errors to exit codes and hints.

use std::io;

use tidewater_client::gateway::GatewayError;
use tidewater_mount::{ConfigError, Error};

use super::{Code, Failure, reason};

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        if let Error::Backup(error) = error {
            return error.into();
        }
        let code = match &error {
            Error::Open(error) => return GatewayError::from(error.clone()).into(),
            Error::AlreadyAttached(_)
            | Error::AlreadyMounted(_)
            | Error::CannotRestart(_)
            | Error::DeviceInUse { .. }
            | Error::LinkTaken(_)
            | Error::StillInUse { .. } => Code::Conflict,
            Error::Unmount { error, .. } if error.kind() == io::ErrorKind::ResourceBusy => {
                Code::Conflict
            }
            Error::NotResumed(_) | Error::StillAttached => Code::TimedOut,
            Error::NotMounted(_) | Error::NoPartition { .. } => Code::NotFound,
            Error::NoDriver | Error::NotRoot | Error::Config(ConfigError::ZeroTime) => Code::Usage,
            // These messages start with a setting, which is named like its flag.
            Error::Config(error) => return Self::new(Code::Usage, format!("--{error}")),
            _ => Code::Other,
        };
        let hint = error.hint().to_owned();
        let reason = match error {
            Error::AlreadyAttached(_) | Error::AlreadyMounted(_) => reason::EXISTS,
            Error::NotRoot => reason::DENIED,
            _ => code.reason(),
        };
        Self::new(code, format!("{:#}", anyhow::Error::from(error))).because(reason).hint(hint)
    }
}
