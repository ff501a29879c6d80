//! Specifications of a local cluster, its devices and its exports.

use std::{
    collections::BTreeMap,
    env, fmt, io,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use tidewater_base::{
    config::{DeviceFile, LimitsFile, TierName},
    process::DEFAULT_LOG_FILTER,
};
use tidewater_proto::units::{ByteSize, Span};

/// Environment variable that sets `RUST_LOG` for child processes.
const LOG_VARIABLE: &str = "TIDEWATER_LOG";

/// Identifies a process by role and zero-based index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Daemon {
    /// A meta node. Its id is the index plus one, unless it has been renumbered.
    Meta(usize),
    /// A chunkserver; its id is allotted when it registers.
    Chunkserver(usize),
    /// An NBD gateway.
    Gateway(usize),
}

impl Daemon {
    /// The subcommand that runs this kind of process.
    pub fn role(self) -> &'static str {
        match self {
            Self::Meta(_) => "meta",
            Self::Chunkserver(_) => "chunkserver",
            Self::Gateway(_) => "gateway",
        }
    }

    /// The name that the CLI prints for this process, if the chunkservers registered in the order of their indexes.
    pub fn name(self) -> String {
        match self {
            Self::Meta(i) => format!("m{}", i + 1),
            Self::Chunkserver(i) => format!("s{}", i + 1),
            Self::Gateway(_) => self.to_string(),
        }
    }
}

impl fmt::Display for Daemon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Meta(i) => write!(f, "meta-{}", i + 1),
            Self::Chunkserver(i) => write!(f, "chunkserver-{}", i + 1),
            Self::Gateway(i) => write!(f, "gateway-{}", i + 1),
        }
    }
}

/// Network location of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// Advertised address, which must also be reachable from the launcher.
    pub address: IpAddr,
    /// Bind address, if the process is behind a [`Relay`].
    pub listens: Option<IpAddr>,
    /// Network namespace file to pass to `nsenter`.
    pub namespace: Option<PathBuf>,
}

/// A TCP proxy between the processes of a cluster.
pub trait Relay: fmt::Debug + Send + Sync {
    /// Listens at `from` and carries connections to `to`, until the relay is dropped.
    ///
    /// # Errors
    ///
    /// Fails if `from` cannot be bound.
    fn open(&self, from: SocketAddr, to: SocketAddr) -> io::Result<()>;
}

/// A cluster to be started.
#[derive(Clone, Debug)]
pub struct ClusterSpec {
    /// Overrides the `tidewater` binary of the servers and gateways.
    pub binary: Option<PathBuf>,
    /// Meta nodes: one, three or five.
    pub metas: usize,
    /// The index of the meta node that is a witness.
    pub witness: Option<usize>,
    /// Overrides how long the witness must be fit before it gets the leadership.
    pub witness_lead_after: Option<Duration>,
    /// Chunkservers, each on a host and rack of its own.
    pub chunkservers: usize,
    /// Shards of each chunkserver.
    pub shards: usize,
    /// Size of a segment; small ones make many segments out of little data.
    pub segment_bytes: u64,
    /// Journal size per shard.
    pub journal_bytes: u64,
    /// Overrides the size of each chunkserver's caches.
    pub cache_bytes: Option<u64>,
    /// Devices of each chunkserver.
    pub devices: Vec<DeviceSpec>,
    /// Overrides `devices` for individual chunkservers, by index.
    pub devices_of: BTreeMap<usize, Vec<DeviceSpec>>,
    /// Overrides the zone of individual chunkservers, by index. The default is `z1`.
    pub zones: BTreeMap<usize, String>,
    /// Delay before a missing replica is rebuilt on another server.
    pub repair_delay: Duration,
    /// Overrides how long a chunkserver may be silent before it is declared dead.
    pub server_dead_after: Option<Duration>,
    /// Overrides the planner's mode.
    pub planner_mode: Option<&'static str>,
    /// Overrides how long a server must lag behind its peers before it is marked slow. Zero disables marking.
    pub slow_after: Option<Duration>,
    /// Overrides how long a slow server must perform normally before it receives replicas again.
    pub slow_hold: Option<Duration>,
    /// Overrides the scrub rate per shard.
    pub scrub_bytes_per_second: Option<u64>,
    /// Overrides the time within which a scrub pass must finish.
    pub scrub_interval: Option<Duration>,
    /// Overrides the maximum rebuild rate per shard.
    pub rebuild_bytes_per_second: Option<u64>,
    /// Overrides whether a gateway limits each exclusive volume to one client.
    pub one_client: Option<bool>,
    /// Parent of the cluster's directory. Defaults to `TMPDIR`.
    pub parent: Option<PathBuf>,
    /// Network locations of processes that do not use the loopback address.
    pub hosts: BTreeMap<Daemon, Host>,
    /// Proxy for processes whose bind and advertised addresses differ.
    pub relay: Option<Arc<dyn Relay>>,
    /// Overrides the data directory of individual processes.
    pub folders: BTreeMap<Daemon, PathBuf>,
    /// Environment variables of single processes.
    pub variables: BTreeMap<Daemon, Vec<(String, String)>>,
    /// `RUST_LOG` filter for the processes. Defaults to `TIDEWATER_LOG` if set, otherwise to the servers'
    /// default.
    pub log_filter: String,
}

