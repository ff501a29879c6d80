#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Derives the planner's policy from the replicated state, and turns its proposals into recommendations.

use serde::{Deserialize, Serialize};

use super::{input::Input, models::Models, outlook::HORIZON};
use crate::{
    predict::{
        forecast::Model,
        planner::{self, Explanation, Policy, Proposal},
    },
    schedule::migration::request::{Destination, Request},
    state::{
        State,
        apply::predict::PENDING_MAX,
        migration::{Phase, Reason, Spec},
        predict::{DecisionRow, Recommendation},
    },
};

const PAYBACK_STEPS: usize = 6;
const MARGIN_STEPS: usize = 3;
/// The planner starts no move while this many migrations run.
const RUNNING_MAX: usize = 16;
/// The number of finished migrations from which the copy rate is estimated.
const MEASURED_MAX: usize = 16;
/// The copy rate before any is measured. It weighs as much as one second of copying.
const PRIOR_BYTES_PER_SECOND: f64 = 50.0 * 1_048_576.0;
const PRIOR_OVERHEAD_SECONDS: f64 = 2.0;
/// Up to this much of a migration's duration counts as independent of its size.
const OVERHEAD_SECONDS_MAX: f64 = 5.0;

/// The grounds of a decision, stored with it as JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Evidence {
    /// The end of the newest step at the time of the decision.
    pub(crate) time_ms: u64,
    pub(crate) model: Option<Model>,
    pub(crate) explanation: Explanation,
    /// Each source's server id and its shares of the reads and the writes.
    pub(super) shares: Vec<(u64, f32, f32)>,
}

impl Evidence {
    pub(crate) fn of(row: &DecisionRow) -> Self {
        serde_json::from_str(&row.recommendation.evidence).unwrap_or_default()
    }

    pub(crate) fn step_ms(&self) -> u64 {
        ((self.explanation.step_seconds * 1e3).round() as u64).max(1)
    }

    /// The end of the step that lies `steps` after the decision.
    pub(crate) fn end_of(&self, steps: usize) -> u64 {
        self.time_ms + steps as u64 * self.step_ms()
    }
}

/// The copy rate in bytes per second and the fixed seconds of a migration, from those that finished recently.
pub(crate) fn migration_speed(state: &State) -> (f64, f64) {
    let finished = state.migrations.history.iter().rev().map(|(_, row)| row);
    let (mut bytes, mut seconds) = (PRIOR_BYTES_PER_SECOND, 1.0);
    let (mut overhead, mut count) = (PRIOR_OVERHEAD_SECONDS, 1.0);
    for row in finished.filter(|row| row.phase == Phase::Done && row.bytes > 0).take(MEASURED_MAX) {
        let between = |from, to| {
            let (from, to) = (row.entered_ms(from), row.entered_ms(to));
            to.zip(from).map_or(0.0, |(to, from)| to.saturating_sub(from) as f64 / 1e3)
        };
        let took =
            between(Phase::Planned, Phase::Probation) + between(Phase::Retiring, Phase::Done);
        let fixed = took.min(OVERHEAD_SECONDS_MAX);
        (bytes, seconds) = (bytes + row.bytes as f64, seconds + took - fixed);
        (overhead, count) = (overhead + fixed, count + 1.0);
    }
    (bytes / seconds, overhead / count)
}

pub(super) fn policy(state: &State, wall_ms: u64) -> Policy {
    let settings = state.predict_settings();
    let (bytes_per_second, overhead_seconds) = migration_speed(state);
    let may_run = RUNNING_MAX.saturating_sub(state.migrations.running.len());
    Policy {
        step_seconds: settings.interval_ms as f64 / 1e3,
        horizon: HORIZON,
        payback_steps: PAYBACK_STEPS,
        margin_steps: MARGIN_STEPS,
        bytes_per_second,
        probation_seconds: settings.probation_ms as f64 / 1e3 + overhead_seconds,
        cooldown_seconds: settings.cooldown_ms.div_ceil(1_000),
        budget_bytes: state.budget_left(wall_ms),
        moves: may_run.min(PENDING_MAX.saturating_sub(state.pending_decisions().count())),
        react_only: settings.react_only,
    }
}

pub(super) fn recommend(input: &Input, models: &Models, proposal: Proposal) -> Recommendation {
    let (id, shares) =
        (input.volumes[proposal.volume], &input.cluster.volumes[proposal.volume].shares);
    let evidence = Evidence {
        time_ms: models.time_ms,
        model: models.volumes.get(&id).and_then(|volume| volume.outlook.model),
        explanation: proposal.explanation,
        shares: shares.iter().map(|s| (input.servers[s.server].0, s.reads, s.writes)).collect(),
    };
    Recommendation {
        volume: id,
        reason: match proposal.reason {
            planner::Reason::Reactive => Reason::Reactive,
            planner::Reason::MakeRoom => Reason::MakeRoom,
            _ => Reason::Predicted,
        },
        sources: shares.iter().map(|share| input.servers[share.server]).collect(),
        targets: proposal.targets.iter().map(|&server| input.servers[server]).collect(),
        bytes: proposal.bytes,
        evidence: serde_json::to_string(&evidence).unwrap_or_default(),
    }
}

/// The migration that carries out a recommendation.
pub(crate) fn request(state: &State, recommendation: &Recommendation, actor: &str) -> Request {
    let &Recommendation { volume, reason, ref targets, bytes, .. } = recommendation;
    let destination = if bytes == 0 {
        let indexes = state.segments_of(volume, 0).map(|record| record.segment.index);
        Destination::Exact(indexes.map(|index| (index, targets.clone())).collect())
    } else {
        // Segments that are first written later follow the volume to these servers.
        Destination::Servers(targets.clone())
    };
    let probation_ms = state.predict_settings().probation_ms;
    Request {
        spec: Spec { volume, reason, decision: None, probation_ms, request: 0 },
        actor: actor.to_owned(),
        destination,
        segments: None,
        primary: targets.first().copied(),
    }
}
