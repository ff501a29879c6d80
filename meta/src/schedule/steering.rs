#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Steers a new segment away from servers with a high forecast peak, while keeping its volume striped.

use std::collections::BTreeMap;

use tidewater_proto::ids::{SegmentId, ServerId};

use super::{placement::Candidate, roster::placing};
use crate::{
    health::headroom::{Heat, Part},
    schedule::Overview,
    state::ClusterState,
};

/// The number of the volume's segments, around the new one, over which striping is judged.
const NEIGHBOURS: u32 = 64;
/// A server with a lower forecast load is preferred only until it has these percentages of the neighbouring segments'
/// replica sets and primaries.
const SETS_PERCENT_MAX: u32 = 80;
const PRIMARIES_PERCENT_MAX: u32 = 40;

/// Sets the heat of `candidates` for the new `segment`. Without `by_load`, clears their present load instead.
pub(crate) fn steer(
    state: &ClusterState,
    overview: &Overview,
    segment: SegmentId,
    candidates: &mut [Candidate],
    by_load: bool,
) {
    if !by_load {
        for candidate in candidates {
            candidate.load_percent = 0;
        }
        return;
    }
    let headroom = &overview.forecasts.headroom;
    for candidate in candidates.iter_mut() {
        candidate.heat = headroom.heat_with(segment, Part::Writes, candidate.server);
        candidate.primary_heat = headroom.heat_with(segment, Part::Both, candidate.server);
    }
    // A server that has reached its percentage ranks with the hottest usable servers, but never with the overloaded servers.
    let hottest = |heat: fn(&Candidate) -> Heat| {
        candidates
            .iter()
            .map(heat)
            .filter(|&heat| heat < Heat::Overloaded)
            .max()
            .unwrap_or_default()
    };
    let ceilings = [hottest(|c| c.heat), hottest(|c| c.primary_heat)];
    if ceilings == [Heat::Cool; 2] {
        return;
    }
    let mut neighbours = 0;
    let mut held = BTreeMap::<ServerId, [u32; 2]>::new();
    let first = segment.index.saturating_sub(NEIGHBOURS / 2);
    for record in state.segments_of(segment.volume, first).take(NEIGHBOURS as usize) {
        neighbours += 1;
        for member in &record.members {
            let [sets, primaries] = held.entry(member.server).or_default();
            *sets += 1;
            *primaries += u32::from(member.replica == record.primary);
        }
    }
    for (_, servers) in placing(state, overview).filter(|(other, _)| other.volume == segment.volume)
    {
        neighbours += 1;
        for (position, &server) in servers.iter().enumerate() {
            let [sets, primaries] = held.entry(server).or_default();
            *sets += 1;
            *primaries += u32::from(position == 0);
        }
    }
    for candidate in candidates {
        let [sets, primaries] = held.get(&candidate.server).copied().unwrap_or_default();
        let presumed = headroom.presumed_heat(candidate.server);
        let least = |count: u32, percent: u32, ceiling: Heat| {
            let is_crowded = count > 1 && 100 * count > percent * neighbours;
            if is_crowded { ceiling } else { presumed.min(ceiling) }
        };
        candidate.heat = candidate.heat.max(least(sets, SETS_PERCENT_MAX, ceilings[0]));
        candidate.primary_heat =
            candidate.primary_heat.max(least(primaries, PRIMARIES_PERCENT_MAX, ceilings[1]));
    }
}
