#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Derives the planner's policy from the replicated state, and turns its proposals into commands.

use serde::{Deserialize, Serialize};

use tidewater_predict::{
    balancer::{Proposal, RoundLimits, defaults},
    forecast::Model,
    planner::{self, Explanation},
};
use tidewater_proto::{
    feature_level::RELEASE_0_5,
    ids::{SegmentId, ServerId},
};

use super::{
    assumed::Assumed,
    follow::Proximity,
    gauges::Gauges,
    input::{Input, Sources},
    outcome::Measured,
    outlook::Outlook,
};
use crate::{
    schedule::migration::request::{self, Destination, Request},
    state::{
        ClusterState,
        apply::predict::{ACTOR, PENDING_MAX},
        migration::{MigrationRow, Phase, Reason, Spec, placement_of},
        predict::{DecisionRow, Op, Recommendation, SegmentMove, is_same_set},
    },
};

/// The number of finished migrations from which the copy rate is estimated.
const MEASURED_MAX: usize = 16;
const PRIOR_OVERHEAD_SECONDS: f64 = 2.0;
/// Up to this much of a migration's duration counts as independent of its size.
const OVERHEAD_SECONDS_MAX: f64 = 5.0;
/// A copy relieves writes if they are more than this share of the volume's requests.
const WRITE_SHARE_MIN: f32 = 0.1;
/// A volume with fewer requests per second is idle.
const IDLE_REQUESTS: f32 = 1.0;
/// A smaller expected gain counts as none.
const GAIN_SECONDS_MIN: f64 = 0.001;

/// The reasons for a decision, stored with it as JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Evidence {
    /// The end of the newest step at the time of the decision.
    pub(crate) time_ms: u64,
    pub(crate) model: Option<Model>,
    pub(crate) explanation: Explanation,
    /// The load in the overload that the decision reacts to, or else in the last period.
    pub(crate) before: Option<Measured>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) proximity: Option<Proximity>,
    pub(crate) assumed: Option<Assumed>,
    /// The period with which the peak of a predicted overload returns.
    pub(crate) period_steps: Option<usize>,
    /// A copy's sources take writes until they are released, so such a copy takes effect only then.
    pub(crate) relieves_writes: bool,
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

/// The migrations that have copied data, newest first.
pub(super) fn finished_copies(state: &ClusterState) -> impl Iterator<Item = &MigrationRow> {
    let ended = state.migrations.history.iter().rev().map(|(_, row)| row);
    ended.filter(|row| row.phase == Phase::Done && row.bytes > 0)
}

/// The copy rate in bytes per second and the fixed seconds of a migration, from those that finished recently.
pub(crate) fn migration_speed(state: &ClusterState) -> (f64, f64) {
    // Start with one second of copying at the default rate, as a prior for the estimate.
    let mut bytes = defaults::COPY_BYTES_PER_SECOND;
    let mut seconds = 1.0;
    let mut overhead = PRIOR_OVERHEAD_SECONDS;
    let mut count = 1.0;
    for row in finished_copies(state).take(MEASURED_MAX) {
        let between = |from, to| {
            let from = row.entered_ms(from);
            let to = row.entered_ms(to);
            to.zip(from).map_or(0.0, |(to, from)| to.saturating_sub(from) as f64 / 1e3)
        };
        let took =
            between(Phase::Planned, Phase::Probation) + between(Phase::Retiring, Phase::Done);
        let fixed = took.min(OVERHEAD_SECONDS_MAX);
        bytes += row.bytes as f64;
        seconds = seconds + took - fixed;
        overhead += fixed;
        count += 1.0;
    }
    (bytes / seconds, overhead / count)
}

/// Whether the state accepts decisions.
pub(super) fn is_possible(state: &ClusterState) -> bool {
    state.restoring().is_none()
}

pub(super) fn policy(state: &ClusterState, wall_ms: u64) -> RoundLimits {
    let (bytes_per_second, overhead_seconds) = migration_speed(state);
    let may_run = defaults::MIGRATIONS.saturating_sub(state.migrations.running.len());
    let may_wait = PENDING_MAX.saturating_sub(state.pending_decisions().count());
    let handovers = defaults::HANDOVERS.min(state.handovers_left(wall_ms) as usize);
    RoundLimits {
        bytes_per_second,
        probation_seconds: state.predict_settings().probation_ms as f64 / 1e3 + overhead_seconds,
        budget_bytes: state.budget_left(wall_ms),
        migrations: may_run.min(may_wait),
        handovers: if may_wait > 0 { handovers } else { 0 },
    }
}

/// Whether the proposal moves an idle volume without any expected gain. Only bursts of earlier periods suggest such a
/// move, and it can wait until the volume is busy again.
fn is_pointless(Proposal { reason, explanation, .. }: &Proposal) -> bool {
    matches!(reason, planner::Reason::Predicted | planner::Reason::Reactive)
        && explanation.promised_gain_seconds < GAIN_SECONDS_MIN
        && explanation.current_load < IDLE_REQUESTS
}

/// The circumstances of a planning round.
pub(super) struct Occasion<'a> {
    pub(super) sources: &'a Sources<'a>,
    pub(super) input: &'a Input,
    pub(super) gauges: &'a Gauges,
    /// The end of the newest step.
    pub(super) time_ms: u64,
}

