#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The space of new replicas that their servers' heartbeats may not include yet.

use std::collections::BTreeMap;

use tidewater_proto::ids::{SegmentId, ServerId};

use crate::{fleet::Millis, schedule::World, state::size};

/// New replicas, each with the time of the first plan that found it promoted.
///
/// A promotion can reach the leader before the heartbeat that reports the replica's space. The replica therefore counts
/// for one more failure timeout, within which a live server sends a heartbeat. Space that is already reported counts
/// twice, which can only delay a repair.
#[derive(Clone, Debug, Default)]
pub(super) struct Incoming(BTreeMap<(SegmentId, ServerId), Option<Millis>>);

impl Incoming {
    /// Records a learner. One that a plan adds may be promoted before the next plan.
    pub(super) fn add(&mut self, segment: SegmentId, server: ServerId) {
        self.0.insert((segment, server), None);
    }

    /// Updates the replicas from the state, and returns their total size on each server.
    pub(super) fn review(&mut self, world: &World<'_>) -> BTreeMap<ServerId, u64> {
        let state = world.state;
        self.0.retain(|&(segment, server), promoted| {
            let mut members = state.segment(segment).into_iter().flat_map(|record| &record.members);
            members.any(|member| member.server == server)
                && world.now < *promoted.get_or_insert(world.now) + world.timeouts.dead_after
        });
        if world.spares.iter().any(|spare| spare.copies.learners > 0) {
            for record in state.index.unsettled.iter().filter_map(|&id| state.segment(id)) {
                for learner in record.learners.iter().filter(|learner| learner.fresh) {
                    // Migrations reserve the space of their own learners.
                    let intent = state.migrations.intent(record.segment);
                    if !intent.is_some_and(|intent| intent.is_incoming(learner.server)) {
                        self.add(record.segment, learner.server);
                    }
                }
            }
        }
        let mut bytes = BTreeMap::new();
        for &(segment, server) in self.0.keys() {
            let size = state.segment(segment).map(|record| size::at_least(world.sizes, record));
            *bytes.entry(server).or_default() += size.unwrap_or_default();
        }
        bytes
    }
}
