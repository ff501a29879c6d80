//! Handlers that read the leader's scores, forecasts and backtests.

use std::collections::BTreeSet;

use tidewater_proto::{ids::VolumeId, rpc};

use super::{
    read_models,
    score::{decisions_changed, tier_effect},
};
use crate::{
    consensus::{Consensus, Reply},
    leader::tiering::Tiering,
    predict::{
        forecast::{Model, SeriesKey},
        planner::Hold,
    },
    predictor::{
        Predictor,
        account::affinity,
        models::{Models, RESOURCES, VolumeModel},
        outlook::{rhythm, series_peak},
    },
    service::wire::find_volume,
    state::{ClusterState, predict::Standing},
    sync::lock,
};

const HISTORY_DEFAULT_STEPS: usize = 144;

/// The forecast fields of a volume's summary. The caller adds the score, and the fields from the replicated state.
fn score(models: &Models, id: VolumeId, volume: &VolumeModel) -> rpc::VolumeScore {
    let outlook = &volume.outlook;
    let step_ms = models.interval_ms;
    let start_of = |step: usize| (models.time_ms + step as u64 * step_ms).saturating_sub(step_ms);
    rpc::VolumeScore {
        volume_id: id.0,
        program: volume.program().unwrap_or_default().to_owned(),
        load: outlook.demand.latest,
        peak_load: outlook.demand.peak(),
        next_peak_ms: outlook.peak_step.map(start_of),
        period_ms: outlook.rhythm.map(|period| period as u64 * step_ms),
        model: outlook.model.unwrap_or(Model::Last).name().to_owned(),
        hold: outlook.hold.map_or("", Hold::describe).to_owned(),
        ..rpc::VolumeScore::default()
    }
}

const STAYS: &str = "does not follow its program; `predict follow` changes that";

/// Adds the name, the standing and the score. Returns `None` for a deleted volume.
fn complete(
    state: &ClusterState,
    predictor: &Predictor,
    score: rpc::VolumeScore,
) -> Option<rpc::VolumeScore> {
    let row = state.volumes.get(&VolumeId(score.volume_id)).filter(|row| row.trashed.is_none())?;
    let Standing { strikes, stays, .. } = state.standing(row.id);
    let hold = match (stays, score.hold) {
        (false, hold) => hold,
        (true, hold) if hold.is_empty() => STAYS.to_owned(),
        (true, hold) => format!("{hold}; {STAYS}"),
    };
    let affinity = predictor.affinity(row.id).map(affinity);
    Some(rpc::VolumeScore { volume: row.name.clone(), affinity, strikes, hold, ..score })
}

pub(super) async fn list_scores(
    consensus: &Consensus,
    predictor: &Predictor,
    _: rpc::Empty,
) -> Reply<rpc::ListScoresReply> {
    consensus.linearized().await?;
    let listed = read_models(predictor, |models| {
        models.volumes.iter().map(|(&id, volume)| score(models, id, volume)).collect::<Vec<_>>()
    });
    let modelled = listed.await?;
    let state = &consensus.view().state;
    // A new volume has a score before it has a model. An idle one has neither, but its opt-out must still be listed.
    let opted_out = state.predict.standings.iter().filter(|(_, row)| row.stays).map(|(&id, _)| id);
    let mut others: BTreeSet<_> = predictor.volume_scores().into_keys().chain(opted_out).collect();
    for volume in &modelled {
        others.remove(&VolumeId(volume.volume_id));
    }
    let others = others.into_iter().map(|id| rpc::VolumeScore {
        volume_id: id.0,
        model: Model::Last.name().to_owned(),
        ..rpc::VolumeScore::default()
    });
    let all = modelled.into_iter().chain(others);
    let mut volumes: Vec<_> = all.filter_map(|score| complete(state, predictor, score)).collect();
    let rank = |volume: &rpc::VolumeScore| volume.affinity.unwrap_or_default().score;
    volumes.sort_by(|a, b| rank(b).total_cmp(&rank(a)));
    let programs = predictor.program_scores().into_iter();
    let mut programs: Vec<_> =
        programs.map(|(program, score)| rpc::ProgramScore { program, score }).collect();
    programs.sort_by(|a, b| b.score.total_cmp(&a.score));
    Ok(rpc::ListScoresReply { volumes, programs })
}

fn resource_series<'a>(
    models: &'a Models,
    program: &str,
) -> impl Iterator<Item = (String, SeriesKey)> + use<'a> {
    let keys = models.programs.get(program).map(|program| program.keys).into_iter().flatten();
    RESOURCES.map(str::to_owned).into_iter().zip(keys)
}

