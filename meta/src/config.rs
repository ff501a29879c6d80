//! Configuration of a meta node.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};

/// A meta node's configuration. Times are in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct MetaConfig {
    /// This node's id, unique in the cluster, at least 1.
    pub node: u64,
    /// Listen address. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// The `host:port` that peers connect to, if different from `listen`.
    #[serde(default)]
    pub advertise: Option<String>,
    /// The name of this node's host. The default is the label of the chunkservers at the node's IP address, or else
    /// `machine_name`.
    #[serde(default)]
    pub host: Option<String>,
    /// The name that the operating system has for the machine.
    #[serde(default)]
    pub machine_name: Option<String>,
    /// Data directory.
    pub dir: PathBuf,
    /// Expected cluster id. A data directory from another cluster is rejected.
    #[serde(default)]
    pub cluster: Option<String>,
    /// Whether this node's machine stores no volume data, and only breaks ties between those that do.
    #[serde(default)]
    pub witness: bool,
    /// How long a witness must be fit to lead before this node hands it the leadership.
    #[serde(default = "defaults::witness_lead_after_ms")]
    pub witness_lead_after_ms: u64,
    /// Interval between Raft heartbeats, and the time within which a peer must answer one.
    #[serde(default = "defaults::heartbeat_ms")]
    pub heartbeat_ms: u64,
    /// Minimum Raft election timeout.
    #[serde(default = "defaults::election_min_ms")]
    pub election_min_ms: u64,
    /// Maximum Raft election timeout, and the duration of the leader lease.
    #[serde(default = "defaults::election_max_ms")]
    pub election_max_ms: u64,
    /// Time without a heartbeat after which a chunkserver is declared dead.
    #[serde(default = "defaults::server_dead_after_ms")]
    pub server_dead_after_ms: u64,
    /// How long a member may be unavailable before a spare server replaces it.
    #[serde(default = "defaults::repair_delay_ms")]
    pub repair_delay_ms: u64,
    /// Whether a segment with one replica left is repaired even if that leaves no room for writes.
    #[serde(default)]
    pub prefer_redundancy: bool,
    /// Whether new segments are placed by present and forecast load as well as by space.
    #[serde(default)]
    pub place_by_load: bool,
    /// Time allowed for a live primary to activate its epoch before another member takes over.
    #[serde(default = "defaults::activation_ms")]
    pub activation_ms: u64,
    /// A chunkserver is slow if its latency is at least this multiple of its peers' latency.
    #[serde(default = "defaults::slow_factor")]
    pub slow_factor: u64,
    /// Latency in microseconds below which a chunkserver is never considered slow.
    #[serde(default = "defaults::slow_floor_us")]
    pub slow_floor_us: u64,
    /// How long a chunkserver must stay slow before its primaries and replicas are moved. 0 disables
    /// detection.
    #[serde(default = "defaults::slow_after_ms")]
    pub slow_after_ms: u64,
    /// How long a slow chunkserver must be fast before it receives replicas again. Doubles on each relapse.
    #[serde(default = "defaults::slow_hold_ms")]
    pub slow_hold_ms: u64,
    /// How long an attach waits for the primaries to acknowledge its fencing token.
    #[serde(default = "defaults::attach_timeout_ms")]
    pub attach_timeout_ms: u64,
    /// How long a deleted volume stays in the trash, unless the request says otherwise.
    #[serde(default = "defaults::trash_keep_ms")]
    pub trash_keep_ms: u64,
    /// Log entries between snapshots.
    #[serde(default = "defaults::snapshot_entries")]
    pub snapshot_entries: u64,
    /// Longest time without a snapshot, if anything has changed.
    #[serde(default = "defaults::snapshot_interval_ms")]
    pub snapshot_interval_ms: u64,
    /// Log entries retained before the latest snapshot, so that a lagging node can catch up from the log.
    #[serde(default = "defaults::keep_entries")]
    pub keep_entries: u64,
}

pub(crate) mod defaults {
    pub(super) fn witness_lead_after_ms() -> u64 {
        60_000
    }
    pub(super) fn heartbeat_ms() -> u64 {
        200
    }
    pub(super) fn election_min_ms() -> u64 {
        400
    }
    pub(super) fn election_max_ms() -> u64 {
        700
    }
    pub(super) fn server_dead_after_ms() -> u64 {
        1_000
    }
    pub(super) fn repair_delay_ms() -> u64 {
        30_000
    }
    pub(super) fn activation_ms() -> u64 {
        5_000
    }
    pub(crate) fn slow_factor() -> u64 {
        10
    }
    pub(crate) fn slow_floor_us() -> u64 {
        5_000
    }
    pub(super) fn slow_after_ms() -> u64 {
        1_500
    }
    pub(super) fn slow_hold_ms() -> u64 {
        30_000
    }
    pub(super) fn attach_timeout_ms() -> u64 {
        // Shorter than a client's attempt, so that the client learns what the leader is waiting for.
        10_000
    }
    pub(super) fn trash_keep_ms() -> u64 {
        24 * 60 * 60 * 1_000
    }
    pub(super) fn snapshot_entries() -> u64 {
        5_000
    }
    pub(super) fn snapshot_interval_ms() -> u64 {
        60 * 60 * 1_000
    }
    /// Covers a few minutes on a busy cluster, so that a node installing a snapshot can still fetch the
    /// entries that follow.
    pub(super) fn keep_entries() -> u64 {
        100_000
    }
}

