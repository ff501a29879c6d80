//! A shard's part of the server's tier report.

use std::collections::BTreeMap;

use tidewater_proto::{geometry::CHUNK_BYTES, ids::VolumeId, rpc};

use super::{Context, Tiering, key};
use crate::{
    replica::Replica,
    tiering::{Benefit, Census, Features, TIERS},
};

/// Chunks that one heat map examines per shard. Beyond that it samples, to bound the pause of the event loop.
const MAP_CHUNKS_MAX: u64 = 1 << 16;

/// A shard's heat and tier moves.
#[derive(Debug)]
pub struct TierSummary {
    /// The report, without the fields that describe the server.
    pub report: rpc::TierReport,
    /// A sample of the reused chunks, for fitting the classes.
    pub samples: Vec<Features>,
}

impl Tiering {
    pub(in crate::shard) fn summary(&self, cx: &Context<'_>) -> TierSummary {
        let policy = &self.policy;
        let moved = &self.moved;
        let counters = |tier: usize| rpc::TierCounters {
            accesses: policy.accesses()[tier],
            recent_accesses: 0.0,
            moves_in: moved.iter().map(|from| from[tier]).sum(),
            moves_out: moved[tier].iter().sum(),
        };
        let maps = self.maps.iter();
        let report = rpc::TierReport {
            counters: (0..TIERS).map(counters).collect(),
            volumes: policy
                .inventory
                .census()
                .map(|(id, census)| volume_heat(id, census, policy.benefit(id)))
                .collect(),
            maps: maps.map(|&(volume, cell)| self.heat_map(cx, volume, cell)).collect(),
            partial: policy.chunks.surveys() == 0,
            ..rpc::TierReport::default()
        };
        TierSummary { report, samples: policy.chunks.samples().to_vec() }
    }

    fn heat_map(&self, cx: &Context<'_>, volume: u64, cell_chunks: u64) -> rpc::HeatMap {
        let policy = &self.policy;
        let now = cx.uptime();
        let segment_chunks = cx.local.segment_bytes / CHUNK_BYTES;
        let led: Vec<_> = cx.replicas.of_volume(VolumeId(volume)).filter(|r| r.leads()).collect();
        let stride = (led.len() as u64 * segment_chunks).div_ceil(MAP_CHUNKS_MAX).max(1);
        let mut cells = BTreeMap::new();
        for segment in led.into_iter().map(Replica::segment) {
            for (chunk, accesses, tier, class) in
                policy.inventory.chunks(key(segment), stride as usize, now)
            {
                // Higher numbers are not part of the volume's address space.
                if u64::from(chunk) >= segment_chunks {
                    break;
                }
                let position = u64::from(segment.index) * segment_chunks + u64::from(chunk);
                let index = (position / cell_chunks.max(1)) as u32;
                let cell = cells.entry(index).or_insert_with(|| rpc::HeatCell {
                    index,
                    accesses: 0.0,
                    tier_chunks: vec![0; TIERS],
                    class_chunks: vec![0; 3],
                });
                cell.accesses += f64::from(accesses) * stride as f64;
                cell.class_chunks[class] += stride;
                if let Some(tier) = tier {
                    cell.tier_chunks[tier] += stride;
                }
            }
        }
        let cells = cells.into_values().collect();
        rpc::HeatMap { volume, cell_chunks, cells, ..rpc::HeatMap::default() }
    }
}

fn volume_heat(volume: u64, census: &Census, benefit: Benefit) -> rpc::VolumeHeat {
    rpc::VolumeHeat {
        volume,
        tier_chunks: census.tiers.into(),
        class_chunks: census.classes.into(),
        accesses: census.accesses,
        reads: census.reads,
        sequential: census.sequential,
        demand: census.demand,
        misplaced_chunks: census.misplaced,
        blocked_chunks: census.blocked,
        guessed_chunks: benefit.promotions,
        early_reads: benefit.early_reads,
        wasted_chunks: benefit.wasted,
        saved_seconds: benefit.saved.as_secs_f64(),
    }
}