pub(super) async fn get_forecast(
    consensus: &Consensus,
    predictor: &Predictor,
    tiering: &Tiering,
    request: rpc::GetForecastRequest,
) -> Reply<rpc::VolumeForecast> {
    consensus.linearized().await?;
    let id = find_volume(&consensus.view().state, &request.volume)?.id;
    let steps = Some(request.history_steps as usize).filter(|&steps| steps > 0);
    let steps = steps.unwrap_or(HISTORY_DEFAULT_STEPS);
    let mut reply = read_models(predictor, move |models| forecast(models, id, steps)).await?;
    let state = &consensus.view().state;
    reply.summary = reply.summary.and_then(|score| complete(state, predictor, score));
    reply.decisions_changed = decisions_changed(state, id);
    let score = predictor.tier_score(state, id);
    reply.tier_effect = tier_effect(state, &lock(tiering), id, score);
    Ok(reply)
}

fn forecast(models: &Models, id: VolumeId, history_steps: usize) -> rpc::VolumeForecast {
    let unseen = VolumeModel::default();
    let volume = models.volumes.get(&id).unwrap_or(&unseen);
    let step_ms = models.interval_ms;
    let horizon = Models::REPORTED_HORIZON;
    let values = models.history(volume, history_steps);
    let history = values.iter().zip((0..values.len() as u64).rev()).filter_map(|(value, age)| {
        let time_ms = models.time_ms.checked_sub(age * step_ms)?;
        Some(rpc::LoadPoint { time_ms, value: (*value)? })
    });
    let forecast = (1..).zip(&volume.outlook.demand.forecast).map(|(step, band)| {
        let time_ms = models.time_ms + step * step_ms;
        rpc::ForecastPoint { time_ms, p20: band.p20, p50: band.p50, p90: band.p90, actual: None }
    });
    let series = volume.series().chain(resource_series(models, volume.program().unwrap_or("")));
    let series = series.filter_map(|(metric, key)| {
        let view = models.view(key)?;
        Some(rpc::SeriesForecast {
            metric,
            model: view.leader(horizon).name().to_owned(),
            latest: view.history(1).pop().flatten().unwrap_or(0.0),
            peak: series_peak(&models.series.engine, key),
            burst_probability: view.regimes(horizon).map(|regimes| regimes.burst),
        })
    });
    rpc::VolumeForecast {
        summary: Some(score(models, id, volume)),
        interval_ms: step_ms,
        history: history.collect(),
        forecast: forecast.collect(),
        series: series.collect(),
        ..rpc::VolumeForecast::default()
    }
}

pub(super) async fn list_backtests(
    consensus: &Consensus,
    predictor: &Predictor,
    request: rpc::ListBacktestsRequest,
) -> Reply<rpc::ListBacktestsReply> {
    consensus.linearized().await?;
    let only = Some(request.volume).filter(|name| !name.is_empty());
    let names = match &only {
        Some(name) => vec![(name.clone(), find_volume(&consensus.view().state, name)?.id)],
        None => consensus.view().state.index.names.clone().into_iter().collect(),
    };
    let listed = read_models(predictor, move |models| {
        let mut all = Vec::new();
        let mut programs: Vec<_> = models.programs.keys().map(String::as_str).collect();
        for (name, id) in &names {
            let volume = models.volumes.get(id);
            for (metric, key) in volume.into_iter().flat_map(VolumeModel::series) {
                all.extend(backtests(models, &format!("volume/{name}"), &metric, key));
            }
            if only.is_some() {
                programs.retain(|&program| volume.and_then(VolumeModel::program) == Some(program));
            }
        }
        for name in programs {
            for (metric, key) in resource_series(models, name) {
                all.extend(backtests(models, &format!("program/{name}"), &metric, key));
            }
        }
        all
    });
    Ok(rpc::ListBacktestsReply { backtests: listed.await? })
}

/// The backtests of one series, shortest horizon first.
fn backtests(models: &Models, subject: &str, metric: &str, key: SeriesKey) -> Vec<rpc::Backtest> {
    let Some(view) = models.view(key) else { return Vec::new() };
    let at = |&horizon: &usize| {
        let accuracy = |model: Model| {
            let found = view.accuracy(model, horizon)?;
            Some(rpc::ModelAccuracy {
                model: model.name().to_owned(),
                relative_error: found.relative_error,
                coverage90: found.coverage90,
            })
        };
        rpc::Backtest {
            subject: subject.to_owned(),
            metric: metric.to_owned(),
            horizon_ms: horizon as u64 * models.interval_ms,
            period_ms: rhythm(&view).map(|period| period as u64 * models.interval_ms),
            leader: view.leader(horizon).name().to_owned(),
            models: Model::ALL.into_iter().filter_map(accuracy).collect(),
        }
    };
    models.series.engine.config().horizons.iter().map(at).collect()
}
