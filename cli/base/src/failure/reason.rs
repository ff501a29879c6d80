//! The reason codes that commands add to those of the [cluster](tidewater_client::MetaError::reason_name).
//! docs/reference/cli.md lists all of them.

/// An object with the name exists.
pub const EXISTS: &str = "exists";
/// The existing object does not match the arguments.
pub const DIFFERS: &str = "differs";
/// The user, the certificate or the repository's policy does not allow the operation.
pub const DENIED: &str = "denied";
/// An unanswered attempt may have made the change.
pub const UNKNOWN: &str = "unknown";
/// A write found no free space.
pub const NO_SPACE: &str = "no-space";
/// Stored data is corrupt or missing.
pub const CORRUPT: &str = "corrupt";
/// The command's attachment was taken over or has expired.
pub const FENCED: &str = "fenced";
/// The command needs a confirmation, and has changed nothing.
pub const NOT_CONFIRMED: &str = "not-confirmed";

#[cfg(test)]
mod tests {
    use tidewater_client::{MetaCode, MetaError, Reason};

    use super::*;
    use crate::failure::{Code, Failure};

    #[test]
    fn the_reference_lists_every_reason() {
        let page = include_str!("../../../../docs/reference/cli.md");
        let (_, section) = page.split_once("## Reasons").expect("the section");
        let of_cluster = [
            MetaCode::NotFound,
            MetaCode::Exists,
            MetaCode::Conflict,
            MetaCode::Invalid,
            MetaCode::NoRoom,
            MetaCode::Unreachable,
            MetaCode::TimedOut,
            MetaCode::Unknown,
            MetaCode::Unsupported,
            MetaCode::Internal,
        ];
        let of_commands = [Code::Other, Code::Usage, Code::Unhealthy, Code::Interrupted];
        let reasons = [EXISTS, DIFFERS, DENIED, UNKNOWN, NO_SPACE, CORRUPT, FENCED, NOT_CONFIRMED]
            .into_iter()
            .chain(Reason::ALL.iter().map(|reason| reason.name()))
            .chain(of_cluster.map(|code| Failure::from(MetaError::new(code, "")).reason))
            .chain(of_commands.map(|code| Failure::new(code, "").reason));
        for reason in reasons {
            assert!(section.contains(&format!("`{reason}`")), "{reason}");
        }
    }

    #[test]
    fn a_reason_survives_added_context() {
        let denied = MetaError::new(MetaCode::Internal, "no").because(Reason::Denied);
        let failure = Failure::from(anyhow::Error::from(denied).context("create a volume"));
        assert_eq!(failure.json()["error"]["reason"], DENIED);
        let unreadable = std::io::Error::from(std::io::ErrorKind::PermissionDenied);
        assert_eq!(Failure::from(anyhow::Error::from(unreadable)).reason, DENIED);
    }
}
