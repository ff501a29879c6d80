//! What a meta node knows about the cluster apart from the replicated state. One lock covers it all, so that a placement
//! and its reservation are atomic.

use std::{collections::BTreeMap, sync::Arc};

use tidewater_proto::ids::{SegmentId, ServerId};

use crate::{
    fleet::{Detector, Millis},
    health::{headroom::Headroom, readers::Readers, space::SpaceMap},
};

#[derive(Clone, Debug, Default)]
pub(crate) struct Overview {
    pub(crate) detector: Detector,
    pub(crate) forecasts: Forecasts,
    pub(crate) reservations: Reservations,
    /// The Unix times at which operators chose primaries, within the planner's cooldown.
    pub(crate) moved_by_operator: BTreeMap<SegmentId, u64>,
}

impl Overview {
    /// A server is declared dead after `dead_after` without a heartbeat.
    pub(crate) fn new(dead_after: Millis, now: Millis) -> Self {
        Self { detector: Detector::new(dead_after, now), ..Self::default() }
    }
}

/// Every meta node computes these, so they are already valid when a node becomes the leader.
#[derive(Clone, Debug, Default)]
pub(crate) struct Forecasts {
    pub(crate) headroom: Headroom,
    pub(crate) space: Arc<SpaceMap>,
    pub(crate) readers: Arc<Readers>,
}

/// The space that has been promised or requested, but that the state does not show.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reservations {
    /// The bytes that jobs other than migrations have yet to fill.
    pub(crate) by_jobs: BTreeMap<ServerId, u64>,
    /// The servers chosen for segments whose placement is being committed, the primary first.
    pub(crate) placing: BTreeMap<SegmentId, Vec<ServerId>>,
    /// The full server for which a write to each segment waits, until the planner has taken the request.
    pub(crate) awaited_space: BTreeMap<SegmentId, ServerId>,
}

impl Reservations {
    pub(crate) fn of_jobs(&self, server: ServerId) -> u64 {
        self.by_jobs.get(&server).copied().unwrap_or_default()
    }
}