impl Default for ClusterSpec {
    /// Three meta nodes and four small chunkservers, with the production settings for background work.
    fn default() -> Self {
        Self {
            binary: None,
            metas: 3,
            witness: None,
            witness_lead_after: None,
            chunkservers: 4,
            shards: 1,
            segment_bytes: 64 << 20,
            journal_bytes: 128 << 20,
            cache_bytes: None,
            devices: vec![DeviceSpec::default()],
            devices_of: BTreeMap::new(),
            zones: BTreeMap::new(),
            repair_delay: Duration::from_secs(30),
            server_dead_after: None,
            planner_mode: None,
            slow_after: None,
            slow_hold: None,
            scrub_bytes_per_second: None,
            scrub_interval: None,
            rebuild_bytes_per_second: None,
            one_client: None,
            parent: None,
            hosts: BTreeMap::new(),
            relay: None,
            folders: BTreeMap::new(),
            variables: BTreeMap::new(),
            log_filter: env::var(LOG_VARIABLE).unwrap_or_else(|_| DEFAULT_LOG_FILTER.to_owned()),
        }
    }
}

/// A chunkserver device, backed by a subdirectory of the data directory.
#[derive(Clone, Debug)]
pub struct DeviceSpec {
    /// Name of the device and of its directory.
    pub name: String,
    /// Speed class.
    pub tier: tidewater_proto::rpc::Tier,
    /// Maximum space the device may use.
    pub capacity_bytes: u64,
    /// Limit on operations per second.
    pub iops: Option<u32>,
    /// Throughput limit.
    pub bytes_per_second: Option<u64>,
    /// Time added to each operation.
    pub added_latency: Option<Duration>,
    /// The seek time of an emulated hard disk with one arm.
    pub seek_time: Option<Duration>,
}

impl Default for DeviceSpec {
    fn default() -> Self {
        Self {
            name: "d0".to_owned(),
            tier: tidewater_proto::rpc::Tier::Nvme,
            capacity_bytes: 8 << 30,
            iops: None,
            bytes_per_second: None,
            added_latency: None,
            seek_time: None,
        }
    }
}

impl DeviceSpec {
    pub(crate) fn file(&self) -> DeviceFile {
        use tidewater_proto::rpc::Tier;
        DeviceFile {
            name: Some(self.name.clone()),
            path: self.name.clone().into(),
            tier: match self.tier {
                Tier::Unspecified | Tier::Nvme => TierName::Nvme,
                Tier::Ssd => TierName::Ssd,
                Tier::Hdd => TierName::Hdd,
            },
            capacity: Some(ByteSize(self.capacity_bytes)),
            limits: LimitsFile {
                iops: self.iops,
                bytes_per_second: self.bytes_per_second.map(ByteSize),
                added_latency: self.added_latency.map(Span),
                seek_time: self.seek_time.map(Span),
            },
        }
    }
}

/// How a gateway opens a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ExportMode {
    /// As the only writer.
    #[default]
    Exclusive,
    /// As one of several writers.
    Shared,
    /// For reading only.
    ReadOnly,
}

/// A volume that a gateway exports under its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportSpec {
    /// The volume.
    pub volume: String,
    /// Attachment mode.
    pub mode: ExportMode,
    /// Fence an earlier exclusive holder.
    pub take_over: bool,
    /// Program that owns the attachment.
    pub program: String,
    /// Instance of the program.
    pub instance: String,
}

impl ExportSpec {
    /// An exclusive export for instance `1` of the program `nbd`.
    pub fn exclusive(volume: &str) -> Self {
        Self {
            volume: volume.to_owned(),
            mode: ExportMode::Exclusive,
            take_over: false,
            program: "nbd".to_owned(),
            instance: "1".to_owned(),
        }
    }
}
