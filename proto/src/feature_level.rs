//! Feature levels, which make rolling upgrades safe.
//!
//! The cluster's level is replicated in Raft. The leader proposes no command, and no server writes a format or
//! sends a frame, that belongs to a higher level. A process that reports no level supports level 0.

/// The first release: replication and repair.
pub const BASE: u32 = 0;
/// Migrations, snapshots, tiering, erasure coding, telemetry, program failover and batched log entries.
pub const DATA_SERVICES: u32 = 1;
/// The planner moves single segments, and only an operator's move pins a volume. Snapshots are prepared before
/// writes are held, and a clone replaces whole chunks without copying them up.
pub const SEGMENT_PLANNING: u32 = 2;
/// The commands, frames and formats that release 0.2.0 adds.
pub const RELEASE_0_2: u32 = 3;
/// The commands, frames and formats that release 0.3.0 adds.
pub const RELEASE_0_3: u32 = 4;
/// The commands, frames and formats that release 0.4.0 adds.
pub const RELEASE_0_4: u32 = 5;
/// The commands, frames and formats that release 0.5.0 adds.
pub const RELEASE_0_5: u32 = 6;
/// The oldest level that this build can interoperate with. A leader raises an older cluster to this level.
pub const OLDEST: u32 = RELEASE_0_4;
/// The highest level that this build supports.
pub const SUPPORTED: u32 = RELEASE_0_5;
