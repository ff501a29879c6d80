#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Names the servers that send heartbeats but keep dropping out of their replica sets.

use std::collections::BTreeMap;

use tidewater_proto::ids::{SegmentId, ServerId};

use super::rejoin_backoff::STAYED_AFTER;
use crate::{health::detector::Millis, schedule::World, state::ClusterState};

/// For each such server, the last segment that it failed to rejoin, and when.
#[derive(Clone, Debug, Default)]
pub(crate) struct FailedRejoins(BTreeMap<ServerId, (SegmentId, Millis)>);

impl FailedRejoins {
    pub(super) fn note(&mut self, server: ServerId, segment: SegmentId, now: Millis) {
        self.0.insert(server, (segment, now));
    }

    /// Forgets the servers that have stopped dropping out, or that another finding explains.
    pub(super) fn prune(&mut self, world: &World<'_>) {
        self.0.retain(|server, (_, at)| {
            world.now < *at + STAYED_AFTER && !world.is_dead(*server) && !world.low.contains(server)
        });
    }

    pub(crate) fn findings(&self, state: &ClusterState) -> Vec<(String, String)> {
        let found = self.0.iter().filter_map(|(&server, &(segment, _))| {
            let record = state.segment(segment)?;
            record.former.iter().chain(&record.learners).find(|replica| replica.server == server)?;
            let name = &state.volumes.get(&segment.volume)?.name;
let primary = record.primary_member().server;
            let message = format!(
                "the server is up but keeps failing to rejoin {name}#{}, led by {primary}; check the link between \
                 them, its MTU, and the server's log",
                segment.index
            );
            Some((server.to_string(), message))
        });
        found.collect()
    }
}
