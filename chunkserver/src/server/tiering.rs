//! Sends the shards' heat summaries to the metadata cluster, fits the heat classes to the shards' samples, and passes
//! the classes and the cluster's tiering rules to the shards.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tidewater_proto::{
    rpc,
    tiering::{TIERS, sum_cells, sum_volumes},
};
use tokio::time::{Instant, sleep};

use super::{HEARTBEAT, control_loop::ControlLoop, heartbeat};
use crate::{
    shard::{ShardCommand, TierSummary},
    store::Device,
    tiering::{self, Classes},
};

/// The interval between reports is one such period per [`VOLUMES_PER_PERIOD`] volumes, and at most [`PERIODS_MAX`] periods.
const PERIOD: Duration = Duration::from_secs(1);
const VOLUMES_PER_PERIOD: usize = 500;
const PERIODS_MAX: usize = 8;
/// Half-life of the access counts behind the hit ratio.
const RECENT_HALF_LIFE_SECONDS: f64 = 60.0;

/// The last report, for the metrics endpoint.
#[derive(Debug, Default)]
pub(super) struct LatestReport(Mutex<rpc::TierReport>);

impl LatestReport {
    pub(super) fn get(&self) -> rpc::TierReport {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Computes the recent access counts of `report` from the previous report's decayed counts, and stores `report`.
    fn replace(&self, report: &mut rpc::TierReport, elapsed: Duration) {
        let mut latest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let decay = (-elapsed.as_secs_f64() / RECENT_HALF_LIFE_SECONDS).exp2();
        for (tier, new) in report.counters.iter_mut().enumerate() {
            let old = latest.counters.get(tier).copied().unwrap_or_default();
            let added = new.accesses.saturating_sub(old.accesses);
            new.recent_accesses = old.recent_accesses * decay + added as f64;
        }
        latest.clone_from(report);
    }
}

/// Never returns. While the metadata cluster is unreachable, the shards keep their last rules.
pub(super) async fn relay(server: &ControlLoop) {
    let mut pause = HEARTBEAT;
    let mut reported_at = Instant::now();
    let mut maps = Vec::new();
    loop {
        sleep(pause).await;
        let Some(summaries) = server.ask(ShardCommand::TierReport).await else { continue };
        let mut report = merge(server, &summaries);
        server.tiering.replace(&mut report, reported_at.elapsed());
        reported_at = Instant::now();
        pause =
            PERIOD * report.volumes.len().div_ceil(VOLUMES_PER_PERIOD).clamp(1, PERIODS_MAX) as u32;
        let orders = match server.environment.control.report_tiers(report).await {
            Ok(orders) => orders,
            Err(error) => {
                tracing::debug!(%error, "cannot report tier usage");
                continue;
            }
        };
        if orders.maps != maps {
            // An operator is waiting for a heat map.
            maps.clone_from(&orders.maps);
            pause = Duration::ZERO;
        }
        let samples: Vec<_> = summaries.into_iter().flat_map(|shard| shard.samples).collect();
        let classes = if samples.is_empty() {
            Classes::default()
        } else {
            tokio::task::spawn_blocking(|| tiering::fit(samples)).await.unwrap_or_default()
        };
        let orders = Arc::new((orders, classes));
        // A shard whose channel is full gets the orders after the next report.
        server.broadcast(|| ShardCommand::TierOrders(Arc::clone(&orders)));
    }
}

fn merge(server: &ControlLoop, summaries: &[TierSummary]) -> rpc::TierReport {
    let shards = || summaries.iter().map(|shard| &shard.report);
    let mut counters = vec![rpc::TierCounters::default(); TIERS.len()];
    for shard in shards() {
        counters.iter_mut().zip(&shard.counters).for_each(|(sum, own)| sum.add(own));
    }
    let maps = || shards().flat_map(|shard| &shard.maps);
    let whole = |first: &rpc::HeatMap| {
        let key = (first.volume, first.cell_chunks);
        let parts: Vec<_> = maps().filter(|map| (map.volume, map.cell_chunks) == key).collect();
        let cells = sum_cells(parts.iter().flat_map(|map| &map.cells));
        (parts.len() == summaries.len()).then(|| rpc::HeatMap { cells, ..first.clone() })
    };
    let device = |device: &Device| rpc::DeviceUsage {
        server: server.id.0,
        device: Some(heartbeat::device(device)),
        draining: device.is_draining(),
        sick: false,
    };
    rpc::TierReport {
        server: server.id.0,
        counters,
        volumes: sum_volumes(shards().flat_map(|shard| &shard.volumes)).into_values().collect(),
        maps: shards().take(1).flat_map(|shard| &shard.maps).filter_map(whole).collect(),
        devices: server.stats.store.devices().iter().map(device).collect(),
        partial: shards().any(|shard| shard.partial),
    }
}
