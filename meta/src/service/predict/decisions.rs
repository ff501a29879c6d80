//! Handlers that list, explain, approve and veto decisions.

use tidewater_proto::rpc;

use super::affinity;
use crate::{
    consensus::{Consensus, Reply},
    leader::{jobs::await_heartbeats, placement::plan_migration},
    predict::{forecast::Model, planner::Destination},
    predictor::{
        decide::{self, Evidence},
        follow::Proximity,
        ledger::{Measured, Outcome},
    },
    reports::Fleet,
    service::wire::{actor, ids},
    state::{
        ClusterState,
        apply::predict::{find, wrong_status},
        command::Command,
        migration::MigrationRow,
        predict::{DecisionRow, Op, Status},
    },
    telemetry::Telemetry,
};

type Shown = Reply<rpc::Decision>;

pub(super) async fn list_decisions(
    consensus: &Consensus,
    _: rpc::Empty,
) -> Reply<rpc::ListDecisionsReply> {
    consensus.linearized().await?;
    let state = &consensus.view().state;
    let decisions = state.predict.decisions.iter().map(|(_, row)| decision(state, row)).collect();
    Ok(rpc::ListDecisionsReply { decisions })
}

pub(super) async fn get_decision(consensus: &Consensus, request: rpc::DecisionRequest) -> Shown {
    consensus.linearized().await?;
    show(consensus, request.id)
}

pub(super) async fn approve_decision(
    consensus: &Consensus,
    fleet: &Fleet,
    telemetry: &Telemetry,
    request: rpc::DecisionRequest,
) -> Shown {
    consensus.authoritative().await?;
    let id = request.id;
    let actor = actor(&request.actor);
    let wanted = {
        let state = &consensus.view().state;
        let row = find(state, id)?;
        match row.status {
            Status::Pending if !row.recommendation.is_handover() => {
                Some(decide::request(state, &row.recommendation, &actor))
            }
            Status::Pending | Status::Started => None,
            _ => return Err(wrong_status(row, "approve").into()),
        }
    };
    if let Some(wanted) = wanted {
        await_heartbeats(consensus, fleet).await;
        let start = Box::new(plan_migration(consensus, fleet, telemetry, &wanted)?);
        consensus.propose(Command::Predict(Op::Approve { id, start })).await?;
    } else if find(&consensus.view().state, id)?.status == Status::Pending {
        consensus.propose(Command::Predict(Op::ApproveHandover { id, actor })).await?;
    }
    show(consensus, id)
}

pub(super) async fn veto_decision(consensus: &Consensus, request: rpc::DecisionRequest) -> Shown {
    let id = request.id;
    consensus.propose(Command::Predict(Op::Veto { id, actor: actor(&request.actor) })).await?;
    show(consensus, id)
}

fn show(consensus: &Consensus, id: u64) -> Shown {
    let state = &consensus.view().state;
    let row = find(state, id)?;
    let moves = row.recommendation.moves.iter().map(|planned| rpc::SegmentMove {
        index: planned.index,
        source: ids(&planned.source),
        target: ids(&planned.target),
    });
    Ok(rpc::Decision { moves: moves.collect(), ..decision(state, row) })
}

fn measured(load: Measured) -> rpc::MeasuredLoad {
    rpc::MeasuredLoad {
        p99_seconds: load.p99_seconds.map(f64::from),
        utilisation: load.utilisation.map(f64::from),
    }
}

fn decision(state: &ClusterState, row: &DecisionRow) -> rpc::Decision {
    let advice = &row.recommendation;
    let evidence = Evidence::of(row);
    let outcome = row.outcome.as_ref().and_then(|json| serde_json::from_str::<Outcome>(json).ok());
    let outcome = outcome.unwrap_or_default();
    let migration = row.migration.and_then(|id| state.migrations.get(id));
    let was_measured =
        (migration.is_some() || row.status == Status::Started) && !outcome.actual.is_empty();
    rpc::Decision {
        id: row.id,
        volume: state.volumes.get(&advice.volume).map_or(&row.volume_name, |v| &v.name).clone(),
        volume_id: advice.volume.0,
        state: row.status.name().to_owned(),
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
        realised_gain_seconds: was_measured.then_some(outcome.realised_gain_seconds),
        paid: row.paid,
        explanation: Some(explanation(&evidence, &outcome)),
        action: if advice.is_handover() || advice.bytes == 0 { "handover" } else { "copy" }
            .to_owned(),
        segments: match advice.moves.len() {
            0 => migration.map_or(0, |migration| migration.segments),
            count => count as u32,
        },
        moves: Vec::new(),
        before: evidence.before.map(measured),
        proximity: evidence.proximity.map(
            |Proximity { host, arrival, distances: [before, after] }| {
                let arrival = serde_json::to_value(arrival).unwrap_or_default();
                let arrival = arrival.as_str().unwrap_or_default().to_owned();
                rpc::Proximity { host, arrival, before_seconds: before, after_seconds: after }
            },
        ),
        after: outcome.after.filter(|_| was_measured).map(measured),
    }
}

fn explanation(evidence: &Evidence, outcome: &Outcome) -> rpc::DecisionExplanation {
    let explanation = &evidence.explanation;
    let points = explanation.forecast.iter().enumerate().map(|(index, band)| rpc::ForecastPoint {
        time_ms: evidence.end_of(explanation.first_step + index),
        p20: band.p20,
        p50: band.p50,
        p90: band.p90,
        actual: outcome.actual.get(index).copied().flatten(),
    });
    let verdict = |destination: &Destination| {
        let code = serde_json::to_value(destination.verdict).unwrap_or_default();
        rpc::DestinationVerdict {
            server: destination.server.clone(),
            utilisation: destination.utilisation,
            verdict: code.as_str().unwrap_or_default().to_owned(),
            description: destination.verdict.describe().to_owned(),
        }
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
        destinations: explanation.destinations.iter().map(verdict).collect(),
        destinations_omitted: explanation.destinations_omitted as u32,
        assumed: evidence.assumed.as_ref().map(|assumed| rpc::AssumedInputs {
            capacities: ids(&assumed.capacities),
            round_trip_before: assumed.round_trips[0],
            round_trip_after: assumed.round_trips[1],
            copy_rate: assumed.copy_rate,
            size: assumed.size,
        }),
    }
}
