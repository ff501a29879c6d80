//! `predict space`: the time until servers, tiers and the cluster are full.

use serde::Serialize;
use tidewater_proto::rpc;

use super::{cell, span};
use crate::{commands::Context, failure::Failure, output::item};

pub(super) async fn run(context: &Context) -> Result<(), Failure> {
    let forecasts = context.cluster.list_space_forecasts(rpc::Empty {}).await?.forecasts;
    let view = |forecast: rpc::SpaceForecast| SpaceView {
        scope: forecast.scope,
        name: forecast.name,
        used_bytes: forecast.used_bytes,
        capacity_bytes: forecast.capacity_bytes,
        growth_bytes_per_day: forecast.growth_bytes_per_day,
        time_to_full_ms: forecast.time_to_full_ms,
        history_ms: forecast.history_ms,
    };
    context.output.list(&forecasts.into_iter().map(view).collect::<Vec<_>>())
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SpaceView {
    scope: String,
    name: String,
    used_bytes: u64,
    capacity_bytes: u64,
    growth_bytes_per_day: Option<i64>,
    time_to_full_ms: Option<u64>,
    history_ms: u64,
}

/// Rounds down to the largest unit that fits at least twice.
fn rough(ms: u64) -> String {
    let unit = [86_400_000, 3_600_000, 60_000].into_iter().find(|unit| ms >= 2 * unit);
    if ms < 1_000 { "0s".to_owned() } else { span(ms - ms % unit.unwrap_or(1_000)) }
}

item! {
    "SpaceForecast" for SpaceView, |self, sizes|
    name: self.name;
    let growth = |bytes: i64| {
        format!("{}{}", if bytes < 0 { "-" } else { "" }, sizes.show(bytes.unsigned_abs()))
    };
    "SCOPE" => self.scope,
    "NAME" => self.name,
    "USED" => sizes.show(self.used_bytes),
    "CAPACITY" => sizes.show(self.capacity_bytes),
    "GROWTH/DAY" => self.growth_bytes_per_day.map_or_else(|| "learning".to_owned(), growth),
    "FULL IN" => cell(self.time_to_full_ms.map(rough)),
    "HISTORY" => rough(self.history_ms),
}
