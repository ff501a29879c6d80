//! What a shard observes about its peers. Heartbeats carry it, so that meta knows which paths to probe, and which failed
//! probes say nothing about the network.

use std::{
    collections::BTreeSet,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tidewater_proto::{ids::ServerId, rpc};

use crate::{replica::Time, shard::Shard};

/// A shard publishes every 200 ms. An older observation shows that its event loop has stalled.
const STALLED_AFTER: Duration = Duration::from_millis(500);
/// Awake replicas examined per observation (INV-BOUND). A sample suffices, because a silent peer affects all its replicas.
const EXAMINED_MAX: usize = 4_096;

#[derive(Debug)]
struct Observation {
    at: Time,
    silent: BTreeSet<ServerId>,
    is_saturated: bool,
    is_damaged: bool,
}

/// The latest observation, shared with the control loop.
#[derive(Debug, Default)]
pub(crate) struct Reachability(Mutex<Option<Observation>>);

impl Reachability {
    pub(crate) fn add_to(&self, report: &mut rpc::PathReport, now: Time) {
        let latest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(latest) = &*latest else { return };
        if now.since(latest.at) >= STALLED_AFTER {
            report.stalled = true;
            return;
        }
        report.silent.extend(latest.silent.iter().map(|server| server.0));
        report.saturated |= latest.is_saturated;
        report.damaged |= latest.is_damaged;
    }
}

impl Shard {
    pub(in crate::shard) fn publish_reachability(&self) {
        let now = self.local.now();
        // The sender of a corrupt frame must send it again, which counts as a wait for that server.
        let mut silent: BTreeSet<_> = self.peers.damaged(now).collect();
        let is_damaged = !silent.is_empty();
        for id in self.replicas.activity.awake().take(EXAMINED_MAX) {
            let Some(replica) = self.replicas.get(id) else { continue };
            for late in replica.late_members(now) {
                let member = self.replicas.record_of(id).and_then(|record| record.member(late));
                silent.extend(member.map(|member| member.server));
            }
        }
        let is_saturated = self.peers.is_saturated(&self.local);
        let shared = &self.local.counters.reachability.0;
        *shared.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(Observation { at: now, silent, is_saturated, is_damaged });
    }

    /// Returns this shard's observations of its peers, without results of probes. The simulator puts them in its
    /// heartbeats.
    pub fn path_report(&self) -> rpc::PathReport {
        let mut report = rpc::PathReport::default();
        self.local.counters.reachability.add_to(&mut report, self.local.now());
        report
    }
}
