//! The leader's side of erasure coding: the primaries' usage reports, health warnings and thaws ahead of a peak.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use tidewater_proto::{erasure::Usage, ids::SegmentId};

use crate::{
    consensus::{Consensus, group::Group},
    diagnosis::{Finding, Warnings, checks},
    predictor::Predictor,
    reports::Fleet,
    schedule::{
        erasure::{forecast, placement::Pool},
        roster,
    },
    state::{apply::batch, command::Proposal},
    sync::lock,
    telemetry::Telemetry,
};

const TICK: Duration = Duration::from_secs(1);
/// Ticks between two passes over all usage reports and policies.
const REVIEW_EVERY: u64 = 5;

/// The latest report of each coded segment's primary. It is not replicated, because primaries repeat it.
/// Lock this after the state, if both are needed.
pub(crate) type Usages = Mutex<BTreeMap<SegmentId, Usage>>;

/// Runs on every meta node until it stops.
pub(crate) async fn run(
    consensus: &Consensus,
    fleet: &Fleet,
    telemetry: &Telemetry,
    predictor: &Predictor,
    warnings: &Warnings,
    coding: &Usages,
) {
    for tick in 0_u64.. {
        tokio::time::sleep(TICK).await;
        if consensus.led_term().is_none() {
            lock(coding).clear();
            continue;
        }
        let reviews = tick.is_multiple_of(REVIEW_EVERY);
        let proposals = plan(consensus, fleet, telemetry, predictor, warnings, coding, reviews);
        if !proposals.is_empty() {
            consensus.raft.propose_all(proposals).await;
        }
    }
}

fn plan(
    consensus: &Consensus,
    fleet: &Fleet,
    telemetry: &Telemetry,
    predictor: &Predictor,
    warnings: &Warnings,
    coding: &Usages,
    reviews: bool,
) -> Vec<Proposal> {
    let view = consensus.view();
    let now = consensus.now();
    let now_ms = consensus.wall_ms();
    let state = &view.state;
    if state.restoring().is_some() {
        return Vec::new();
    }
    let mut candidates = roster::candidates(state, &fleet.overview(), now);
    for candidate in &mut candidates {
        let reserved = fleet.overview().reservations.of_jobs(candidate.server);
        candidate.free_bytes = candidate.free_bytes.saturating_sub(reserved);
    }
    if reviews {
        let is_coded = |segment| state.segment(segment).is_some_and(|r| !r.coding.is_empty());
        lock(coding).retain(|&segment, _| is_coded(segment));
        // Treat all servers as up, because a server that is down is already reported by another finding.
        let pool = Pool::idle(state, &roster::if_all_were_up(state, &fleet.overview()));
        let blocked = checks::erasure::policy_unmet(state, &pool, &|id| telemetry.stored_bytes(id));
        warnings.set(Finding::ErasurePolicyUnmet, blocked);
        warnings.set(Finding::ErasureUnderprotected, checks::erasure::underprotected(state));
    }
    let commands = forecast::plan(state, &candidates, &predictor.coming_peaks(), now_ms);
    batch::pack(&commands).into_iter().map(|command| Proposal { now_ms, command }).collect()
}
