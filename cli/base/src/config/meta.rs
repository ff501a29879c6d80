//! Configuration of a meta node.

use std::{net::SocketAddr, path::PathBuf};

use serde::{Deserialize, Serialize};
use tidewater_proto::units::{ByteSize, Span};

use super::TlsFile;

/// Value of the `history` key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
#[expect(missing_docs, reason = "clap would print the comments in --help")]
pub enum HistoryName {
    Embedded,
    Prometheus,
    Influxdb,
}

// There is one field for each released key. Grouping them needs `serde(flatten)`, which cannot report an unknown key
// with its line and the valid keys.
/// `tidewater meta run --config FILE`; flags override keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct MetaFile {
    /// Id of this node, from 1; unique in the cluster
    #[arg(long)]
    pub id: Option<u64>,
    /// Name of this host (default: that of the chunkserver at the same address, or the machine's name)
    #[arg(long)]
    pub host: Option<String>,
    /// Directory for the Raft log and state
    #[arg(long)]
    pub data_dir: Option<PathBuf>,
    /// Expected cluster id; refuse a data directory from another cluster
    #[arg(long)]
    pub cluster: Option<String>,
    /// Address to listen on (default 127.0.0.1:7400)
    #[arg(long)]
    pub listen: Option<SocketAddr>,
    /// Address to advertise instead of the listen address
    #[arg(long)]
    pub advertise: Option<String>,
    /// TLS credentials
    #[command(flatten)]
    #[serde(skip_serializing_if = "TlsFile::is_unset")]
    pub tls: TlsFile,
    /// Prometheus metrics address (default 127.0.0.1:7490, or a fallback port if in use)
    #[arg(long)]
    pub metrics_listen: Option<SocketAddr>,
    /// Group whose members may read the metrics, besides root and this user; without it, --metrics-listen admits everyone
    #[arg(long, value_name = "GROUP", env = "TIDEWATER_METRICS_GROUP")]
    #[serde(deserialize_with = "super::lenient::some_text")]
    pub metrics_group: Option<String>,
    /// Group whose members have every right without a certificate, besides root and this user
    #[arg(long, value_name = "GROUP", env = "TIDEWATER_ADMIN_GROUP")]
    #[serde(deserialize_with = "super::lenient::some_text")]
    pub admin_group: Option<String>,
    /// Give full access to other hosts without a certificate, as `TIDEWATER_ALLOW_PLAINTEXT=1` does
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_plaintext: bool,
    /// This machine stores no volume data, breaks ties between those that do, and is the preferred leader (default
    /// false)
    #[arg(long, num_args = 0..=1, default_missing_value = "true")]
    pub witness: Option<bool>,
    /// How long a witness must be current and fast before this node hands it the leadership (default 1m)
    #[arg(long)]
    pub witness_lead_after: Option<Span>,
    /// Interval between Raft heartbeats; must exceed the round trip between meta nodes (default 200ms)
    #[arg(long)]
    pub heartbeat_interval: Option<Span>,
    /// Shortest Raft election timeout (default 400ms)
    #[arg(long)]
    pub election_timeout_min: Option<Span>,
    /// Longest Raft election timeout, and the length of the leader lease (default 700ms)
    #[arg(long)]
    pub election_timeout_max: Option<Span>,
    /// Time without a heartbeat before a chunkserver is declared dead (default 1s)
    #[arg(long)]
    pub server_dead_after: Option<Span>,
    /// Delay before a missing replica is rebuilt on another server (default 30s)
    #[arg(long)]
    pub repair_delay: Option<Span>,
    /// Repair a segment with one replica left even if that leaves no room for writes (default false)
    #[arg(long)]
    pub prefer_redundancy: Option<bool>,
    /// Place new segments by present and forecast load as well as by space (default false)
    #[arg(long)]
    pub place_by_load: Option<bool>,
    /// Mark a chunkserver slow after it is ten times slower than its peers for this long; 0s disables
    /// (default 1500ms)
    #[arg(long)]
    pub slow_after: Option<Span>,
    /// Latency up to which a chunkserver is never marked slow (default 5ms)
    #[arg(long)]
    pub slow_floor: Option<Span>,
    /// How long a slow chunkserver must perform normally before it receives replicas; doubles on each relapse
    /// (default 30s)
    #[arg(long)]
    pub slow_hold: Option<Span>,
    /// Collect load reports from chunkservers (default true)
    #[arg(long)]
    pub telemetry: Option<bool>,
    /// Database for the history of load (default embedded)
    #[arg(long)]
    pub history: Option<HistoryName>,
    /// Base URL of the Prometheus or InfluxDB server; only the file's key may contain a password
    #[arg(long, value_parser = url_without_password)]
    pub history_url: Option<String>,
    /// InfluxDB database (default tidewater)
    #[arg(long)]
    pub history_database: Option<String>,
    /// Size limit of the embedded history (default 1GiB)
    #[arg(long)]
    pub history_max_size: Option<ByteSize>,
    /// How long the embedded history keeps hourly means (default 400d)
    #[arg(long)]
    pub history_retention: Option<Span>,
    /// Log entries between snapshots (default 5000)
    #[arg(long)]
    pub snapshot_entries: Option<u64>,
    /// Longest time without a snapshot, if anything has changed (default 1h)
    #[arg(long)]
    pub snapshot_interval: Option<Span>,
}

