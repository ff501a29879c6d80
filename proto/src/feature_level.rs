//! Feature levels, which make rolling upgrades safe.
//!
//! The cluster's level is replicated in Raft. The leader proposes no command, and no server writes a format or
//! sends a frame, that belongs to a higher level. A process that reports no level supports level 0.

/// The first release: replication and repair.
pub const BASE: u32 = 0;
/// The highest level that this build supports. Level 1 covers everything added since the first release.
pub const SUPPORTED: u32 = 1;
