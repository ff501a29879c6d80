//! The parts of health reports that meta nodes, chunkservers and the CLI share.

use std::{fmt, net::SocketAddr, sync::OnceLock};

use crate::{
    clock, resources,
    rpc::{self, Severity},
    tls,
};

/// The maximum number of findings that a report lists per code.
pub const LISTED_MAX: usize = 100;

/// Replaces the device's name in the report about a disk that holds only a chunkserver's data directory.
pub const JOURNAL_DEVICE: &str = "journal";

static METRICS_ADDRESS: OnceLock<SocketAddr> = OnceLock::new();

/// Makes this process tell the meta leader where it serves its metrics, so that Prometheus can discover it.
pub fn advertise_metrics(address: SocketAddr) {
    METRICS_ADDRESS.get_or_init(|| address);
}

/// The address that [`advertise_metrics`] has set, or an empty string.
pub fn metrics_address() -> String {
    METRICS_ADDRESS.get().map(ToString::to_string).unwrap_or_default()
}

/// Describes this process's TLS credentials, clock, open files and memory for the meta leader.
pub fn of_process() -> rpc::ProcessHealth {
    let tls = tls::current().ok().flatten().map(|credentials| credentials.health());
    rpc::ProcessHealth {
        tls,
        wall_ms: clock::now_ms(),
        metrics_address: metrics_address(),
        resources: Some(resources::current()),
        ..rpc::ProcessHealth::default()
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

impl rpc::DiskHealth {
    /// `unknown`, `good` or `failing`.
    pub fn label(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Good => "good",
            Self::Failing => "failing",
        }
    }
}

impl fmt::Debug for rpc::SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretUrl(..)")
    }
}