/// An invalid configuration.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The node id is 0; ids start at 1.
    #[error("node must be at least 1")]
    NodeZero,
    /// `listen` is a wildcard address and `advertise` is not set.
    #[error(
        "listen is the wildcard address {listen}; set advertise to an address that peers can reach"
    )]
    NoAdvertise {
        /// The configured listen address.
        listen: SocketAddr,
    },
    /// A duration or count that must be positive is zero.
    #[error("{key} must not be 0")]
    Zero {
        /// The configuration key.
        key: &'static str,
    },
    /// openraft's own rules: heartbeat < election-min < election-max.
    #[error(transparent)]
    Raft(#[from] openraft::ConfigError),
}

impl MetaConfig {
    /// A configuration with default times.
    pub fn new(node: u64, listen: SocketAddr, dir: PathBuf) -> Self {
        Self {
            node,
            listen,
            advertise: None,
            host: None,
            machine_name: None,
            dir,
            cluster: None,
            witness: false,
            witness_lead_after_ms: defaults::witness_lead_after_ms(),
            heartbeat_ms: defaults::heartbeat_ms(),
            election_min_ms: defaults::election_min_ms(),
            election_max_ms: defaults::election_max_ms(),
            server_dead_after_ms: defaults::server_dead_after_ms(),
            repair_delay_ms: defaults::repair_delay_ms(),
            prefer_redundancy: false,
            place_by_load: false,
            activation_ms: defaults::activation_ms(),
            slow_factor: defaults::slow_factor(),
            slow_floor_us: defaults::slow_floor_us(),
            slow_after_ms: defaults::slow_after_ms(),
            slow_hold_ms: defaults::slow_hold_ms(),
            attach_timeout_ms: defaults::attach_timeout_ms(),
            trash_keep_ms: defaults::trash_keep_ms(),
            snapshot_entries: defaults::snapshot_entries(),
            snapshot_interval_ms: defaults::snapshot_interval_ms(),
            keep_entries: defaults::keep_entries(),
        }
    }

    /// Checks the values against each other.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.node == 0 {
            return Err(ConfigError::NodeZero);
        }
        if self.advertise.is_none() && self.listen.ip().is_unspecified() {
            return Err(ConfigError::NoAdvertise { listen: self.listen });
        }
        let positive = [
            ("heartbeat-ms", self.heartbeat_ms),
            ("server-dead-after-ms", self.server_dead_after_ms),
            ("witness-lead-after-ms", self.witness_lead_after_ms),
            ("activation-ms", self.activation_ms),
            ("slow-factor", self.slow_factor),
            ("attach-timeout-ms", self.attach_timeout_ms),
            ("snapshot-entries", self.snapshot_entries),
            ("snapshot-interval-ms", self.snapshot_interval_ms),
        ];
        if let Some(&(key, _)) = positive.iter().find(|(_, value)| *value == 0) {
            return Err(ConfigError::Zero { key });
        }
        self.raft()?;
        Ok(())
    }

    pub(crate) fn attach_timeout(&self) -> Duration {
        Duration::from_millis(self.attach_timeout_ms)
    }

    /// Time for a peer to receive and sync a vote or a batch of entries. Keepalives detect a dead peer much sooner.
    pub(crate) fn sync_timeout(&self) -> Duration {
        Duration::from_millis(self.election_max_ms.saturating_mul(10))
    }

    pub(crate) fn raft(&self) -> Result<openraft::Config, openraft::ConfigError> {
        openraft::Config {
            cluster_name: "tidewater".to_owned(),
            heartbeat_interval: self.heartbeat_ms,
            election_timeout_min: self.election_min_ms,
            election_timeout_max: self.election_max_ms,
            install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
            snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(self.snapshot_entries),
            max_in_snapshot_log_to_keep: self.keep_entries,
            purge_batch_size: PURGE_ENTRIES,
            // A restarted leader would campaign without a pre-vote, so nodes that cannot dial it could not object.
            enable_leader_restore: Some(false),
            // Without pre-vote, a partitioned or stalled node would rejoin with a higher term and depose a
            // healthy leader.
            enable_pre_vote: Some(true),
            ..openraft::Config::default()
        }
        .validate()
    }
}

/// Timeout for sending and installing one snapshot.
const SNAPSHOT_TIMEOUT_MS: u64 = 120_000;
/// Log entries purged together.
const PURGE_ENTRIES: u64 = 64;

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> MetaConfig {
        MetaConfig::new(1, ([127, 0, 0, 1], 7400).into(), "/x".into())
    }

    #[test]
    fn defaults_are_valid_and_unknown_keys_are_refused() {
        assert_eq!(config().validate(), Ok(()));
        let text = r#"{"node": 1, "listen": "127.0.0.1:7400", "dir": "/x"}"#;
        assert_eq!(serde_json::from_str::<MetaConfig>(text).expect("parses"), config());
        let unknown = text.replace("dir", "directory");
        assert!(serde_json::from_str::<MetaConfig>(&unknown).is_err());
    }

    #[test]
    fn values_that_cannot_work_are_refused() {
        let zero = MetaConfig { node: 0, ..config() };
        assert_eq!(zero.validate(), Err(ConfigError::NodeZero));
        let anywhere = MetaConfig { listen: ([0, 0, 0, 0], 1).into(), ..config() };
        assert!(matches!(anywhere.validate(), Err(ConfigError::NoAdvertise { .. })));
        let late = MetaConfig { heartbeat_ms: 500, ..config() };
        assert!(matches!(late.validate(), Err(ConfigError::Raft(_))));
    }
}
