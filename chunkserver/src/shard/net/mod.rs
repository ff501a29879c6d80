//! Connections to clients and to the shards of other servers.

pub(super) mod access;
pub(super) mod clients;
pub(super) mod links;
pub(super) mod outlet;
pub(super) mod peers;
mod saturation;
