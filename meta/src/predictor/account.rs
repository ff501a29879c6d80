#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Derives what the CLI and the console show about a decision: its state, its offers and its figures.

use serde::Serialize;
use tidewater_predict::{affinity::Affinity, forecast::Model, planner::Destination};
use tidewater_proto::{ids::ServerId, rpc};

use super::{
    decide::Evidence,
    ledger::{effective_ms, is_abandoned},
    outcome::{Effect, Measured, Outcome},
    wording,
};
use crate::state::{
    ClusterState,
    apply::predict::can_undo,
    decision::Expiry,
    migration::MigrationRow,
    predict::{DecisionRow, Status},
};

/// A decision with everything that is known about it at one time.
pub(crate) struct Account<'a> {
    state: &'a ClusterState,
    pub(super) row: &'a DecisionRow,
    pub(super) evidence: Evidence,
    pub(super) outcome: Outcome,
    pub(super) migration: Option<&'a MigrationRow>,
    /// An overtaken decision is expired here, although its row stays pending until the next telemetry frame.
    pub(super) status: Status,
    pub(crate) expiry: Option<Expiry>,
    pub(super) effective_ms: Option<u64>,
}

pub(crate) fn affinity(terms: Affinity) -> rpc::AffinityScore {
    let Affinity { heat, fit, persistence, locality, resources } = terms;
    rpc::AffinityScore { score: terms.score(), heat, fit, persistence, locality, resources }
}

/// The stable code of an enum's variant.
fn code(variant: impl Serialize) -> String {
    serde_json::to_value(variant).unwrap_or_default().as_str().unwrap_or_default().to_owned()
}

fn ids(servers: &[ServerId]) -> Vec<u64> {
    servers.iter().map(|server| server.0).collect()
}

fn measured(load: Measured) -> rpc::MeasuredLoad {
    rpc::MeasuredLoad {
        p99_seconds: load.p99_seconds.map(f64::from),
        utilisation: load.utilisation.map(f64::from),
    }
}

impl<'a> Account<'a> {
    pub(crate) fn new(state: &'a ClusterState, row: &'a DecisionRow, wall_ms: u64) -> Self {
        let evidence = Evidence::of(row);
        let outcome = Outcome::of(row);
        let expiry = match row.status {
            Status::Pending => state.overtaken(&row.recommendation, wall_ms),
            Status::Expired => row.course.expiry.or(outcome.expiry),
            _ => None,
        };
        Self {
            state,
            row,
            migration: row.migration.and_then(|id| state.migrations.get(id)),
            status: if expiry.is_some() { Status::Expired } else { row.status },
            expiry,
            effective_ms: outcome.effective_ms.or_else(|| effective_ms(state, row, &evidence)),
            evidence,
            outcome,
        }
    }

    pub(super) fn effect(&self) -> Effect {
        let row = self.row;
        // Below feature level 6, the row of a vetoed handover does not show whether it had started.
        let is_start_recorded = row.course.ended.is_some() || !row.recommendation.is_handover();
        match (self.status, self.effective_ms) {
            (Status::Shadow | Status::Pending | Status::Expired, _) => Effect::NotMoved,
            (Status::Started, _) if is_abandoned(self.state, row) => Effect::Abandoned,
            (Status::Vetoed, None) if row.migration.is_some() => Effect::Abandoned,
            (Status::Vetoed, None) if is_start_recorded => Effect::NotMoved,
            // Releases before 0.5.0 stored only whether a move paid.
            _ if row.outcome.is_some() => self.outcome.effect.unwrap_or(match row.paid {
                Some(true) => Effect::Helped,
                Some(false) => Effect::FellShort,
                None => Effect::Inconclusive,
            }),
            (Status::Vetoed, None) => Effect::Inconclusive,
            (Status::Started, None) if row.migration.is_some() => Effect::Copying,
            _ => Effect::Measuring,
        }
    }

    /// The worst load after the move. Releases before 0.5.0 stored one even if nothing had moved.
    pub(super) fn after(&self) -> Option<Measured> {
        self.outcome.after.filter(|_| self.effect() != Effect::NotMoved)
    }

