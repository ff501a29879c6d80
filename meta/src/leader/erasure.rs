//! The leader's side of erasure coding: the primaries' usage reports, health warnings and thaws ahead of a peak.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tidewater_proto::{erasure::Usage, ids::SegmentId};

use crate::{
    consensus::group::Group,
    node::Node,
    schedule::{
        erasure::{forecast, placement::Pool, status},
        fleet,
    },
    state::{apply::batch, command::Proposal},
};

const TICK: Duration = Duration::from_secs(1);
/// Ticks between two passes over all usage reports and policies.
const REVIEW_EVERY: u64 = 5;

/// The latest report of each coded segment's primary. It is not replicated, because primaries repeat it.
#[derive(Default)]
pub(crate) struct Usages(Mutex<BTreeMap<SegmentId, Usage>>);

impl Usages {
    /// Lock this after the state, if both are needed.
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<SegmentId, Usage>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs on every meta node until it stops.
pub(super) async fn run(node: Arc<Node>) {
    for tick in 0_u64.. {
        let round = async {
            tokio::time::sleep(TICK).await;
            if node.raft.led_term().is_none() {
                node.coding.lock().clear();
                return;
            }
            let proposals = plan(&node, tick.is_multiple_of(REVIEW_EVERY));
            if !proposals.is_empty() {
                node.raft.propose_all(proposals).await;
            }
        };
        if node.closing.run_until_cancelled(round).await.is_none() {
            return;
        }
    }
}

fn plan(node: &Node, reviews: bool) -> Vec<Proposal> {
    let (view, now, now_ms) = (node.live.read(), node.now(), node.wall_ms());
    let state = &view.state;
    if state.restoring().is_some() {
        return Vec::new();
    }
    let mut candidates = fleet::candidates(state, &node.detector(), now);
    for candidate in &mut candidates {
        let reserved = node.detector().reserved(candidate.server);
        candidate.free_bytes = candidate.free_bytes.saturating_sub(reserved);
    }
    if reviews {
        let is_coded = |segment| state.segment(segment).is_some_and(|r| !r.coding.is_empty());
        node.coding.lock().retain(|&segment, _| is_coded(segment));
        // A server that is down has its own finding, so only lasting causes are reported.
        let pool = Pool::idle(state, &fleet::if_all_were_up(state, &node.detector()));
        let volumes = state.erasure.policies.iter().filter_map(|(id, _)| state.volumes.get(id));
        let blocked = volumes.filter(|volume| volume.trashed.is_none()).filter_map(|volume| {
            let why = status::blocked(state, &|id| node.telemetry.stored_bytes(id), &pool, volume)?;
            Some((volume.name.clone(), format!("no more data can be coded: {why}")))
        });
        node.warnings.set("ERASURE_POLICY_UNMET", blocked);
        node.warnings.set("ERASURE_UNDERPROTECTED", status::underprotected(state));
    }
    let commands = forecast::plan(state, &candidates, &node.predictor.coming_peaks(), now_ms);
    batch::pack(state, commands).into_iter().map(|command| Proposal { now_ms, command }).collect()
}
