//! Maps server start-up and data directory errors to exit codes and hints.

use tidewater_chunkserver::{
    IdentityError, ServerError,
    store::{OpenError, device::DeviceOpenError, disk::DiskError, verify::VerifyError},
};
use tidewater_meta::{ImageError, MetaError, StoreError};
use tidewater_proto::{lineage, reason::Reason};

use crate::failure::{Code, FREE_ADDRESS, Failure};

/// Hint for a locked chunkserver or meta data directory.
const IN_USE: (Code, &str) =
    (Code::Conflict, "stop the server or `tidewater debug` command that is using the directory");
const OTHER_VERSION: (Code, &str) =
    (Code::Conflict, "open the data directory with the version that wrote it");
const UNUSABLE: (Code, &str) =
    (Code::Other, "check the disk's health, free space and write permissions");
const NO_THREAD: (Code, &str) = (Code::Other, "check this user's thread limit (ulimit -u)");
/// Hint for a server that failed after start-up.
const FAILED: (Code, &str) = (Code::Other, "see the preceding log lines for the cause");
/// Hint for a registration that the metadata cluster rejected.
const REGISTRATION_REJECTED: &str = "point `meta` at the initialised cluster that owns this data directory; \
                           a removed server can rejoin only with an empty directory";

const STALE_DIRECTORY: &str = "use the server's latest directory, or start as a new server with empty data and \
                               device directories; if this copy is all that is left, see --accept-stale-directory";

const LOCAL_ADDRESS: &str = "set `listen` and `shard-listen` (--listen, --shard-listen) to an address of this \
                             machine that other hosts can reach, or listen on 0.0.0.0 and set `advertise` \
                             (--advertise) to that address";

fn refused(error: impl Into<anyhow::Error>, (code, hint): (Code, &str)) -> Failure {
    Failure::new(code, format!("{:#}", error.into())).hint(hint)
}

impl From<ServerError> for Failure {
    fn from(error: ServerError) -> Self {
        match error {
            ServerError::Identity(error) => error.into(),
            ServerError::Store(error) => error.into(),
            ServerError::Register(error) if lineage::is_refusal(&error) => {
                refused(error, (Code::Conflict, STALE_DIRECTORY))
            }
            ServerError::Register(error) if error.reason == Reason::LocalAddress => {
                Self::new(Code::Usage, format!("registration refused: {error}")).hint(LOCAL_ADDRESS)
            }
            ServerError::Register(error) => {
                let failure = Self::from(error);
                let message = format!("registration refused: {failure}");
                let failure = Self { message, ..failure };
                if failure.code == Code::Conflict {
                    failure.hint(REGISTRATION_REJECTED)
                } else {
                    failure
                }
            }
            ServerError::OtherCluster { .. } => {
                refused(error, (Code::Conflict, REGISTRATION_REJECTED))
            }
            ServerError::Listen { .. } => refused(error, (Code::Usage, FREE_ADDRESS)),
            ServerError::Nothing => refused(error, (Code::Usage, "configure at least one of each")),
            ServerError::NoAdvertise { .. } => {
                refused(error, (Code::Usage, "set `advertise` to this machine's address"))
            }
            ServerError::Thread(_) => refused(error, NO_THREAD),
            ServerError::Failed | ServerError::Recovered => refused(error, FAILED),
        }
    }
}

impl From<IdentityError> for Failure {
    fn from(error: IdentityError) -> Self {
        let why = match &error {
            IdentityError::InUse(_) => IN_USE,
            IdentityError::Format(_) => OTHER_VERSION,
            IdentityError::Io { .. } => UNUSABLE,
        };
        refused(error, why)
    }
}

