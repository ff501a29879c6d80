//! The handler for forecasts of used space.

use std::sync::Arc;

use tidewater_proto::rpc;

use crate::{
    consensus::{Consensus, Reply},
    health::space::{Scope, Usage},
    reports::Fleet,
};

const DAY_MS: f64 = 86_400_000.0;

pub(super) async fn list_space_forecasts(
    consensus: &Consensus,
    fleet: &Fleet,
    _: rpc::Empty,
) -> Reply<rpc::ListSpaceForecastsReply> {
    consensus.linearized().await?;
    let map = Arc::clone(&fleet.overview().forecasts.space);
    let forecast = |(scope, &usage): (&Scope, &Usage)| {
        let (kind, name) = scope.labels();
        rpc::SpaceForecast {
            scope: kind.to_owned(),
            name,
            used_bytes: usage.used_bytes,
            capacity_bytes: usage.capacity_bytes,
            growth_bytes_per_day: usage.growth.map(|g| (g * DAY_MS / map.hour_ms as f64) as i64),
            time_to_full_ms: map.time_to_full(usage).map(|time| time.as_millis() as u64),
            history_ms: usage.hours as u64 * map.hour_ms,
        }
    };
    Ok(rpc::ListSpaceForecastsReply { forecasts: map.usages.iter().map(forecast).collect() })
}
