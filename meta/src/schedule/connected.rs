#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Places a new segment on servers that can work together, with a primary that the volume's clients can reach.

use tidewater_proto::ids::{ServerId, VolumeId};

use super::placement::{self, Candidate, Needs, NoPlacement};
use crate::{
    fleet::{Detector, Liveness, Millis, assess, paths::sides::Reach},
    state::ClusterState,
};

/// The most servers whose reachability one placement asks a volume's clients to check.
const QUESTIONS_MAX: usize = 16;

/// Asks the volume's clients which servers they reach, for a placement. Returns false while probes or answers are outstanding.
pub(crate) fn prepare(
    state: &ClusterState,
    detector: &mut Detector,
    volume: VolumeId,
    now: Millis,
) -> bool {
    let mut statuses = state.servers.values().map(|row| assess(row, detector, now));
    let mut is_ready =
        !statuses.any(|status| status.reach.is_unprobed && status.liveness == Liveness::Alive);
    for server in detector.paths.picture().divided().into_iter().take(QUESTIONS_MAX) {
        if detector.sides.reach(state, (volume, server)).is_none() {
            detector.sides.ask((volume, server), now);
            is_ready = false;
        }
    }
    is_ready
}

/// The network paths between servers, and from one volume's clients to the servers.
pub(super) struct Connected<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) detector: &'a Detector,
    pub(super) volume: VolumeId,
}

impl Connected<'_> {
    fn reach(&self, server: ServerId) -> Reach {
        let link = (self.volume, server);
        if self.detector.clients.links().broken.contains(&link) {
            return Reach::Unreached;
        }
        self.detector.sides.reach(self.state, link).unwrap_or(Reach::Unknown)
    }

    /// Whether the first of `servers` can be the primary of the others.
    pub(super) fn accepts(&self, servers: &[ServerId]) -> bool {
        let picture = self.detector.paths.picture();
        servers.first().is_some_and(|&primary| {
            self.reach(primary) != Reach::Unreached
                && servers.iter().all(|&server| picture.works(primary, server))
        })
    }

    /// Like [`placement::pick_enough`]. If faults rule out its choice, tries each server as the primary.
    pub(super) fn pick(
        &self,
        candidates: &[Candidate],
        (least, wanted): (usize, usize),
        needs: Needs,
    ) -> Result<Vec<ServerId>, NoPlacement> {
        let unconstrained = placement::pick_enough(candidates, (least, wanted), needs)?;
        if self.accepts(&unconstrained) {
            return Ok(unconstrained);
        }
        let mut primaries: Vec<_> = candidates.iter().collect();
        // Skip primaries that the clients cannot reach, even if those would allow a larger replica set.
        if primaries.iter().any(|primary| self.reach(primary.server) != Reach::Unreached) {
            primaries.retain(|primary| self.reach(primary.server) != Reach::Unreached);
        }
        // With clients on both sides of a partition, some client misses every server. Prefer the writers' side, as the
        // volume's other segments do.
        primaries.sort_by_key(|primary| {
            let misses = self.detector.sides.misses((self.volume, primary.server));
            (misses, primary.low, primary.primary_rank())
        });
        let picture = self.detector.paths.picture();
        let mut largest = Vec::new();
        for primary in primaries {
            let works = |other: &Candidate| picture.works(primary.server, other.server);
            let servers = placement::pick_around(primary, candidates, wanted, needs, &works);
            if servers.len() == unconstrained.len() {
                return Ok(servers);
            }
            if servers.len() > largest.len() {
                largest = servers;
            }
        }
        if largest.len() < least {
            return Err(NoPlacement { wanted, found: largest.len(), need_bytes: needs.bytes });
        }
        Ok(largest)
    }
}
