#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Finds the inputs of a decision that were neither measured nor configured.

use serde::{Deserialize, Serialize};
use tidewater_predict::planner::Explanation;
use tidewater_proto::ids::{SegmentId, ServerId};

use super::{
    capacity::Basis,
    decide::{Occasion, finished_copies},
};
use crate::state::predict::{Recommendation, SegmentMove};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Assumed {
    /// The servers with an assumed capacity, among those that the decision names.
    pub(crate) capacities: Vec<ServerId>,
    /// The round trips before and after a move for proximity.
    pub(crate) round_trips: [bool; 2],
    pub(crate) copy_rate: bool,
    pub(crate) size: bool,
}

impl Assumed {
    pub(super) fn of(
        occasion: &Occasion<'_>,
        decision: &Recommendation,
        explanation: &Explanation,
    ) -> Self {
        let Occasion { sources, gauges, .. } = occasion;
        let is_named = |id: &ServerId| {
            let name = id.to_string();
            decision.sources.contains(id)
                || decision.targets.contains(id)
                || explanation.destinations.iter().any(|destination| destination.server == name)
        };
        let servers = gauges.servers.iter();
        let unmeasured = servers.filter(|(_, gauge)| gauge.estimate.basis == Basis::Assumed);

        let is_copy = !decision.is_handover();
        let reader = sources.overview.forecasts.readers.get(decision.volume);
        let host = reader.and_then(|reader| reader.locations().find(|at| at.host == decision.host));
        // As in the decision's distances, a copy counts the nearest member, and a handover the primary.
        let is_implied = |members: &[ServerId]| {
            let Some(host) = host else { return false };
            let serving = members.iter().copied().take(if is_copy { members.len() } else { 1 });
            serving.min_by_key(|&id| host.distance(id)).is_some_and(|id| !host.is_measured(id))
        };
        let lacks_size = |planned: &SegmentMove| {
            let segment = SegmentId { volume: decision.volume, index: planned.index };
            (sources.stored_bytes)(segment).is_none()
        };
        let has_copied = finished_copies(&sources.live.read().state).next().is_some();
        Self {
            capacities: unmeasured.map(|(&id, _)| id).filter(is_named).collect(),
            round_trips: [
                decision.moves.iter().any(|planned| is_implied(&planned.source)),
                decision.moves.iter().any(|planned| is_implied(&planned.target)),
            ],
            copy_rate: is_copy && !has_copied,
            size: is_copy && decision.moves.iter().any(lacks_size),
        }
    }
}
