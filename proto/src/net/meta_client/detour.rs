//! Detours: a client that cannot reach the leader sends its calls through a follower, until its probes reach the leader again.

use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use tokio::{task::AbortHandle, time::sleep};
use tonic::metadata::MetadataMap;

use super::{
    forwarding::{self, FORWARDED_TO},
    lock,
    nodes::{Nodes, Route},
};

const PROBE_PAUSE: Duration = Duration::from_millis(500);
/// The number of successful probes that end a detour if no probe has failed. In that case, the leader had only stalled.
const PASSES_AFTER_STALL: u32 = 2;
/// The number of consecutive successful probes that end a detour after a probe has failed. It is higher because some
/// probes succeed even on a path that loses packets.
const PASSES_AFTER_FAULT: u32 = 10;
/// Failed probes after which the client reports the path as broken.
const FAILURES_REPORTED: u32 = 2;

/// The state of a client that asks for forwarding.
#[derive(Default)]
pub(super) struct Detour {
    /// The leader to which calls were forwarded, and the task that probes it.
    probed: Option<(String, AbortHandle)>,
    failures: u32,
}

impl Detour {
    /// The leader to which calls are being forwarded.
    pub(super) fn leader(&self) -> Option<&str> {
        self.probed.as_ref().map(|(leader, _)| leader.as_str())
    }

    /// Like [`Self::leader`], but `None` until failed probes have shown that the path to the leader is broken.
    pub(super) fn unreachable(&self) -> Option<&str> {
        self.leader().filter(|_| self.failures >= FAILURES_REPORTED)
    }

    /// Whether calls are being forwarded to `leader`, although no probe of it has failed.
    pub(super) fn is_for_stall_of(&self, leader: &str) -> bool {
        self.leader() == Some(leader) && self.failures == 0
    }
}

impl Drop for Detour {
    fn drop(&mut self) {
        if let Some((_, task)) = &self.probed {
            task.abort();
        }
    }
}

/// Updates the route after an attempt on `route` received a final answer.
pub(super) fn answered(shared: &Arc<Mutex<Nodes>>, route: &Route, reply: &MetadataMap) {
    let Some(leader) = reply.get(FORWARDED_TO).and_then(|leader| leader.to_str().ok()) else {
        return;
    };
    let mut nodes = lock(shared);
    if nodes.route() != *route || nodes.detour.as_ref().and_then(Detour::leader) == Some(leader) {
        return;
    }
    if leader.is_empty() {
        nodes.go_direct(&route.address);
    } else if nodes.is_unreached(leader) {
        let task = tokio::spawn(await_repair(Arc::downgrade(shared), leader.to_owned()));
        let probed = Some((leader.to_owned(), task.abort_handle()));
        nodes.detour = Some(Detour { probed, failures: 0 });
    } else {
        nodes.go_direct(leader);
    }
}

/// Switches to the `winner` of a hedged call, which answered before the node at `overtaken`.
pub(super) fn overtaken(
    shared: &Arc<Mutex<Nodes>>,
    overtaken: &str,
    winner: &Route,
    reply: &MetadataMap,
) {
    {
        let mut nodes = lock(shared);
        nodes.mark_unreached(overtaken);
        // A reply that was not forwarded comes from the leader itself.
        if !reply.contains_key(FORWARDED_TO) {
            return nodes.go_direct(&winner.address);
        }
        nodes.select(&winner.address);
        nodes.detour.get_or_insert_default();
    }
    answered(shared, winner, reply);
}

async fn await_repair(shared: Weak<Mutex<Nodes>>, leader: String) {
    let Some(credentials) = shared.upgrade().map(|nodes| lock(&nodes).credentials.clone()) else {
        return;
    };
    let mut passes_needed = PASSES_AFTER_STALL;
    loop {
        let has_passed = forwarding::probe(&leader, credentials.as_ref(), None).await.is_ok();
        passes_needed = if has_passed { passes_needed - 1 } else { PASSES_AFTER_FAULT };
        {
            let Some(shared) = shared.upgrade() else { return };
            let mut nodes = lock(&shared);
            let Some(detour) = nodes.detour.as_mut().filter(|d| d.leader() == Some(&leader)) else {
                return;
            };
            if passes_needed == 0 {
                if detour.unreachable().is_some() {
                    tracing::info!(%leader, "the meta leader is reachable again");
                }
                return nodes.go_direct(&leader);
            }
            if !has_passed {
                detour.failures = detour.failures.saturating_add(1);
                if detour.failures == FAILURES_REPORTED {
                    tracing::warn!(%leader, "cannot reach the meta leader; calling through a follower");
                }
                nodes.mark_unreached(&leader);
            }
        }
        sleep(PROBE_PAUSE).await;
    }
}
