//! Configuration of an NBD gateway.

use std::{net::SocketAddr, path::PathBuf};

use serde::{Deserialize, Serialize};
use tidewater_proto::units::Span;

use super::{Count, SilenceLimit, TlsFile, TopologyFile};

/// `tidewater gateway run --config FILE`; flags override keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct GatewayFile {
    /// Meta node addresses (host:port). Defaults to `--endpoint`.
    #[arg(skip)]
    pub meta: Vec<String>,
    /// TCP address for NBD clients (default 127.0.0.1:10809 unless --unix is given)
    #[arg(long)]
    pub listen: Option<SocketAddr>,
    /// Unix socket for NBD clients
    #[arg(long)]
    pub unix: Option<PathBuf>,
    /// Directory for vhost-user-blk sockets, which `tidewater vm socket` and the libvirt hook request (default none)
    #[arg(long, value_name = "DIR")]
    pub vhost_user_dir: Option<PathBuf>,
    /// Permissions of the Unix sockets, in octal (default 0660 with --unix-group, otherwise 0600)
    #[arg(long, value_name = "MODE")]
    pub unix_mode: Option<String>,
    /// Group whose members may use the Unix sockets without a certificate, besides root and this user
    #[arg(long, value_name = "GROUP")]
    #[serde(deserialize_with = "super::lenient::some_text")]
    pub unix_group: Option<String>,
    /// Clients that are made to reconnect, and so see the new size, when their volume has grown (default auto)
    #[arg(long, value_enum, value_name = "WHEN")]
    #[serde(deserialize_with = "super::lenient::some_any_case")]
    pub reconnect_on_resize: Option<ReconnectName>,
    /// TLS credentials
    #[command(flatten)]
    #[serde(skip_serializing_if = "TlsFile::is_unset")]
    pub tls: TlsFile,
    /// Prometheus metrics address (default 127.0.0.1:7492, or a fallback port if in use)
    #[arg(long)]
    pub metrics_listen: Option<SocketAddr>,
    /// Group whose members may read the metrics, besides root and this user; without it, --metrics-listen admits everyone
    #[arg(long, value_name = "GROUP", env = "TIDEWATER_METRICS_GROUP")]
    #[serde(deserialize_with = "super::lenient::some_text")]
    pub metrics_group: Option<String>,
    /// Group whose members may use the TCP port without a certificate, besides root and this user
    #[arg(long, value_name = "GROUP", env = "TIDEWATER_NBD_GROUP")]
    #[serde(deserialize_with = "super::lenient::some_text")]
    pub nbd_group: Option<String>,
    /// Give full access to other hosts without a certificate, as `TIDEWATER_ALLOW_PLAINTEXT=1` does
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_plaintext: bool,
    /// How long a request waits for unavailable servers before failing with EIO (default 10m)
    #[arg(long)]
    pub io_timeout: Option<Span>,
    /// Most event loops over which exports are spread, or `auto` for one per core (default auto)
    #[arg(long)]
    pub threads: Option<Count>,
    /// Threads that work for each volume, or `auto` to add threads while a volume is busy (default auto)
    #[arg(long, value_name = "THREADS")]
    pub volume_threads: Option<Count>,
    /// Also export every other volume, attached only while it has clients
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub export_all: bool,
    /// Attach the listed exports only while they have clients
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub on_demand: bool,
    /// Take a volume over from any holder that has been silent for this long, at least 6s, or `never` (default: only from a gateway whose host has been dead for 30s)
    #[arg(long, value_name = "DURATION")]
    pub take_over_after: Option<SilenceLimit>,
    /// Limit each exclusive volume to one client, which may use several connections (default true)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub one_client: Option<bool>,
    /// Directory for the record of attachments and their clients [default: `$STATE_DIRECTORY`, or `~/.local/state/tidewater`]
    #[arg(long, value_name = "DIR")]
    pub state_dir: Option<PathBuf>,
    /// Directory with the keys of encrypted volumes, as VOLUME.key or VOLUME.passphrase
    #[arg(long, value_name = "DIR")]
    pub key_dir: Option<PathBuf>,
    /// Location of the gateway, shown with its attachments
    #[command(flatten)]
    pub topology: TopologyFile,
    /// Volumes to export.
    #[arg(skip)]
    pub export: Vec<ExportFile>,
}

/// The clients that reconnect after a resize.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum ReconnectName {
    /// Local QEMU processes whose command line gives the disk a reconnect-delay
    Auto,
    /// All clients; those that cannot reconnect get I/O errors
    Always,
    /// No client
    Never,
}

/// How a volume is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum ModeName {
    /// This gateway is the only writer
    #[default]
    Exclusive,
    /// Allow several writers; writes are atomic per block
    Shared,
    /// Reject writes
    ReadOnly,
}

/// Policy for fencing a client whose attachment conflicts with an export.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum TakeOverName {
    /// Never fence another client
    #[default]
    Never,
    /// Fence an earlier run of the same program instance on this machine, if it has ended
    Own,
    /// Fence any conflicting client
    Any,
}

/// One `[[export]]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct ExportFile {
    /// The volume; also the export's name.
    pub volume: String,
    /// Attachment mode.
    #[serde(default, deserialize_with = "super::lenient::any_case")]
    pub mode: ModeName,
    /// Policy for fencing an existing exclusive holder.
    #[serde(default, deserialize_with = "super::lenient::any_case")]
    pub take_over: TakeOverName,
    /// Program that owns the attachment.
    pub program: String,
    /// Instance of the program.
    #[serde(deserialize_with = "super::lenient::text")]
    pub instance: String,
}

impl GatewayFile {
    /// Overrides the file's settings with those given in `flags`.
    #[must_use]
    pub fn overridden(self, flags: Self) -> Self {
        Self {
            meta: self.meta,
            listen: flags.listen.or(self.listen),
            unix: flags.unix.or(self.unix),
            vhost_user_dir: flags.vhost_user_dir.or(self.vhost_user_dir),
            unix_mode: flags.unix_mode.or(self.unix_mode),
            unix_group: flags.unix_group.or(self.unix_group),
            reconnect_on_resize: flags.reconnect_on_resize.or(self.reconnect_on_resize),
            tls: self.tls.overridden(flags.tls),
            metrics_listen: flags.metrics_listen.or(self.metrics_listen),
            metrics_group: flags.metrics_group.or(self.metrics_group),
            nbd_group: flags.nbd_group.or(self.nbd_group),
            allow_plaintext: flags.allow_plaintext || self.allow_plaintext,
            io_timeout: flags.io_timeout.or(self.io_timeout),
            threads: flags.threads.or(self.threads),
            volume_threads: flags.volume_threads.or(self.volume_threads),
            export_all: flags.export_all || self.export_all,
            on_demand: flags.on_demand || self.on_demand,
            take_over_after: flags.take_over_after.or(self.take_over_after),
            one_client: flags.one_client.or(self.one_client),
            state_dir: flags.state_dir.or(self.state_dir),
            key_dir: flags.key_dir.or(self.key_dir),
            topology: self.topology.overridden(flags.topology),
            export: self.export,
        }
    }
}
