//! `predict models` and `predict accuracy`: the results of the live backtest.

use std::collections::BTreeMap;

use serde::Serialize;
use tidewater_meta::predict::forecast::Model;
use tidewater_proto::{
    numeric::{Rank, percentile},
    rpc,
};

use super::{cell, span};
use crate::{commands::Context, failure::Failure, output::item};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Only this volume and its busiest program
    volume: Option<String>,
}

async fn backtests(context: &Context, args: Args) -> Result<Vec<rpc::Backtest>, Failure> {
    let request = rpc::ListBacktestsRequest { volume: args.volume.unwrap_or_default() };
    Ok(context.cluster.list_backtests(request).await?.backtests)
}

fn leader_accuracy(backtest: &rpc::Backtest) -> Option<&rpc::ModelAccuracy> {
    backtest.models.iter().find(|accuracy| accuracy.model == backtest.leader)
}

pub(super) async fn leaders(context: &Context, args: Args) -> Result<(), Failure> {
    let view = |backtest: rpc::Backtest| {
        let leader = leader_accuracy(&backtest).cloned();
        let model = |rpc::ModelAccuracy { model, relative_error, coverage90 }| ModelView {
            model,
            relative_error,
            coverage90,
        };
        LeaderView {
            subject: backtest.subject,
            metric: backtest.metric,
            horizon_ms: backtest.horizon_ms,
            period_ms: backtest.period_ms,
            leader: backtest.leader,
            relative_error: leader.as_ref().map(|leader| leader.relative_error),
            coverage90: leader.map(|leader| leader.coverage90),
            models: backtest.models.into_iter().map(model).collect(),
        }
    };
    context.output.list(&backtests(context, args).await?.into_iter().map(view).collect::<Vec<_>>())
}

pub(super) async fn accuracy(context: &Context, args: Args) -> Result<(), Failure> {
    context.output.list(&summarise(&backtests(context, args).await?))
}

/// One row per horizon and model. The model `gated` stands for each series' leader.
fn summarise(backtests: &[rpc::Backtest]) -> Vec<AccuracyView> {
    let mut horizons = BTreeMap::<u64, Vec<_>>::new();
    for backtest in backtests {
        horizons.entry(backtest.horizon_ms).or_default().push(backtest);
    }
    let mut rows = Vec::new();
    for (horizon_ms, backtests) in horizons {
        for model in Model::ALL.map(Model::name).into_iter().chain(["gated"]) {
            let is_gate = model == "gated";
            let scored: Vec<_> = (backtests.iter())
                .filter_map(|backtest| {
                    let name = if is_gate { &backtest.leader } else { model };
                    backtest.models.iter().find(|accuracy| accuracy.model == name)
                })
                .collect();
            let mut errors: Vec<_> = scored.iter().map(|score| score.relative_error).collect();
            let coverage = scored.iter().map(|accuracy| accuracy.coverage90).sum::<f32>();
            rows.push(AccuracyView {
                horizon_ms,
                model,
                series: scored.len(),
                leads: backtests.iter().filter(|b| is_gate || b.leader == model).count(),
                median_relative_error: percentile(&mut errors, 50.0, Rank::Exceeding),
                worst_relative_error: percentile(&mut errors, 100.0, Rank::Exceeding),
                coverage90: (!scored.is_empty()).then(|| coverage / scored.len() as f32),
            });
        }
    }
    rows
}

fn ratio(value: Option<f32>) -> String {
    cell(value.map(|value| format!("{value:.2}")))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LeaderView {
    subject: String,
    metric: String,
    horizon_ms: u64,
    period_ms: Option<u64>,
    leader: String,
    relative_error: Option<f32>,
    coverage90: Option<f32>,
    models: Vec<ModelView>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ModelView {
    model: String,
    relative_error: f32,
    coverage90: f32,
}

item! {
    "Backtest" for LeaderView, |self, _|
    name: format!("{}/{}/{}", cell(Some(&self.subject)), self.metric, span(self.horizon_ms));
    "SUBJECT" => cell(Some(&self.subject)),
    "SERIES" => self.metric,
    "HORIZON" => span(self.horizon_ms),
    "PERIOD" => cell(self.period_ms.map(span)),
    "LEADER" => self.leader,
    "ERROR/LAST" => ratio(self.relative_error),
    "P90 COVERAGE" => ratio(self.coverage90),
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct AccuracyView {
    horizon_ms: u64,
    model: &'static str,
    /// The series on which the model has been scored.
    series: usize,
    leads: usize,
    median_relative_error: Option<f32>,
    worst_relative_error: Option<f32>,
    coverage90: Option<f32>,
}

item! {
    "ModelAccuracy" for AccuracyView, |self, _|
    name: format!("{}/{}", self.model, span(self.horizon_ms));
    "HORIZON" => span(self.horizon_ms),
    "MODEL" => self.model,
    "SCORED" => self.series,
    "LEADS" => self.leads,
    "MEDIAN ERROR/LAST" => ratio(self.median_relative_error),
    "WORST ERROR/LAST" => ratio(self.worst_relative_error),
    "P90 COVERAGE" => ratio(self.coverage90),
}