impl Occasion<'_> {
    /// The command that records and carries out `proposal`, unless the state has since ruled it out.
    pub(super) fn command(
        &self,
        proposal: Proposal,
        outlook: Option<&Outlook>,
        proximity: Option<Proximity>,
    ) -> Option<Op> {
        if is_pointless(&proposal) {
            return None;
        }
        let recommendation = self.recommend(proposal, outlook, proximity);
        let Sources { live, overview, now, wall_ms, stored_bytes, .. } = *self.sources;
        let state = &live.read().state;
        if recommendation.is_handover() {
            let is_repeated = state.has_shadowed_handover(recommendation.volume, wall_ms);
            return (!is_repeated).then_some(Op::HandOver { recommendation });
        }
        match request::plan(
            state,
            overview,
            now,
            &request(state, &recommendation, ACTOR),
            stored_bytes,
        ) {
            Ok(start) => Some(Op::Decide { recommendation, start: start.into() }),
            Err(rejected) => {
                tracing::info!(%rejected, "cannot carry out a recommended move");
                None
            }
        }
    }

    fn recommend(
        &self,
        proposal: Proposal,
        outlook: Option<&Outlook>,
        proximity: Option<Proximity>,
    ) -> Recommendation {
        let Proposal { volume, moves, bytes, sources, targets, reason, mut explanation } = proposal;
        let input = self.input;
        let segments = &self.input.cluster.volumes[volume].segments;
        let ids = |servers: Vec<usize>| servers.into_iter().map(|s| input.servers[s]).collect();
        let set = |members: &[u32]| members.iter().map(|&s| input.servers[s as usize]).collect();
        let moves = moves.iter().map(|planned| SegmentMove {
            index: segments[planned.segment].index,
            source: set(&segments[planned.segment].members),
            target: set(&planned.target),
        });
        let mut recommendation = Recommendation {
            volume: input.volumes[volume],
            reason: match reason {
                planner::Reason::Reactive => Reason::Reactive,
                planner::Reason::MakeRoom => Reason::MakeRoom,
                planner::Reason::Proximity => Reason::Proximity,
                _ => Reason::Predicted,
            },
            sources: ids(sources),
            targets: ids(targets),
            bytes,
            evidence: String::new(),
            moves: moves.collect(),
            host: proximity.as_ref().map(|proximity| proximity.host.clone()).unwrap_or_default(),
        };
        if self.sources.live.read().state.feature_level() < RELEASE_0_5 {
            // One unknown verdict would keep a meta node of release 0.4.0 from decoding any of the evidence.
            let unknown =
                explanation.destinations.extract_if(.., |d| !d.verdict.is_known_at_level_5());
            explanation.destinations_omitted += unknown.count();
        }
        let assumed = Some(Assumed::of(self, &recommendation, &explanation));
        let [reads, writes] = input.peaks.get(&recommendation.volume).map_or([0.0; 2], |p| p.rates);
        let is_predicted = recommendation.reason == Reason::Predicted;
        let evidence = Evidence {
            time_ms: self.time_ms,
            model: outlook.and_then(|outlook| outlook.model),
            explanation,
            before: Some(self.gauges.before(&recommendation)),
            period_steps: outlook.and_then(|outlook| outlook.period).filter(|_| is_predicted),
            relieves_writes: proximity.is_none() && writes > WRITE_SHARE_MIN * (reads + writes),
            proximity,
            assumed,
        };
        recommendation.evidence = serde_json::to_string(&evidence).unwrap_or_default();
        recommendation
    }
}

/// The migration that carries out a recommendation. It leaves out the segments whose members have changed since.
pub(crate) fn request(
    state: &ClusterState,
    recommendation: &Recommendation,
    actor: &str,
) -> Request {
    let &Recommendation { volume, reason, ref targets, ref moves, bytes, .. } = recommendation;
    let is_current = |planned: &&SegmentMove| {
        let record = state.segment(SegmentId { volume, index: planned.index });
        record.is_some_and(|record| is_same_set(&placement_of(record), &planned.source))
    };
    let exact =
        |targets: Vec<(u32, Vec<ServerId>)>| Destination::Exact(targets.into_iter().collect());
    // A decision without moves was made at feature level 1, and places the whole volume on its targets.
    let destination = match (&moves[..], bytes) {
        ([], 0) => exact(
            state.segments_of(volume, 0).map(|r| (r.segment.index, targets.clone())).collect(),
        ),
        ([], _) => Destination::Servers(targets.clone()),
        _ => exact(moves.iter().filter(is_current).map(|m| (m.index, m.target.clone())).collect()),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_volume_moves_only_for_an_expected_gain_or_to_make_room() {
        for (reason, current_load, promised_gain_seconds, expected) in [
            (planner::Reason::Predicted, 0.0, 0.0, true),
            (planner::Reason::Predicted, 0.0, 5.0, false),
            (planner::Reason::Predicted, 50.0, 0.0, false),
            (planner::Reason::MakeRoom, 0.0, 0.0, false),
        ] {
            let proposal = Proposal {
                volume: 0,
                moves: Vec::new(),
                bytes: 0,
                sources: Vec::new(),
                targets: Vec::new(),
                reason,
                explanation: Explanation {
                    current_load,
                    promised_gain_seconds,
                    ..Explanation::default()
                },
            };
            assert_eq!(is_pointless(&proposal), expected, "{proposal:?}");
        }
    }
}