fn url_without_password(url: &str) -> Result<String, &'static str> {
    if url.contains('@') {
        return Err(
            "every user can read a command line; set `history-url` in the file named with --config",
        );
    }
    Ok(url.to_owned())
}

impl MetaFile {
    /// Overrides the file's settings with those given in `flags`.
    #[must_use]
    pub fn overridden(self, flags: Self) -> Self {
        Self {
            id: flags.id.or(self.id),
            host: flags.host.or(self.host),
            data_dir: flags.data_dir.or(self.data_dir),
            cluster: flags.cluster.or(self.cluster),
            listen: flags.listen.or(self.listen),
            advertise: flags.advertise.or(self.advertise),
            tls: self.tls.overridden(flags.tls),
            metrics_listen: flags.metrics_listen.or(self.metrics_listen),
            metrics_group: flags.metrics_group.or(self.metrics_group),
            admin_group: flags.admin_group.or(self.admin_group),
            allow_plaintext: flags.allow_plaintext || self.allow_plaintext,
            witness: flags.witness.or(self.witness),
            witness_lead_after: flags.witness_lead_after.or(self.witness_lead_after),
            heartbeat_interval: flags.heartbeat_interval.or(self.heartbeat_interval),
            election_timeout_min: flags.election_timeout_min.or(self.election_timeout_min),
            election_timeout_max: flags.election_timeout_max.or(self.election_timeout_max),
            server_dead_after: flags.server_dead_after.or(self.server_dead_after),
            repair_delay: flags.repair_delay.or(self.repair_delay),
            place_by_load: flags.place_by_load.or(self.place_by_load),
            prefer_redundancy: flags.prefer_redundancy.or(self.prefer_redundancy),
            slow_after: flags.slow_after.or(self.slow_after),
            slow_floor: flags.slow_floor.or(self.slow_floor),
            slow_hold: flags.slow_hold.or(self.slow_hold),
            telemetry: flags.telemetry.or(self.telemetry),
            history: flags.history.or(self.history),
            history_url: flags.history_url.or(self.history_url),
            history_database: flags.history_database.or(self.history_database),
            history_max_size: flags.history_max_size.or(self.history_max_size),
            history_retention: flags.history_retention.or(self.history_retention),
            snapshot_entries: flags.snapshot_entries.or(self.snapshot_entries),
            snapshot_interval: flags.snapshot_interval.or(self.snapshot_interval),
        }
    }
}
