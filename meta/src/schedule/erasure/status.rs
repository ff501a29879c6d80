#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Describes the coded data of volumes, and finds what blocks coding, drains and shutdowns.

use std::collections::BTreeMap;

use tidewater_proto::{
    erasure::{Base, BaseState, Order, Usage},
    geometry::CHUNK_BYTES,
    ids::{SegmentId, ServerId},
    rpc,
    units::counted,
};

use super::{placement::Pool, reports::references};
use crate::{
    schedule::placement::Candidate,
    state::{
        ClusterState,
        domains::check_scheme,
        erasure::pieces,
        rows::VolumeRow,
        size::{self, Sizes},
    },
};

/// The number of undamaged fragments on servers that are up.
pub(crate) fn intact(base: &Base, is_up: impl Fn(ServerId) -> bool) -> usize {
    base.fragments.iter().filter(|fragment| !fragment.damaged && is_up(fragment.server)).count()
}

/// Returns the number of built bases that lack a fragment, and how many of those cannot be read.
pub(crate) fn count_degraded(state: &ClusterState, is_up: impl Fn(ServerId) -> bool) -> (u64, u64) {
    let index = &state.index.erasure;
    let mut segments = index.unsettled.clone();
    for server in index.servers().filter(|&server| !is_up(server)) {
        segments.extend(index.on_server(server, SegmentId::default()));
    }
    let records = segments.into_iter().filter_map(|segment| state.segment(segment));
    let mut degraded = 0;
    let mut unreadable = 0;
    for base in records.flat_map(|record| &record.coding.bases).filter(|base| base.is_built()) {
        let intact = intact(base, &is_up);
        degraded += u64::from(intact < base.scheme.width());
        unreadable += u64::from(intact < usize::from(base.scheme.data));
    }
    (degraded, unreadable)
}

/// The most chunks that a base of `volume` would have now.
pub(crate) fn largest_base(state: &ClusterState, sizes: Sizes<'_>, volume: &VolumeRow) -> u32 {
    let bytes = state.segments_of(volume.id, 0).map(|record| {
        sizes(record.segment).unwrap_or(u64::MAX).min(size::length(state, record.segment))
    });
    bytes.max().unwrap_or_default().div_ceil(CHUNK_BYTES) as u32
}

/// Why no base of `volume` can be placed, if it has a policy.
pub(crate) fn blocked(
    state: &ClusterState,
    sizes: Sizes<'_>,
    idle: &Pool<'_>,
    volume: &VolumeRow,
) -> Option<String> {
    let scheme = state.erasure.policies.get(&volume.id)?.scheme;
    if let Err(rejected) = check_scheme(state, scheme, volume.replicas) {
        return Some(rejected.to_string());
    }
    idle.place(scheme, volume.replicas, largest_base(state, sizes, volume)).is_none().then(|| {
        format!("{scheme} needs {} servers, and too few are up and have room", scheme.width())
    })
}

/// Sums up the segments of a volume. `usage` holds the latest report of each primary.
pub(crate) fn of_volume(
    state: &ClusterState,
    volume: &VolumeRow,
    usage: &BTreeMap<SegmentId, Usage>,
    is_up: impl Fn(ServerId) -> bool,
) -> rpc::CodingStatus {
    let holds = state.erasure.holds_of(volume.id);
    let mut status = rpc::CodingStatus {
        volume: volume.name.clone(),
        volume_id: volume.id.0,
        policy: state.erasure.policies.get(&volume.id).map(|&policy| policy.into()),
        replicas: volume.replicas.into(),
        segments: state.index.placed(volume.id),
        thawed_until_ms: holds.map(|(_, until_ms)| until_ms).max().unwrap_or_default(),
        cancelled_revision: state.jobs.cancelled.get(&volume.id).copied().unwrap_or_default(),
        ..rpc::CodingStatus::default()
    };
    for record in state.segments_of(volume.id, 0).filter(|record| !record.coding.is_empty()) {
        let coding = &record.coding;
        let usage = usage.get(&record.segment);
        let is_thawing = coding.order == Some(Order::Thaw) && !coding.bases.is_empty();
        status.encoding_segments += u32::from(matches!(coding.order, Some(Order::Encode { .. })));
        status.thawing_segments += u32::from(is_thawing);
        status.unreported_segments += u32::from(usage.is_none_or(|u| u.epoch != record.epoch));
        status.replicated_bytes += u64::from(usage.map_or(0, |u| u.replicated)) * CHUNK_BYTES;
        for (age, base) in coding.bases.iter().rev().enumerate() {
            let is_settled = base.state == BaseState::Ready && age == 0;
            let estimate = if is_settled { base.chunks.len() } else { 0 };
            let chunks = usage.map_or(estimate, |usage| references(usage, base));
            status.coded_bytes += u64::from(chunks) * CHUNK_BYTES;
            status.fragment_bytes += pieces(base) * CHUNK_BYTES;
            status.bases += 1;
            status.changing_bases += u32::from(!is_settled);
            let replaced = base.fragments.iter().filter(|fragment| fragment.replacement.is_some());
            status.rebuilding_fragments += replaced.count() as u32;
            let intact = intact(base, &is_up);
            if base.is_built() && intact < usize::from(base.scheme.data) {
                status.unreadable_bases += 1;
            } else if base.is_built() && intact < base.scheme.width() {
                status.degraded_bases += 1;
            }
        }
    }
    status
}

/// Warnings for draining servers whose fragments have nowhere to go.
pub(crate) fn blocked_drains(
    state: &ClusterState,
    candidates: &[Candidate],
) -> Vec<(String, String)> {
    let pool = Pool::idle(state, candidates);
    let mut found = Vec::new();
    for (&id, _) in state.servers.iter().filter(|(_, row)| row.draining) {
        let mut count = 0;
        for record in state.coded_on(id) {
            for base in record.coding.bases.iter().filter(|base| base.state == BaseState::Ready) {
                let column =
                    base.fragments.iter().position(|f| f.server == id && f.replacement.is_none());
                let is_blocked =
                    |column| pool.replace(base, column, record.replicas, false).is_none();
                count += usize::from(column.is_some_and(is_blocked));
            }
        }
        if count > 0 {
            let message = format!(
                "the drain cannot finish: no other host can take {}; thaw their volumes or {}",
                counted(count, "erasure-coded fragment"),
                state.drain_remedy(id)
            );
            found.push((id.to_string(), message));
        }
    }
    found
}

/// Whether stopping `server` now would make a base unreadable that a running rebuild will soon make safe.
pub(crate) fn awaits_rebuild(
    state: &ClusterState,
    server: ServerId,
    is_up: impl Fn(ServerId) -> bool,
) -> bool {
    let stays = |other| other != server && is_up(other);
    state.coded_on(server).flat_map(|record| &record.coding.bases).any(|base| {
        let data = usize::from(base.scheme.data);
        let is_needed =
            intact(base, stays) < data && intact(base, |s| s == server || stays(s)) >= data;
        is_needed
            && base.fragments.iter().filter_map(|f| f.replacement).any(|new| stays(new.server))
    })
}
