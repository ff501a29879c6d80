#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The rules of `apply` that differ below feature level 5. Every predicate is true from that level on.
//!
//! The meta nodes of an old cluster have applied different prefixes of its log when they are upgraded. Each must apply
//! the remaining entries exactly as the old release did, or their states diverge.

use tidewater_proto::feature_level::{DATA_SERVICES, RELEASE_0_2, RELEASE_0_4, SEGMENT_PLANNING};

use crate::state::ClusterState;

/// Whether one event counts the rest of a burst of segment events.
pub(super) fn summarises_events(state: &ClusterState) -> bool {
    state.feature_level() >= DATA_SERVICES
}

/// Whether the request ids of program failover are closed to new attachments.
pub(super) fn reserves_failover_requests(state: &ClusterState) -> bool {
    state.feature_level() >= DATA_SERVICES
}

/// Whether a migration that the planner started leaves its volume without a pin.
pub(super) fn leaves_planner_moves_unpinned(state: &ClusterState) -> bool {
    state.feature_level() >= SEGMENT_PLANNING
}

/// Whether a pin keeps the planner from moving the volume.
pub(super) fn pins_bind_the_planner(state: &ClusterState) -> bool {
    state.feature_level() >= SEGMENT_PLANNING
}

/// Whether the planner's results are counted per day.
pub(super) fn tallies_days(state: &ClusterState) -> bool {
    state.feature_level() >= SEGMENT_PLANNING
}

/// Whether the time of a veto is stored.
pub(super) fn records_vetoes(state: &ClusterState) -> bool {
    state.feature_level() >= SEGMENT_PLANNING
}

/// Whether events name a session as `session 7`.
pub(super) fn spells_out_sessions(state: &ClusterState) -> bool {
    state.feature_level() >= RELEASE_0_2
}

/// Whether a volume stores its earlier sizes.
pub(super) fn records_sizes(state: &ClusterState) -> bool {
    state.feature_level() >= RELEASE_0_2
}

/// Whether the host of a removed chunkserver or meta node is stored.
pub(super) fn records_former_hosts(state: &ClusterState) -> bool {
    state.feature_level() >= RELEASE_0_4
}

/// Whether the restart of a server marks its replicas that may have lost writes.
pub(super) fn doubts_restarted_replicas(state: &ClusterState) -> bool {
    state.feature_level() >= RELEASE_0_4
}

/// Whether a promoted standby keeps its `follow-program` setting.
pub(super) fn promotion_keeps_following(state: &ClusterState) -> bool {
    state.feature_level() >= RELEASE_0_4
}

/// Whether a retired template may be in the trash together with its retired parent and clones.
pub(in crate::state) fn chains_templates(state: &ClusterState) -> bool {
    state.feature_level() >= RELEASE_0_4
}
