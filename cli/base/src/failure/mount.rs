//! Maps mount errors to exit codes and hints.

use std::io;

use tidewater_client::gateway::GatewayError;
use tidewater_mount::{ConfigError, Error};

use super::{Code, Failure};

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let (code, hint) = match &error {
            Error::Open(error) => return GatewayError::from(error.clone()).into(),
            Error::AlreadyAttached(_) => {
                (Code::Conflict, Some("`tidewater volume device list` shows it"))
            }
            Error::DeviceInUse { .. } => (Code::Conflict, Some("stop its users first")),
            Error::NotResumed(_) => (
                Code::TimedOut,
                Some("I/O waits until one does; run `tidewater health` to find the cause"),
            ),
            Error::NoDriver => {
                (Code::Usage, Some("load the nbd module, or the fuse and loop modules"))
            }
            Error::AlreadyMounted(_) | Error::CannotRestart(_) => (Code::Conflict, None),
            Error::StillInUse { .. } => (
                Code::Conflict,
                Some("close its open files, and unmount its bind mounts in every mount namespace"),
            ),
            Error::NotMounted(_) => (Code::NotFound, None),
            Error::Unmount { error, .. } if error.kind() == io::ErrorKind::ResourceBusy => {
                (Code::Conflict, Some("stop the processes that use the file system"))
            }
            Error::ServerDied => (
                Code::Other,
                Some(
                    "mount the volume at the same directory again, or run `tidewater attach detach`",
                ),
            ),
            Error::StillAttached => (
                Code::TimedOut,
                Some(
                    "it is detached once no bind mount or other mount namespace uses the file system",
                ),
            ),
            Error::Unkillable => (
                Code::Other,
                Some("find the blocked process on this host before restarting the agent"),
            ),
            Error::NotRoot | Error::Config(ConfigError::ZeroTime) => (Code::Usage, None),
            // These messages start with a setting, which is named like its flag.
            Error::Config(error) => return Self::new(Code::Usage, format!("--{error}")),
            _ => (Code::Other, None),
        };
        let message = format!("{:#}", anyhow::Error::from(error));
        Self { code, message, hint: hint.map(str::to_owned) }
    }
}
