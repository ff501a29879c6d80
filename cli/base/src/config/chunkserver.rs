//! Configuration of a chunkserver.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use tidewater_proto::{
    rpc,
    units::{ByteSize, Span},
};

use super::{Count, TlsFile};

/// `tidewater chunkserver run --config FILE`; flags override keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct ChunkserverFile {
    /// Directory for the journal, the catalog and the default device
    #[arg(long)]
    pub data_dir: Option<PathBuf>,
    /// Comma-separated meta node addresses (host:port)
    #[arg(long, value_delimiter = ',')]
    pub meta: Vec<String>,
    /// Control address (default 127.0.0.1:7410)
    #[arg(long)]
    pub listen: Option<SocketAddr>,
    /// Data-plane addresses, one per shard; with --shards, the first of consecutive ports (default 127.0.0.1:7411)
    #[arg(long, value_delimiter = ',')]
    pub shard_listen: Vec<SocketAddr>,
    /// Number of shards, or `auto` to follow the cores (default: one per --shard-listen address, else auto)
    #[arg(long)]
    pub shards: Option<Count>,
    /// Memory for caches and write buffers (default: a quarter of the machine's, or 256MiB per listed shard)
    #[arg(long)]
    pub memory: Option<ByteSize>,
    /// Total size of the caches, in place of their share of --memory
    #[arg(long)]
    pub cache_size: Option<ByteSize>,
    /// IP address to advertise instead of the listen address; ports stay the same
    #[arg(long)]
    pub advertise: Option<IpAddr>,
    /// TLS credentials
    #[command(flatten)]
    #[serde(skip_serializing_if = "TlsFile::is_unset")]
    pub tls: TlsFile,
    /// Prometheus metrics address (default 127.0.0.1:7491, or a fallback port if in use)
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
    /// Rebuild rate per shard while clients are idle (default 400MiB)
    #[arg(long)]
    pub rebuild_bytes_per_second: Option<ByteSize>,
    /// Rebuild rate per shard guaranteed under client load (default 20MiB)
    #[arg(long)]
    pub rebuild_bytes_per_second_min: Option<ByteSize>,
    /// Rate per shard of background checksum verification; 0 disables it (default 8MiB, or more for large devices)
    #[arg(long)]
    pub scrub_bytes_per_second: Option<ByteSize>,
    /// Time within which the scrub reads all stored data, also under load (default 14d)
    #[arg(long)]
    pub scrub_interval: Option<Span>,
    /// If this device's data is missing, rebuild its replicas; a device that is still configured starts empty
    #[arg(long, value_name = "NAME")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub give_up_device: Vec<String>,
    /// Location of the server, used to spread replicas across failure domains
    #[command(flatten)]
    pub topology: TopologyFile,
    /// Whether contending volumes are served by weight. On by default.
    #[arg(skip)]
    pub fair_sharing: Option<bool>,
    /// Whether secondaries compete for the fastest tier as primaries do. Off by default.
    #[arg(skip)]
    pub warm_secondaries: Option<bool>,
    /// Journal of each shard.
    #[arg(skip)]
    pub journal: JournalFile,
    /// Devices that store chunks.
    #[arg(skip)]
    pub device: Vec<DeviceFile>,
}

/// `[topology]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct TopologyFile {
    /// Region this process runs in
    #[arg(long, default_value = "")]
    #[serde(deserialize_with = "super::lenient::text")]
    pub region: String,
    /// Zone this process runs in
    #[arg(long, default_value = "")]
    #[serde(deserialize_with = "super::lenient::text")]
    pub zone: String,
    /// Rack this process runs in
    #[arg(long, default_value = "")]
    #[serde(deserialize_with = "super::lenient::text")]
    pub rack: String,
    /// Host this process runs on
    #[arg(long, default_value = "")]
    #[serde(deserialize_with = "super::lenient::text")]
    pub host: String,
}

/// `[journal]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct JournalFile {
    /// Journal size per shard, fixed when the data directory is created.
    pub size: Option<ByteSize>,
}

