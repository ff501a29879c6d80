#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Estimates what the measured load would have cost if a move had not been made.

use std::collections::BTreeMap;

use tidewater_proto::ids::{SegmentId, ServerId};

use super::{gauges::Gauges, usage::requests_at};
use crate::{
    health::readers::{Reader, Readers},
    state::{
        ClusterState,
        migration::{member_on, placement_of},
        predict::{Recommendation, SegmentMove},
    },
    telemetry::Frame,
};

/// The change in each server's utilisation if these segments were back on their former servers.
pub(super) fn load_if_undone<'a>(
    state: &ClusterState,
    frame: &Frame,
    gauges: &Gauges,
    origins: impl Iterator<Item = (SegmentId, &'a [ServerId])>,
) -> BTreeMap<ServerId, f32> {
    let mut added = BTreeMap::new();
    for (segment, origin) in origins {
        let Some((&rates, record)) = frame.segments.get(&segment).zip(state.segment(segment))
        else {
            continue;
        };
        // A migration's sources stay members, and take writes, until it ends.
        for (servers, sign) in [(origin, 1.0), (&placement_of(record)[..], -1.0)] {
            for (rank, server) in servers.iter().enumerate() {
                let Some(gauge) = gauges.servers.get(server) else { continue };
                let load = requests_at(rank, rates).utilisation(gauge.estimate.cost);
                *added.entry(*server).or_default() += sign * load;
            }
        }
    }
    added
}

/// The time per second that the volume's present reader would spend on longer round trips without the decision.
pub(super) fn waiting_if_undone(
    state: &ClusterState,
    frame: &Frame,
    readers: &Readers,
    decision: &Recommendation,
) -> f64 {
    let Some(Reader { location, holds_lock, .. }) = readers.get(decision.volume) else {
        return 0.0;
    };
    // Without a copy, a handover would still have reached the nearest of the former members.
    let serving = if decision.is_handover() { 1 } else { usize::MAX };
    let counts_writes = *holds_lock && decision.is_handover();
    let waiting = |done: &SegmentMove| {
        let segment = SegmentId { volume: decision.volume, index: done.index };
        let before =
            done.source.iter().take(serving).map(|&server| location.distance(server)).min()?;
        let after = location.distance(state.segment(segment)?.primary_member().server);
        let rates = frame.segments.get(&segment)?;
        let requests = if counts_writes { rates.iops() } else { rates.reads };
        Some(requests * (f64::from(before) - f64::from(after)) / 1e6)
    };
    decision.moves.iter().filter_map(waiting).sum()
}

/// The former servers of the segments that are still where the decision put them.
pub(super) fn origins<'a>(
    state: &'a ClusterState,
    decision: &'a Recommendation,
) -> impl Iterator<Item = (SegmentId, &'a [ServerId])> {
    let is_handover = decision.is_handover();
    decision.moves.iter().filter_map(move |done| {
        let segment = SegmentId { volume: decision.volume, index: done.index };
        let record = state.segment(segment)?;
        let is_in_place = if is_handover {
            done.target.first() == Some(&record.primary_member().server)
        } else {
            done.target.iter().all(|&server| member_on(record, server).is_some())
        };
        is_in_place.then_some((segment, &done.source[..]))
    })
}
