//! The parts of health reports that meta nodes, chunkservers and the CLI share.

use crate::{
    clock, resources,
    rpc::{self, Severity},
    tls,
};

/// The maximum number of findings that a report lists per code.
pub const LISTED_MAX: usize = 100;

/// Describes this process's TLS credentials, clock, open files and memory for the meta leader.
pub fn of_process() -> rpc::ProcessHealth {
    let tls = tls::current().ok().flatten().map(|credentials| credentials.health());
    rpc::ProcessHealth {
        tls,
        wall_ms: clock::now_ms(),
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
