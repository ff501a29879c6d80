#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The health checks, by topic. They are pure: they take no lock, read no clock and change nothing.
//!
//! The table in `finding.rs` lists how each finding is raised. Some findings are a by-product of a planner or a
//! tracker, such as a drain without a destination. That module then describes the problem itself.

pub(crate) mod backups;
pub(crate) mod clients;
pub(crate) mod clocks;
pub(crate) mod cpu;
pub(crate) mod credentials;
pub(crate) mod disks;
pub(crate) mod erasure;
pub(crate) mod hosts;
pub(crate) mod jobs;
pub(crate) mod layout;
pub(crate) mod meta_nodes;
mod meta_paths;
pub(crate) mod network;
pub(crate) mod programs;
pub(crate) mod repair;
pub(crate) mod resources;
pub(crate) mod segments;
pub(crate) mod servers;
pub(crate) mod snapshots;
pub(crate) mod space;
pub(crate) mod standbys;
#[cfg(test)]
mod tests;
pub(crate) mod tiering;