impl From<OpenError> for Failure {
    fn from(error: OpenError) -> Self {
        let why = match &error {
            OpenError::InUse { .. } => IN_USE,
            OpenError::Version { .. } => OTHER_VERSION,
            OpenError::Foreign { .. } => {
                (Code::Conflict, "identity.json and the catalog belong to different servers")
            }
            OpenError::Shards { .. } => (
                Code::Usage,
                "list one `shard-listen` address for each of the original shards, or set `shards` to `auto`",
            ),
            OpenError::JournalSize { .. } => {
                (Code::Usage, "set `size` in [journal] back to its original value")
            }
            OpenError::SameName { .. } => {
                (Code::Usage, "give each [[device]] a unique, permanent `name`")
            }
            OpenError::DeviceMissing { .. } => (
                Code::Usage,
                "restore the [[device]] entry with the same `name`, or use --give-up-device if the disk is lost",
            ),
            OpenError::Device(DeviceOpenError::Missing { .. }) => (
                Code::Conflict,
                "check that the disk is mounted and `path` is unchanged; if it is lost, use `tidewater device add --replace` or --give-up-device",
            ),
            OpenError::Device(DeviceOpenError::Foreign { .. }) => (
                Code::Conflict,
                "check the device's `path`; the `slots` file of another server or of a given-up device cannot be reused",
            ),
            OpenError::Disk(DiskError::NoDirect { .. })
            | OpenError::Device(DeviceOpenError::Disk(DiskError::NoDirect { .. })) => {
                (Code::Usage, "choose a directory on a disk that supports O_DIRECT")
            }
            OpenError::Device(DeviceOpenError::Disk(fault)) if fault.is_disk_fault() => (
                Code::Conflict,
                "repair the disk, or name the device in `tidewater device add --replace` or --give-up-device to have its replicas rebuilt",
            ),
            OpenError::Thread(_) => NO_THREAD,
            OpenError::Folder { .. }
            | OpenError::Device(DeviceOpenError::Disk(_))
            | OpenError::Catalog(_)
            | OpenError::Disk(_) => UNUSABLE,
        };
        refused(error, why)
    }
}

impl From<MetaError> for Failure {
    fn from(error: MetaError) -> Self {
        let (code, hint) = match error {
            MetaError::Config(error) => return Self::config(error.to_string()),
            MetaError::Store(error) => return error.into(),
            MetaError::Listen { .. } => (Code::Usage, FREE_ADDRESS),
            MetaError::Threads(_)
            | MetaError::Raft { .. }
            | MetaError::Server(_)
            | MetaError::ServerGone => FAILED,
        };
        // The message already includes the source error.
        Self::new(code, error.to_string()).hint(hint)
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        let (code, hint) = match &error {
            StoreError::InUse { .. } => IN_USE,
            StoreError::Format { .. } => OTHER_VERSION,
            StoreError::OtherNode { .. } => {
                (Code::Conflict, "`id` and `data-dir` must belong to the same node")
            }
            StoreError::OtherCluster { .. } => {
                (Code::Conflict, "`cluster` and `data-dir` must belong to the same cluster")
            }
            StoreError::Io { .. } => UNUSABLE,
            StoreError::RolledBack { .. } => (
                Code::Other,
                "check that the right disk is mounted and healthy; otherwise replace this node using a new id \
                 and an empty directory",
            ),
            StoreError::Db(_) => (
                Code::Other,
                "check that the disk is healthy and has free space, and start the node again; only if the database is \
                 corrupt, replace this node using a new id and an empty directory",
            ),
            StoreError::Malformed { .. } | StoreError::Rotten(_) => (
                Code::Other,
                "check the disk, then replace this node using a new id and an empty directory",
            ),
        };
        // The message already includes the source error.
        Self::new(code, error.to_string()).hint(hint)
    }
}

impl From<VerifyError> for Failure {
    fn from(error: VerifyError) -> Self {
        match error {
            VerifyError::NotAStore(_) => Self::new(Code::NotFound, error.to_string())
                .hint("pass the chunkserver's `data-dir`"),
            VerifyError::Identity(error) => error.into(),
            VerifyError::Store(error) => error.into(),
        }
    }
}

impl From<ImageError> for Failure {
    fn from(error: ImageError) -> Self {
        let code = match &error {
            ImageError::Exists(_) => Code::Conflict,
            ImageError::Io { .. } | ImageError::Store(_) => Code::Other,
        };
        Self::new(code, format!("{:#}", anyhow::Error::from(error)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unconfigured_device_is_a_usage_error_and_a_missing_file_a_conflict() {
        let device = || "d0".to_owned();
        for (error, code, word) in [
            (OpenError::DeviceMissing { device: device() }, Code::Usage, "[[device]]"),
            (DeviceOpenError::Missing { device: device() }.into(), Code::Conflict, "mounted"),
        ] {
            let failure = Failure::from(ServerError::from(error));
            assert_eq!(failure.code, code, "{failure}");
            assert!(failure.message.contains("d0"), "{failure}");
            assert!(failure.hint.as_ref().is_some_and(|hint| hint.contains(word)), "{failure:?}");
        }
    }
}
