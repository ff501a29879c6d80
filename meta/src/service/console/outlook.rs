//! The heat map of servers by time: utilisation from the history, then from the planner's forecast.

use std::{collections::BTreeMap, time::Duration};

use tidewater_predict::{balancer::HORIZON, forecast::Config};
use tidewater_proto::rpc;

use crate::{
    consensus::{Consensus, Reply},
    predictor::Predictor,
    telemetry::{self, Telemetry, history},
};

/// Columns on each side of the present.
const COLUMNS: u64 = 24;
const HOUR_MS: u64 = 3_600_000;

/// An hour if the forecasts cover a day. Otherwise the columns share the forecast horizon.
fn column_ms(step_ms: u64) -> u64 {
    let has_days = Config::new(Duration::from_millis(step_ms)).day.is_some();
    if has_days { HOUR_MS } else { step_ms * (HORIZON as u64).div_ceil(COLUMNS) }
}

/// The highest value in each column from `from_ms` on, or NaN. Each point has the start of its step.
fn highest(points: impl Iterator<Item = (u64, f32)>, from_ms: u64, column_ms: u64) -> Vec<f32> {
    let mut cells = vec![f32::NAN; COLUMNS as usize];
    for (time_ms, value) in points {
        let column = time_ms.checked_sub(from_ms).map(|after| (after / column_ms) as usize);
        if let Some(cell) = column.and_then(|column| cells.get_mut(column)) {
            *cell = cell.max(value);
        }
    }
    cells
}

pub(super) async fn get_outlook(
    consensus: &Consensus,
    telemetry: &Telemetry,
    predictor: &Predictor,
    _: rpc::Empty,
) -> Reply<rpc::ClusterOutlook> {
    consensus.linearized().await?;
    let step_ms = consensus.view().state.predict_settings().interval_ms;
    let time_ms = consensus.wall_ms();
    let column_ms = column_ms(step_ms);
    let present_ms = time_ms - time_ms % column_ms;
    let from_ms = present_ms.saturating_sub((COLUMNS - 1) * column_ms);
    let metric = "server_utilization".to_owned();
    let query = history::Query { metric, labels: Vec::new(), from_ms, to_ms: time_ms, step_ms };
    let (series, history_error) = match telemetry::query(consensus, telemetry, query).await {
        Ok(series) => (series, String::new()),
        Err(error) => (Vec::new(), error.to_string()),
    };
    let measured: BTreeMap<_, _> =
        series.iter().filter_map(|one| Some((one.labels.get("server")?, &one.points))).collect();
    let curves = predictor.curves();
    let state = &consensus.view().state;
    let servers = state.servers.iter().map(|(&id, _)| {
        let past = measured.get(&id.to_string()).copied().into_iter().flatten();
        let past = past.map(|&(start_ms, value)| (start_ms, value as f32));
        let coming = curves.of(id).filter(|&(start_ms, _)| start_ms + step_ms > time_ms);
        let coming = coming.map(|(start_ms, value)| (start_ms.max(present_ms), value));
        rpc::ServerHeat {
            server: id.0,
            measured: highest(past, from_ms, column_ms),
            forecast: highest(coming, present_ms, column_ms),
        }
    });
    let servers = servers.collect();
    Ok(rpc::ClusterOutlook { time_ms, column_ms, step_ms, servers, history_error })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn column_has_its_highest_step_and_stays_unknown_without_one() {
        let points = [(90, 9.0), (100, 0.2), (105, 0.5), (120, 0.0), (10_000, 9.0)];
        let cells = highest(points.into_iter(), 100, 10);
        assert_eq!(format!("{:?}", &cells[..4]), "[0.5, NaN, 0.0, NaN]");
        assert_eq!([300_000, 1_000].map(column_ms), [HOUR_MS, 2_000]);
    }
}
