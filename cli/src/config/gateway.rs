//! Configuration of an NBD gateway.

use std::{net::SocketAddr, path::PathBuf};

use serde::{Deserialize, Serialize};

use super::{Count, TlsFile, TopologyFile};
use crate::units::Span;

/// `tidewater gateway run --config FILE`; flags override keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub(crate) struct GatewayFile {
    /// Meta node addresses (host:port). Defaults to `--endpoint`.
    #[arg(skip)]
    pub(crate) meta: Vec<String>,
    /// TCP address for NBD clients (default 127.0.0.1:10809 unless --unix is given)
    #[arg(long)]
    pub(crate) listen: Option<SocketAddr>,
    /// Unix socket for NBD clients
    #[arg(long)]
    pub(crate) unix: Option<PathBuf>,
    /// TLS credentials
    #[command(flatten)]
    #[serde(skip_serializing_if = "TlsFile::is_unset")]
    pub(crate) tls: TlsFile,
    /// Prometheus metrics address (default 127.0.0.1:7492, or a fallback port if in use)
    #[arg(long)]
    pub(crate) metrics_listen: Option<SocketAddr>,
    /// How long a request waits for unavailable servers before failing with EIO (default 10m)
    #[arg(long)]
    pub(crate) io_timeout: Option<Span>,
    /// Most event loops over which exports are spread, or `auto` for one per core (default auto)
    #[arg(long)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) threads: Option<Count>,
    /// Threads that work for each volume, or `auto` to add threads while a volume is busy (default auto)
    #[arg(long, value_name = "THREADS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) volume_threads: Option<Count>,
    /// Also export every other volume, attached only while it has clients
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) export_all: bool,
    /// Limit each exclusive volume to one client, which may use several connections
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) one_client: bool,
    /// Directory for the record of clients that may reconnect [default: `$STATE_DIRECTORY`, or `~/.local/state/tidewater`]
    #[arg(long, value_name = "DIR")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) state_dir: Option<PathBuf>,
    /// Location of the gateway, shown with its attachments
    #[command(flatten)]
    pub(crate) topology: TopologyFile,
    /// Volumes to export.
    #[arg(skip)]
    pub(crate) export: Vec<ExportFile>,
}

/// How a volume is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ModeName {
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
pub(crate) enum TakeOverName {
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
pub(crate) struct ExportFile {
    /// The volume; also the export's name.
    pub(crate) volume: String,
    /// Attachment mode.
    #[serde(default, deserialize_with = "super::lenient::any_case")]
    pub(crate) mode: ModeName,
    /// Policy for fencing an existing exclusive holder.
    #[serde(default, deserialize_with = "super::lenient::any_case")]
    pub(crate) take_over: TakeOverName,
    /// Program that owns the attachment.
    pub(crate) program: String,
    /// Instance of the program.
    #[serde(deserialize_with = "super::lenient::text")]
    pub(crate) instance: String,
}

impl GatewayFile {
    /// Overrides the file's settings with those given in `flags`.
    pub(crate) fn overridden(self, flags: Self) -> Self {
        Self {
            meta: self.meta,
            listen: flags.listen.or(self.listen),
            unix: flags.unix.or(self.unix),
            tls: self.tls.overridden(flags.tls),
            metrics_listen: flags.metrics_listen.or(self.metrics_listen),
            io_timeout: flags.io_timeout.or(self.io_timeout),
            threads: flags.threads.or(self.threads),
            volume_threads: flags.volume_threads.or(self.volume_threads),
            export_all: flags.export_all || self.export_all,
            one_client: flags.one_client || self.one_client,
            state_dir: flags.state_dir.or(self.state_dir),
            topology: self.topology.overridden(flags.topology),
            export: self.export,
        }
    }
}
