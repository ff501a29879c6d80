#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Follows each decision through the time for which it promised a gain, and then settles it.
//!
//! Every meta node keeps these measurements, so a new leader can settle the decisions of its predecessor.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tidewater_predict::balancer::{HORIZON, overload_cost};
use tidewater_proto::ids::{SegmentId, ServerId};

use super::{decide::Evidence, gauges::Gauges, usage::requests_at};
use crate::{
    health::readers::{Reader, Readers},
    state::{
        ClusterState,
        migration::{Phase, Reason, is_kept, member_on, placement_of},
        predict::{DecisionRow, Op, Recommendation, SegmentMove, Status},
        rows::ServerRow,
    },
    telemetry::Frame,
};

/// A move succeeds if it prevents this fraction of the overload or the waiting that it was expected to prevent.
const PAID_SHARE: f64 = 0.2;

/// The worst load of a volume and of a decision's servers during some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Measured {
    pub(crate) p99_seconds: Option<f32>,
    pub(crate) utilisation: Option<f32>,
}

impl Measured {
    fn or_worse(self, other: Self) -> Self {
        let higher = |a: Option<f32>, b| a.into_iter().chain(b).reduce(f32::max);
        Self {
            p99_seconds: higher(self.p99_seconds, other.p99_seconds),
            utilisation: higher(self.utilisation, other.utilisation),
        }
    }
}

/// The measurements over the steps for which a decision promised a gain, stored with it as JSON.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Outcome {
    /// The volume's measured load at each step of the promise, where observed.
    pub(crate) actual: Vec<Option<f32>>,
    /// The overload, or the waiting for round trips, that the old placement would have added under the measured load.
    pub(crate) realised_gain_seconds: f64,
    pub(crate) after: Option<Measured>,
}

struct Entry {
    evidence: Evidence,
    /// The sum of the volume's request rates and the number of frames, by step of the promise.
    sums: Vec<(f32, f32)>,
    realised_gain_seconds: f64,
    after: Option<Measured>,
}

/// The decisions that are not yet settled, by id.
#[derive(Default)]
pub(super) struct Ledger(BTreeMap<u64, Entry>);

/// The change in each server's utilisation if these segments were back on their former servers.
pub(super) fn load_if_undone<'a>(
    state: &ClusterState,
    frame: &Frame,
    gauges: &Gauges,
    origins: impl Iterator<Item = (SegmentId, &'a [ServerId])>,
) -> BTreeMap<ServerId, f32> {
    let mut added = BTreeMap::new();
    for (segment, origin) in origins {
        let Some((&rates, record)) = frame.segments.get(&segment).zip(state.segment(segment))
        else {
            continue;
        };
        // A migration's sources stay members, and take writes, until it ends.
        for (servers, sign) in [(origin, 1.0), (&placement_of(record)[..], -1.0)] {
            for (rank, server) in servers.iter().enumerate() {
                let Some(gauge) = gauges.servers.get(server) else { continue };
                let load = requests_at(rank, rates).utilisation(gauge.estimate.cost);
                *added.entry(*server).or_default() += sign * load;
            }
        }
    }
    added
}

/// The time per second that the volume's present reader would spend on longer round trips without the decision.
fn waiting_if_undone(
    state: &ClusterState,
    frame: &Frame,
    readers: &Readers,
    decision: &Recommendation,
) -> f64 {
    let Some(Reader { location, .. }) = readers.get(decision.volume) else { return 0.0 };
    // Without a copy, a handover would still have reached the nearest of the former members.
    let serving = if decision.is_handover() { 1 } else { usize::MAX };
    let waiting = |done: &SegmentMove| {
        let segment = SegmentId { volume: decision.volume, index: done.index };
        let before =
            done.source.iter().take(serving).map(|&server| location.distance(server)).min()?;
        let after = location.distance(state.segment(segment)?.primary_member().server);
        Some(frame.segments.get(&segment)?.reads * (f64::from(before) - f64::from(after)) / 1e6)
    };
    decision.moves.iter().filter_map(waiting).sum()
}

/// Whether the decision moves data towards a host that neither reads the volume nor is expected to.
fn is_outdated(decision: &Recommendation, readers: &Readers) -> bool {
    let is_there = |reader: &Reader| reader.locations().any(|at| at.host == decision.host);
    decision.reason == Reason::Proximity && !readers.get(decision.volume).is_some_and(is_there)
}

/// Whether a replica that the decision leaves in place has failed or must leave its server. The resulting rollback is
/// no evidence against the decision.
fn has_lost_kept_replica(state: &ClusterState, decision: &Recommendation) -> bool {
    decision.moves.iter().any(|done| {
        let record = state.segment(SegmentId { volume: decision.volume, index: done.index });
        let is_lost = |&server: &ServerId| {
            state.servers.get(&server).is_none_or(ServerRow::gives_away)
                || record.is_some_and(|record| member_on(record, server).is_none())
        };
        done.target.iter().filter(|&&s| is_kept(&done.source, &done.target, s)).any(is_lost)
    })
}

