//! The health that a process reports about itself.
//!
//! The codes, the collector and the checks remain only for API compatibility. The product uses `meta/src/diagnosis`.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod checks;
mod findings;
mod process;

pub use findings::{Findings, LISTED_MAX};
pub use process::of_process;

use crate::rpc::Severity::{self, Error, Warning};

/// A kind of finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Code {
    /// The stable identifier.
    pub name: &'static str,
    /// `Error` if data or a program is unavailable, and otherwise `Warning`.
    pub severity: Severity,
    /// Whether the subject may name a volume. A program or a server can have the same name as a volume.
    pub names_volume: bool,
}

const fn general(name: &'static str, severity: Severity) -> Code {
    Code { name, severity, names_volume: false }
}

const fn of_volume(name: &'static str, severity: Severity) -> Code {
    Code { name, severity, names_volume: true }
}

/// The codes of release 0.3.0, sorted by name.
#[doc(hidden)]
pub const CODES: &[Code] = &[
    of_volume("BACKUP_OVERDUE", Warning),
    of_volume("BASE_DEGRADED", Warning),
    of_volume("BASE_UNREADABLE", Error),
    of_volume("BOTH_SITES_WRITABLE", Warning),
    general("CERT_EXPIRED", Warning),
    general("CERT_EXPIRING", Warning),
    general("CERT_RELOAD_FAILED", Warning),
    general("CLUSTER_FILLING", Warning),
    general("CLUSTER_RESTORING", Error),
    of_volume("DATA_UNREADABLE", Error),
    general("DEVICE_DRAIN_BLOCKED", Warning),
    general("DEVICE_FAILED", Warning),
    general("DEVICE_SICK", Warning),
    general("DIRECTORY_REFUSED", Warning),
    general("DRAIN_BLOCKED", Warning),
    of_volume("ERASURE_POLICY_UNMET", Warning),
    of_volume("ERASURE_UNDERPROTECTED", Warning),
    of_volume("FAILURE_DOMAIN_SHARED", Warning),
    general("FILE_SYSTEM_LOW", Warning),
    general("HISTORY_INCOMPLETE", Warning),
    general("HISTORY_NOT_LOADED", Warning),
    general("HISTORY_UNREACHABLE", Warning),
    of_volume("HOLDER_DEAD", Warning),
    of_volume("JOB_STUCK", Warning),
    general("MEMORY_LOW", Warning),
    general("META_DISK_HUNG", Warning),
    general("META_NODE_DOWN", Warning),
    general("META_NODE_STALE", Warning),
    general("META_NO_LEADER", Error),
    general("MONITOR_FAILED", Warning),
    of_volume("MOUNT_LOST", Warning),
    of_volume("MOUNT_NOT_GROWN", Warning),
    general("NETWORK_FAULT", Warning),
    general("NODE_DOWN", Warning),
    general("NODE_FILLING", Warning),
    general("NODE_FULL", Error),
    general("NODE_NOT_REJOINING", Warning),
    general("NODE_SATURATED", Warning),
    general("NODE_SLOW", Warning),
    of_volume("NODE_UNREACHABLE", Warning),
    general("NODE_UNSTABLE", Warning),
    general("OPEN_FILES_LOW", Warning),
    general("PLANNER_FAILED", Warning),
    general("PROGRAM_NO_STANDBY", Warning),
    general("PROGRAM_PAUSED", Warning),
    general("PROGRAM_UNAVAILABLE", Error),
    general("REPAIR_BLOCKED", Warning),
    of_volume("REPLICAS_SHARE_HOST", Warning),
    of_volume("REPLICA_DIVERGED", Warning),
    of_volume("REQUEST_STUCK", Error),
    general("REVOCATIONS_DIFFER", Warning),
    of_volume("ROLLBACK_UNFINISHED", Error),
    general("SCRUB_OVERDUE", Warning),
    of_volume("SEGMENT_DEGRADED", Warning),
    of_volume("SEGMENT_INACTIVE", Error),
    general("SERVER_OUTDATED", Warning),
    of_volume("SLO_VIOLATED", Warning),
    of_volume("SNAPSHOT_INCOMPLETE", Warning),
    of_volume("SNAPSHOT_RETENTION_BLOCKED", Warning),
    of_volume("SNAPSHOT_SCHEDULE_FAILING", Warning),
    of_volume("STANDBY_BEHIND", Warning),
    of_volume("STANDBY_BLOCKED", Warning),
    of_volume("STANDBY_MISSING", Warning),
    general("TIER_FILLING", Warning),
    of_volume("TIER_POLICY_UNMET", Warning),
    general("TLS_NOT_REQUIRED", Warning),
    of_volume("WRITES_LOST", Error),
];

impl Code {
    /// Looks up a code. Another release may send one that is not in [`CODES`].
    pub fn named(name: &str) -> Option<Self> {
        CODES.binary_search_by_key(&name, |code| code.name).ok().map(|at| CODES[at])
    }
}

impl Severity {
    /// `ok`, `warning` or `error`.
    pub fn label(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_is_found_by_name() {
        for code in CODES {
            assert_eq!(Code::named(code.name), Some(*code), "the table must be sorted");
        }
    }
}
