#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! How long replicas have been paused and servers slow. Both usually pass, so repair waits before it copies data.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::ids::{ReplicaId, ServerId};

use crate::health::detector::Millis;

/// How long a set that cannot do without a paused or slow member waits before it fills another replica. A hard disk may
/// retry one sector for 7 s.
pub(super) const BLOCKING_PAUSE_MAX: Millis = 7_000;

/// The leader's timers. A new leader starts them again.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pauses {
    /// Since when each replica has been waiting for its device.
    pub(super) replicas: BTreeMap<ReplicaId, Millis>,
    /// The servers of those replicas.
    pub(super) servers: BTreeSet<ServerId>,
    /// For each server that is marked as slow, the part of that time in which it has not been fast.
    pub(super) slow_for: BTreeMap<ServerId, Millis>,
}

impl Pauses {
    #[cfg(test)]
    pub(crate) const NONE: &Self =
        &Self { replicas: BTreeMap::new(), servers: BTreeSet::new(), slow_for: BTreeMap::new() };

    /// Takes the paused replicas in the latest heartbeats of all live servers.
    pub(super) fn update(
        &mut self,
        paused: impl Iterator<Item = (ServerId, ReplicaId)>,
        now: Millis,
    ) {
        let before = std::mem::take(&mut self.replicas);
        self.servers.clear();
        for (server, replica) in paused {
            self.servers.insert(server);
            self.replicas.insert(replica, before.get(&replica).copied().unwrap_or(now));
        }
    }
}
