#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Measures each move from the moment at which it takes effect until the first intervals of its peak have passed, and then settles it.
//!
//! Every meta node keeps these measurements, so a new leader can settle the decisions of its predecessor.

use std::collections::BTreeMap;

use tidewater_predict::balancer::{HORIZON, overload_cost};
use tidewater_proto::ids::{SegmentId, ServerId};

use super::{
    decide::Evidence,
    gauges::Gauges,
    outcome::{Effect, Outcome},
    undone::{load_if_undone, origins, waiting_if_undone},
};
use crate::{
    health::readers::{Reader, Readers},
    state::{
        ClusterState,
        decision::Expiry,
        migration::{Phase, Reason, is_kept, member_on},
        predict::{DecisionRow, Op, Recommendation, Status},
        rows::ServerRow,
    },
    telemetry::Frame,
};

/// A move succeeds if it prevents this fraction of the overload or the waiting that it was expected to prevent.
const PAID_SHARE: f64 = 0.2;
/// Requests that were queued before a move are answered for this long after it, and are not measured.
const DRAIN_MS: u64 = 2_000;

struct Entry {
    evidence: Evidence,
    outcome: Outcome,
    /// The sum of the volume's request rates and the number of frames, by step of the promise.
    sums: Vec<(f32, f32)>,
    /// The seconds of overload that the move has prevented. Negative if the move has added overload.
    relief_seconds: f64,
    /// Whether one of the decision's servers was overloaded after the move.
    saw_overload: bool,
}

/// The decisions that are not yet settled, by id.
#[derive(Default)]
pub(super) struct Ledger(BTreeMap<u64, Entry>);

/// When the decision's move took effect, if the state records it.
pub(super) fn effective_ms(
    state: &ClusterState,
    row: &DecisionRow,
    evidence: &Evidence,
) -> Option<u64> {
    let Some(id) = row.migration else { return row.course.started.as_ref().map(|act| act.at_ms) };
    let phase = if evidence.relieves_writes { Phase::Retiring } else { Phase::Probation };
    state.migrations.get(id)?.entered_ms(phase)
}

/// Whether the decision's migration is being rolled back, or has ended without success.
pub(super) fn is_abandoned(state: &ClusterState, row: &DecisionRow) -> bool {
    let migration = row.migration.and_then(|id| state.migrations.get(id));
    migration.is_some_and(|migration| migration.phase > Phase::Done)
}

