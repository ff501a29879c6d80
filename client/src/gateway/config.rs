//! Gateway configuration.

use std::{net::SocketAddr, num::NonZeroUsize, path::PathBuf, time::Duration};

use tidewater_proto::rpc;

use super::listeners::UnixPermissions;
use crate::open::Mode;

/// Settings of a gateway.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GatewayConfig {
    /// Meta nodes, `host:port` each.
    pub endpoints: Vec<String>,
    /// The gateway's location in the cluster topology.
    pub topology: rpc::Topology,
    /// TCP addresses to listen on.
    pub listen: Vec<SocketAddr>,
    /// Unix sockets to listen on; one that is left over from a dead process is replaced.
    pub unix: Vec<PathBuf>,
    /// Volumes to export.
    pub exports: Vec<ExportConfig>,
    /// Maximum number of concurrent connections. Further clients are rejected.
    pub max_connections: usize,
    /// Timeout per request, including retries. `None` uses the default of [`Open`](crate::Open).
    pub io_timeout: Option<Duration>,
}

/// A [`GatewayConfig`], and the options that the methods of [`Gateway`](super::Gateway) set and document.
#[derive(Default)]
pub(crate) struct Settings {
    pub(super) config: GatewayConfig,
    /// The settings of unlisted exports. Set if clients may ask for any volume.
    pub(super) template: Option<ExportConfig>,
    /// Whether the configured exports are attached on demand too.
    pub(super) is_on_demand: bool,
    pub(super) silent_holders: SilentHolders,
    pub(super) state_directory: Option<PathBuf>,
    pub(super) key_directory: Option<PathBuf>,
    pub(super) admits_several_clients: bool,
    pub(super) threads: Option<NonZeroUsize>,
    pub(super) volume_threads: Option<NonZeroUsize>,
    pub(super) unix_permissions: UnixPermissions,
    pub(super) on_resize: ReconnectOnResize,
    /// The program whose exports are attributed to virtual machines.
    pub(super) placeholder: Option<String>,
}

/// Selects the holders without heartbeats that a gateway fences.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum SilentHolders {
    /// Gateways whose hosts the meta leader finds dead.
    #[default]
    OnDeadHosts,
    /// Any holder, after this much silence.
    After(Duration),
    Never,
}

/// Selects the clients whose connections are closed when their volume has grown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReconnectOnResize {
    /// Local QEMU processes whose command line gives the export a `reconnect-delay`.
    #[default]
    Auto,
    /// All clients. A client that cannot reconnect gets I/O errors.
    Always,
    /// No client.
    Never,
}

/// One exported volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExportConfig {
    /// NBD export name. If empty, the volume's name is used.
    pub name: String,
    /// Name of the volume to export.
    pub volume: String,
    /// Program on whose behalf the volume is used.
    pub program: String,
    /// Id of the program instance.
    pub instance: String,
    /// Access mode of the attachment.
    pub mode: Mode,
    /// Policy for conflicting attachments.
    pub take_over: TakeOver,
}

/// Selects which conflicting attachments to fence when opening a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TakeOver {
    /// Fail if there is a conflicting attachment, except one that the gateway has [recorded](super::Gateway::state_directory) as its own.
    #[default]
    Never,
    /// Fence only an earlier run of the same program instance on this host; see [`Open::take_over_own`](crate::Open::take_over_own).
    Own,
    /// Fence any conflicting attachment.
    Any,
}

impl TakeOver {
    /// Replaces `Any` with `Own`, for an attach that must not fence another holder.
    pub(super) fn limit_to_own(&mut self) {
        if *self == Self::Any {
            *self = Self::Own;
        }
    }
}

impl ExportConfig {
    /// Creates a configuration that exports `volume` exclusively under its own name.
    pub fn new(volume: impl Into<String>) -> Self {
        Self { volume: volume.into(), ..Self::default() }
    }

    /// Returns the NBD export name, which defaults to the volume's name.
    pub fn name(&self) -> &str {
        if self.name.is_empty() { &self.volume } else { &self.name }
    }
}
