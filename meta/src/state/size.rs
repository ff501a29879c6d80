#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The space that a new replica of a segment takes. All planners derive it from the sizes that primaries report, which
//! include the chunks preserved for snapshots and those that are erasure-coded.

use tidewater_proto::{
    geometry::{CHUNK_BYTES, SNAPSHOT_AREA},
    ids::SegmentId,
    record::SegmentRecord,
};

use crate::state::ClusterState;

/// Returns the size of one replica of a segment, if telemetry has reported it.
pub(crate) type Sizes<'a> = &'a dyn Fn(SegmentId) -> Option<u64>;

/// The replica size to assume for a move that is not urgent. Until the size is reported, each snapshot counts as a full
/// copy of the segment.
pub(crate) fn at_most(state: &ClusterState, sizes: Sizes<'_>, segment: SegmentId) -> u64 {
    sizes(segment).unwrap_or_else(|| {
        let versions = 1 + state.snapshots.of(segment.volume).count() as u64;
        (length(state, segment) * versions).min(u64::from(SNAPSHOT_AREA.end) * CHUNK_BYTES)
    })
}

/// The bytes of the volume that lie in the segment.
pub(crate) fn length(state: &ClusterState, segment: SegmentId) -> u64 {
    let segment_bytes = state.cluster().map_or(0, |cluster| cluster.segment_bytes);
    let volume_bytes = state.volumes.get(&segment.volume).map_or(u64::MAX, |row| row.size_bytes);
    let rest = volume_bytes.saturating_sub(u64::from(segment.index) * segment_bytes);
    rest.min(segment_bytes)
}

/// The size to assume for a repair, which must never be refused because of an overestimate.
pub(crate) fn at_least(sizes: Sizes<'_>, record: &SegmentRecord) -> u64 {
    sizes(record.segment).unwrap_or_default().saturating_sub(coded(record))
}

/// The part of a segment's size that is stored in fragments, and not in its replicas.
pub(crate) fn coded(record: &SegmentRecord) -> u64 {
    record.coding.bases.iter().map(|base| u64::from(base.chunks.len()) * CHUNK_BYTES).sum()
}