    /// The decision without its list of moves.
    pub(crate) fn summary(&self) -> rpc::Decision {
        let Self { state, row, evidence, outcome, migration, .. } = self;
        let advice = &row.recommendation;
        rpc::Decision {
            id: row.id,
            volume: state.volumes.get(&advice.volume).map_or(&row.volume_name, |v| &v.name).clone(),
            volume_id: advice.volume.0,
            state: self.status.name().to_owned(),
            reason: advice.reason.name().to_owned(),
            created_ms: row.created_ms,
            sources: ids(&advice.sources),
            targets: ids(&advice.targets),
            bytes: advice.bytes,
            migration: row.migration,
            migration_state: migration.map_or("", |migration| migration.phase.name()).to_owned(),
            migration_ended_ms: migration.and_then(MigrationRow::ended_ms),
            peak_ms: evidence.end_of(evidence.explanation.peak_step.saturating_sub(1)),
            promised_gain_seconds: evidence.explanation.promised_gain_seconds,
            realised_gain_seconds: self.after().map(|_| outcome.realised_gain_seconds),
            paid: row.paid,
            explanation: Some(self.explanation()),
            action: if advice.is_handover() || advice.bytes == 0 { "handover" } else { "copy" }
                .to_owned(),
            segments: match advice.moves.len() {
                0 => migration.map_or(0, |migration| migration.segments),
                count => count as u32,
            },
            moves: Vec::new(),
            before: outcome.before.or(evidence.before).map(measured),
            after: self.after().map(measured),
            proximity: evidence.proximity.as_ref().map(|proximity| rpc::Proximity {
                host: proximity.host.clone(),
                arrival: code(proximity.arrival),
                before_seconds: proximity.distances[0],
                after_seconds: proximity.distances[1],
            }),
            effective_ms: self.effective_ms,
            result: code(self.effect()),
            can_undo: can_undo(state, row),
        }
    }

    /// The decision with its moves, its history and the sentences that explain it.
    pub(crate) fn details(&self) -> rpc::Decision {
        let moves = self.row.recommendation.moves.iter().map(|planned| rpc::SegmentMove {
            index: planned.index,
            source: ids(&planned.source),
            target: ids(&planned.target),
        });
        let mut decision = rpc::Decision { moves: moves.collect(), ..self.summary() };
        let explanation = decision.explanation.get_or_insert_default();
        explanation.why = wording::why(self);
        explanation.outcome = wording::outcome(self);
        wording::score_effect(self).clone_into(&mut explanation.score_effect);
        explanation.history = wording::history(self);
        decision
    }

    fn explanation(&self) -> rpc::DecisionExplanation {
        let Self { evidence, outcome, .. } = self;
        let explanation = &evidence.explanation;
        let points =
            explanation.forecast.iter().enumerate().map(|(index, band)| rpc::ForecastPoint {
                time_ms: evidence.end_of(explanation.first_step + index) + outcome.delay_ms,
                p20: band.p20,
                p50: band.p50,
                p90: band.p90,
                actual: outcome.actual.get(index).copied().flatten(),
            });
        let verdict = |destination: &Destination| rpc::DestinationVerdict {
            server: destination.server.clone(),
            utilisation: destination.utilisation,
            verdict: code(destination.verdict),
            description: destination.verdict.describe().to_owned(),
        };
        rpc::DecisionExplanation {
            affinity: Some(affinity(explanation.affinity)),
            room_for: explanation.room_for.clone().unwrap_or_default(),
            model: evidence.model.unwrap_or(Model::Last).name().to_owned(),
            current_load: explanation.current_load,
            slo_p99_seconds: explanation.slo_p99_seconds,
            source_utilisation: explanation.source_utilisation,
            expected_duration_ms: explanation.duration_steps as u64 * evidence.step_ms(),
            forecast: points.collect(),
            assessed_segment: explanation.assessed_segment,
            destinations: explanation.destinations.iter().map(verdict).collect(),
            destinations_omitted: explanation.destinations_omitted as u32,
            assumed: evidence.assumed.as_ref().map(|assumed| rpc::AssumedInputs {
                capacities: ids(&assumed.capacities),
                round_trip_before: assumed.round_trips[0],
                round_trip_after: assumed.round_trips[1],
                copy_rate: assumed.copy_rate,
                size: assumed.size,
            }),
            ..rpc::DecisionExplanation::default()
        }
    }
}