impl Entry {
    fn record(
        &mut self,
        row: &DecisionRow,
        state: &ClusterState,
        frame: &Frame,
        gauges: &Gauges,
        readers: &Readers,
    ) {
        let decision = &row.recommendation;
        let evidence = &self.evidence;
        let start_ms = evidence.end_of(evidence.explanation.first_step.saturating_sub(1));
        let Some(elapsed_ms) = frame.time_ms.checked_sub(start_ms + 1) else { return };
        let step = (elapsed_ms / evidence.step_ms()) as usize;
        let steps = self.sums.len();
        let Some((sum, frames)) = self.sums.get_mut(step) else { return };
        let volume = frame.volumes.get(&decision.volume);
        *sum += volume.map_or(0.0, |volume| volume.load.rates.iops() as f32);
        *frames += 1.0;

        let segment = |index| SegmentId { volume: decision.volume, index };
        let origins = decision.moves.iter().map(|done| (segment(done.index), &done.source[..]));
        let gain = if decision.reason == Reason::Proximity {
            waiting_if_undone(state, frame, readers, decision)
        } else {
            let gains =
                load_if_undone(state, frame, gauges, origins).into_iter().map(|(server, added)| {
                    let gauge = &gauges.servers[&server];
                    let [undone, actual] =
                        [added, 0.0].map(|added| (gauge.explained() + added) / gauge.limit);
                    f64::from(overload_cost(undone) - overload_cost(actual))
                });
            gains.sum()
        };
        self.realised_gain_seconds += gain * frame.interval_ms as f64 / 1e3;
        // The queue that an overload has built needs time to drain.
        if decision.reason != Reason::Reactive || 2 * step >= steps {
            self.after = Some(self.after.unwrap_or_default().or_worse(gauges.lately(decision, 1)));
        }
    }

    fn outcome(&self) -> Outcome {
        let means = self.sums.iter().map(|&(sum, frames)| (frames > 0.0).then(|| sum / frames));
        let mut actual: Vec<_> = means.collect();
        while actual.pop_if(|mean| mean.is_none()).is_some() {}
        Outcome { actual, realised_gain_seconds: self.realised_gain_seconds, after: self.after }
    }

    /// Whether the move achieved enough of its expected gain. `None` if no gain was expected, or under half of the
    /// steps were observed.
    fn paid(&self) -> Option<bool> {
        let observed = self.sums.iter().filter(|(_, frames)| *frames > 0.0).count() as f64;
        let observed = observed / self.sums.len() as f64;
        let due = PAID_SHARE * observed * self.evidence.explanation.promised_gain_seconds;
        (observed >= 0.5 && due > 0.0).then_some(self.realised_gain_seconds >= due)
    }
}

impl Ledger {
    /// Starts following new decisions, drops settled ones, and records the frame for the rest.
    pub(super) fn record(
        &mut self,
        state: &ClusterState,
        frame: &Frame,
        gauges: &Gauges,
        readers: &Readers,
    ) {
        let decisions = &state.predict.decisions;
        self.0.retain(|id, _| decisions.get(id).is_some_and(|row| row.outcome.is_none()));
        for (&id, row) in decisions.iter().filter(|(_, row)| row.outcome.is_none()) {
            let entry = self.0.entry(id).or_insert_with(|| {
                let evidence = Evidence::of(row);
                let sums = vec![(0.0, 0.0); evidence.explanation.forecast.len()];
                Entry { evidence, sums, realised_gain_seconds: 0.0, after: None }
            });
            if !frame.servers.is_empty() && !row.recommendation.moves.is_empty() {
                entry.record(row, state, frame, gauges, readers);
            }
        }
    }

    /// The commands that settle the decisions whose promised steps and migration are over.
    pub(super) fn settlements(
        &self,
        state: &ClusterState,
        time_ms: u64,
        readers: &Readers,
    ) -> Vec<Op> {
        let settle = |(&id, entry): (&u64, &Entry)| {
            let row = state.predict.decisions.get(&id)?;
            let promise = &entry.evidence.explanation;
            let migration = row.migration.and_then(|id| state.migrations.get(id));
            let steps = (promise.first_step + promise.forecast.len()).saturating_sub(1);
            let wait_ms = match row.status {
                Status::Pending if is_outdated(&row.recommendation, readers) => 0,
                Status::Pending => HORIZON as u64 * state.predict_settings().interval_ms,
                _ => steps as u64 * entry.evidence.step_ms(),
            };
            let is_rolled_back = migration.is_some_and(|m| m.phase == Phase::RolledBack);
            if time_ms.abs_diff(entry.evidence.time_ms) < wait_ms && !is_rolled_back
                || migration.is_some_and(|migration| migration.ended_ms().is_none())
            {
                return None;
            }
            let paid = if is_rolled_back {
                (!has_lost_kept_replica(state, &row.recommendation)).then_some(false)
            } else {
                entry.paid()
            };
            Some(Op::Settle { id, outcome: serde_json::to_string(&entry.outcome()).ok()?, paid })
        };
        self.0.iter().filter_map(settle).collect()
    }
}