/// Speed class of a device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TierName {
    /// Fastest tier
    #[default]
    Nvme,
    /// Middle tier
    Ssd,
    /// Slowest tier
    Hdd,
}

/// One `[[device]]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct DeviceFile {
    /// Device name. Defaults to "d0", "d1" and so on, by position.
    pub name: Option<String>,
    /// Device directory. A relative path starts at the data directory.
    pub path: PathBuf,
    /// Speed class.
    #[serde(deserialize_with = "super::lenient::any_case")]
    pub tier: TierName,
    /// Maximum space to use. Defaults to all free space.
    pub capacity: Option<ByteSize>,
    /// Throttling that the chunkserver applies to the device.
    #[serde(skip_serializing_if = "LimitsFile::is_none")]
    pub limits: LimitsFile,
}

impl DeviceFile {
    /// The name and the directory of the device at `position` in its file.
    pub fn locate(&self, position: usize, data_dir: &Path) -> (String, PathBuf) {
        let name = self.name.clone().unwrap_or_else(|| format!("d{position}"));
        let path = if self.path.as_os_str().is_empty() {
            data_dir.join(&name)
        } else {
            data_dir.join(&self.path)
        };
        (name, path)
    }
}

/// `[device.limits]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct LimitsFile {
    /// Maximum operations per second.
    pub iops: Option<u32>,
    /// Maximum throughput.
    pub bytes_per_second: Option<ByteSize>,
    /// Delay added to each operation.
    pub added_latency: Option<Span>,
    /// Emulates a hard disk with one arm and this seek time, which transfers `bytes_per_second`.
    pub seek_time: Option<Span>,
}

impl LimitsFile {
    fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

impl ChunkserverFile {
    /// Overrides the file's settings with those given in `flags`.
    #[must_use]
    pub fn overridden(self, flags: Self) -> Self {
        let list = |flags: Vec<_>, file| if flags.is_empty() { file } else { flags };
        Self {
            data_dir: flags.data_dir.or(self.data_dir),
            meta: list(flags.meta, self.meta),
            listen: flags.listen.or(self.listen),
            shard_listen: if flags.shard_listen.is_empty() {
                self.shard_listen
            } else {
                flags.shard_listen
            },
            shards: flags.shards.or(self.shards),
            memory: flags.memory.or(self.memory),
            cache_size: flags.cache_size.or(self.cache_size),
            advertise: flags.advertise.or(self.advertise),
            tls: self.tls.overridden(flags.tls),
            metrics_listen: flags.metrics_listen.or(self.metrics_listen),
            metrics_group: flags.metrics_group.or(self.metrics_group),
            admin_group: flags.admin_group.or(self.admin_group),
            allow_plaintext: flags.allow_plaintext || self.allow_plaintext,
            rebuild_bytes_per_second: flags
                .rebuild_bytes_per_second
                .or(self.rebuild_bytes_per_second),
            scrub_bytes_per_second: flags.scrub_bytes_per_second.or(self.scrub_bytes_per_second),
            scrub_interval: flags.scrub_interval.or(self.scrub_interval),
            rebuild_bytes_per_second_min: flags
                .rebuild_bytes_per_second_min
                .or(self.rebuild_bytes_per_second_min),
            give_up_device: [self.give_up_device, flags.give_up_device].concat(),
            topology: self.topology.overridden(flags.topology),
            fair_sharing: self.fair_sharing,
            warm_secondaries: self.warm_secondaries,
            journal: self.journal,
            device: self.device,
        }
    }
}

impl From<TopologyFile> for rpc::Topology {
    fn from(file: TopologyFile) -> Self {
        let TopologyFile { region, zone, rack, host } = file;
        Self { region, zone, rack, host }
    }
}

impl TopologyFile {
    /// Overrides the file's settings with those given in `flags`.
    pub(super) fn overridden(self, flags: Self) -> Self {
        let text = |flag: String, file| if flag.is_empty() { file } else { flag };
        Self {
            region: text(flags.region, self.region),
            zone: text(flags.zone, self.zone),
            rack: text(flags.rack, self.rack),
            host: text(flags.host, self.host),
        }
    }
}
