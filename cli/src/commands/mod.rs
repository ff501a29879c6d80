//! Administrative commands, with one module per top-level subcommand.

pub(crate) mod attach;
pub(crate) mod backup;
pub(crate) mod cert;
pub(crate) mod cluster;
mod context;
pub(crate) mod debug;
mod debug_meta;
mod debug_rebuild;
pub(crate) mod demo;
pub(crate) mod device;
mod erasure;
pub(crate) mod event;
pub(crate) mod failover;
pub(crate) mod health;
mod image;
pub(crate) mod job;
mod join;
pub(crate) mod join_token;
mod keys;
mod limits;
mod maintenance;
pub(crate) mod migration;
pub(crate) mod mount;
mod new_volume;
pub(crate) mod node;
pub(crate) mod predict;
pub(crate) mod program;
pub(crate) mod quota;
pub(crate) mod schedule;
pub(crate) mod segment;
pub(crate) mod snapshot;
mod sources;
pub(crate) mod standby;
pub(crate) mod status;
pub(crate) mod telemetry;
mod template;
pub(crate) mod tiering;
pub(crate) mod up;
mod upgrade;
pub(crate) mod vm;
pub(crate) mod volume;

pub(crate) use context::{ConfirmArgs, Context};

/// A server's id on the command line, "3" or "s3".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServerArg(pub(crate) u64);

impl std::str::FromStr for ServerArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let digits = text.strip_prefix(['s', 'S']).unwrap_or(text);
        digits.parse().map(Self).map_err(|_| "expected a server's id, such as s3")
    }
}