/// Whether the decision moves data towards a host that neither reads the volume nor is expected to.
fn has_reader_left(decision: &Recommendation, readers: &Readers) -> bool {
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
    fn new(row: &DecisionRow) -> Self {
        let evidence = Evidence::of(row);
        let sums = vec![(0.0, 0.0); evidence.explanation.forecast.len()];
        Self {
            evidence,
            outcome: Outcome::default(),
            sums,
            relief_seconds: 0.0,
            saw_overload: false,
        }
    }

    /// The start of the steps for which the decision promised a gain.
    fn start_ms(&self) -> u64 {
        let steps = self.evidence.explanation.first_step.saturating_sub(1);
        self.evidence.end_of(steps) + self.outcome.delay_ms
    }

    fn end_ms(&self) -> u64 {
        self.start_ms() + self.sums.len() as u64 * self.evidence.step_ms()
    }

    /// Notes when the move took effect, and postpones the promised steps if they began earlier.
    fn take_effect(&mut self, at_ms: u64) {
        let late_ms = (at_ms + DRAIN_MS).saturating_sub(self.start_ms());
        // The quiet time after a missed peak would make any move look good, so the next peak is awaited.
        let has_missed_peak = 2 * late_ms > self.end_ms() - self.start_ms();
        let steps = self.evidence.period_steps.filter(|_| has_missed_peak).unwrap_or(1).max(1);
        self.outcome.delay_ms = late_ms.next_multiple_of(steps as u64 * self.evidence.step_ms());
        self.outcome.effective_ms = Some(at_ms);
        self.sums.fill((0.0, 0.0));
    }

    fn record(
        &mut self,
        row: &DecisionRow,
        state: &ClusterState,
        frame: &Frame,
        gauges: &Gauges,
        readers: &Readers,
    ) {
        let decision = &row.recommendation;
        let is_started = row.status == Status::Started;
        // Below feature level 6, the time of a handover is known only from the first frame that follows it.
        let seen_ms = (is_started && row.migration.is_none()).then_some(frame.time_ms);
        if self.outcome.effective_ms.is_none()
            && let Some(at_ms) = effective_ms(state, row, &self.evidence).or(seen_ms)
        {
            self.take_effect(at_ms);
        }
        if frame.servers.is_empty() || decision.moves.is_empty() {
            return;
        }
        if row.status == Status::Pending {
            self.outcome.before = Some(gauges.before(decision));
        }
        if let Some(at_ms) = self.outcome.effective_ms {
            let is_due = frame.time_ms >= at_ms + DRAIN_MS + frame.interval_ms
                && frame.time_ms <= self.end_ms();
            if !is_due || !is_started || is_abandoned(state, row) {
                return;
            }
            self.measure(decision, state, frame, gauges, readers);
        }
        let Some(elapsed_ms) = frame.time_ms.checked_sub(self.start_ms() + 1) else { return };
        let step = (elapsed_ms / self.evidence.step_ms()) as usize;
        if let Some((sum, frames)) = self.sums.get_mut(step) {
            let volume = frame.volumes.get(&decision.volume);
            *sum += volume.map_or(0.0, |volume| volume.load.rates.iops() as f32);
            *frames += 1.0;
        }
    }

    /// Adds a frame in which the move was in effect.
    fn measure(
        &mut self,
        decision: &Recommendation,
        state: &ClusterState,
        frame: &Frame,
        gauges: &Gauges,
        readers: &Readers,
    ) {
        let outcome = &mut self.outcome;
        let seconds = frame.interval_ms as f64 / 1e3;
        let added = load_if_undone(state, frame, gauges, origins(state, decision));
        let mut relief = 0.0;
        for id in decision.sources.iter().chain(&decision.targets) {
            let Some(gauge) = gauges.servers.get(id) else { continue };
            let actual = gauge.explained();
            let added = added.get(id).copied().unwrap_or(0.0);
            relief +=
                overload_cost((actual + added) / gauge.limit) - overload_cost(actual / gauge.limit);
            // This figure is shown beside the measured utilisation, so it must start from that one.
            let undone = gauge.estimate.utilisation.unwrap_or(actual) + added;
            outcome.utilisation_if_undone =
                Some(undone.max(outcome.utilisation_if_undone.unwrap_or(0.0)));
            self.saw_overload |= gauge.overloaded_ms > 0;
        }
        self.relief_seconds += f64::from(relief) * seconds;
        if decision.reason == Reason::Proximity {
            outcome.realised_gain_seconds +=
                waiting_if_undone(state, frame, readers, decision) * seconds;
        } else {
            outcome.realised_gain_seconds = self.relief_seconds;
        }
        outcome.after =
            Some(outcome.after.unwrap_or_default().or_worse(gauges.lately(decision, 1)));
        let first_ms = outcome.measured_ms.map_or(frame.time_ms - frame.interval_ms, |span| span.0);
        outcome.measured_ms = Some((first_ms, frame.time_ms));
    }

    /// Judges a move that has taken effect.
    fn effect(&self) -> Effect {
        let observed = self.sums.iter().filter(|(_, frames)| *frames > 0.0).count() as f64;
        let observed = observed / self.sums.len().max(1) as f64;
        let due = PAID_SHARE * observed * self.evidence.explanation.promised_gain_seconds;
        if self.saw_overload && self.relief_seconds < 0.0 {
            Effect::Harmed
        } else if observed < 0.5 {
            Effect::Inconclusive
        } else if due <= 0.0 {
            Effect::Harmless
        } else if self.outcome.realised_gain_seconds < due {
            Effect::FellShort
        } else if self.saw_overload {
            Effect::StillOverloaded
        } else {
            Effect::Helped
        }
    }

    /// Why a pending decision expires at `time_ms`, if it does.
    fn expiry(
        &self,
        decision: &Recommendation,
        state: &ClusterState,
        time_ms: u64,
        readers: &Readers,
    ) -> Option<Expiry> {
        let timeout_ms = HORIZON as u64 * state.predict_settings().interval_ms;
        let is_unanswered = time_ms.abs_diff(self.evidence.time_ms) >= timeout_ms;
        state
            .overtaken(decision, time_ms)
            .or_else(|| has_reader_left(decision, readers).then_some(Expiry::ReaderLeft))
            .or(is_unanswered.then_some(Expiry::Unanswered))
    }

    /// The command that settles the decision, once there is nothing more to measure.
    fn settlement(
        &self,
        row: &DecisionRow,
        state: &ClusterState,
        time_ms: u64,
        readers: &Readers,
    ) -> Option<Op> {
        let decision = &row.recommendation;
        let migration = row.migration.and_then(|id| state.migrations.get(id));
        let has_moved = self.outcome.effective_ms.is_some();
        let is_abandoned = is_abandoned(state, row);
        let mut expiry = None;
        if row.status == Status::Pending {
            expiry = Some(self.expiry(decision, state, time_ms, readers)?);
        } else {
            // An absolute difference also ends the wait after the clock has stepped back.
            let decided_ms = self.evidence.time_ms;
            let has_passed = time_ms.abs_diff(decided_ms) >= self.end_ms() - decided_ms;
            let is_undone = is_abandoned || has_moved && row.status == Status::Vetoed;
            if !(has_passed || is_undone) || migration.is_some_and(|m| m.ended_ms().is_none()) {
                return None;
            }
        }
        let effect = if is_abandoned && !(has_moved && row.status == Status::Vetoed) {
            Some(Effect::Abandoned)
        } else {
            has_moved.then(|| self.effect())
        };
        let paid = if migration.is_some_and(|migration| migration.phase == Phase::RolledBack) {
            (!has_lost_kept_replica(state, decision)).then_some(false)
        } else {
            effect.and_then(Effect::paid)
        };
        let means = self.sums.iter().map(|&(sum, frames)| (frames > 0.0).then(|| sum / frames));
        let before = self.outcome.before.filter(|_| effect.is_some());
        let outcome = Outcome { actual: means.collect(), before, effect, expiry, ..self.outcome };
        Some(Op::Settle { id: row.id, outcome: serde_json::to_string(&outcome).ok()?, paid })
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
            let entry = self.0.entry(id).or_insert_with(|| Entry::new(row));
            entry.record(row, state, frame, gauges, readers);
        }
    }

    /// The commands that settle the decisions whose measurement is over, and expire those that cannot be approved.
    pub(super) fn settlements(
        &self,
        state: &ClusterState,
        time_ms: u64,
        readers: &Readers,
    ) -> Vec<Op> {
        let settle = |(id, entry): (&u64, &Entry)| {
            entry.settlement(state.predict.decisions.get(id)?, state, time_ms, readers)
        };
        self.0.iter().filter_map(settle).collect()
    }
}
