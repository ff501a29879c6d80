//! `tidewater tier status`.

use serde::Serialize;
use tidewater_proto::{geometry::CHUNK_BYTES, rpc};

use super::{
    ClassBytes, TierBytes,
    policy::PolicyView,
    prediction::{PredictionRow, PredictionView},
    tier_name,
};
use crate::{
    commands::{
        Context,
        erasure::{self, CodingView},
    },
    failure::Failure,
    output::{Item, item},
};

pub(super) async fn run(context: &Context) -> Result<(), Failure> {
    let status = context.cluster.get_tier_status(rpc::Empty {}).await?;
    let counters = |usage: &rpc::TierUsage| usage.counters.unwrap_or_default();
    let recent: f64 = status.tiers.iter().map(|usage| counters(usage).recent_accesses).sum();
    let tier = |usage: &rpc::TierUsage| {
        let rpc::TierCounters { accesses, recent_accesses, moves_in, moves_out } = counters(usage);
        TierView {
            tier: tier_name(usage.tier()),
            capacity_bytes: usage.capacity_bytes,
            used_bytes: usage.used_bytes,
            hit_ratio: share(recent_accesses, recent),
            accesses,
            moves_in,
            moves_out,
        }
    };
    let volume = |volume: rpc::VolumeTierStatus| VolumeView {
        name: volume.name,
        program: Some(volume.program).filter(|program| !program.is_empty()),
        policy: PolicyView::of(volume.policy),
        heat: HeatView::of(volume.heat),
    };
    let program =
        |p: rpc::ProgramTierStatus| ProgramView { name: p.name, heat: HeatView::of(p.heat) };
    let view = StatusView {
        tiers: status.tiers.iter().map(tier).collect(),
        volumes: status.volumes.into_iter().map(volume).collect(),
        programs: status.programs.into_iter().map(program).collect(),
        erasure: erasure::views(context, "").await?,
    };
    let output = context.output;
    if output.format.is_json() {
        return output.one(&view);
    }
    output.list(&view.tiers)?;
    output.section(&view.volumes)?;
    let predicted = view.volumes.iter().filter(|volume| volume.heat.prediction.promotions > 0);
    let predicted: Vec<_> = predicted.map(|v| PredictionRow(&v.name, v.heat.prediction)).collect();
    output.section(&predicted)?;
    output.section(&view.erasure)
}

fn share(part: f64, whole: f64) -> f64 {
    if whole > 0.0 { (part / whole * 1e4).round() / 1e4 } else { 0.0 }
}

#[derive(Serialize)]
struct StatusView {
    tiers: Vec<TierView>,
    volumes: Vec<VolumeView>,
    programs: Vec<ProgramView>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    erasure: Vec<CodingView>,
}

item! {
    "TierStatus" for StatusView, |self, _|
    name: self.tiers.iter().map(Item::name).collect::<Vec<_>>().join(",");
    "TIERS" => self.name(),
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TierView {
    tier: String,
    capacity_bytes: u64,
    used_bytes: u64,
    hit_ratio: f64,
    accesses: u64,
    moves_in: u64,
    moves_out: u64,
}

item! {
    "Tier" for TierView, |self, sizes|
    name: self.tier;
    "TIER" => self.tier,
    "USED" => sizes.show(self.used_bytes),
    "CAPACITY" => sizes.show(self.capacity_bytes),
    "HIT RATIO" => format!("{:.1}%", 100.0 * self.hit_ratio),
    "MOVES IN" => self.moves_in,
    "MOVES OUT" => self.moves_out,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct HeatView {
    tier_bytes: TierBytes,
    class_bytes: ClassBytes,
    accesses: f64,
    read_ratio: f64,
    sequential_ratio: f64,
    misplaced_bytes: u64,
    prediction: PredictionView,
}

impl HeatView {
    fn of(heat: Option<rpc::VolumeHeat>) -> Self {
        let heat = heat.unwrap_or_default();
        Self {
            tier_bytes: TierBytes::of(&heat.tier_chunks),
            class_bytes: ClassBytes::of(&heat.class_chunks),
            accesses: heat.accesses.round(),
            read_ratio: share(heat.reads, heat.accesses),
            sequential_ratio: share(heat.sequential, heat.accesses),
            misplaced_bytes: heat.misplaced_chunks.saturating_mul(CHUNK_BYTES),
            prediction: PredictionView::of(&heat),
        }
    }
}

#[derive(Serialize)]
struct VolumeView {
    name: String,
    program: Option<String>,
    policy: PolicyView,
    #[serde(flatten)]
    heat: HeatView,
}

item! {
    "VolumeTiers" for VolumeView, |self, sizes|
    name: self.name;
    "VOLUME" => self.name,
    "PROGRAM" => self.program.as_deref().unwrap_or("-"),
    "NVME" => sizes.show(self.heat.tier_bytes.nvme),
    "SSD" => sizes.show(self.heat.tier_bytes.ssd),
    "HDD" => sizes.show(self.heat.tier_bytes.hdd),
    "HOT" => sizes.show(self.heat.class_bytes.hot),
    "WARM" => sizes.show(self.heat.class_bytes.warm),
    "COLD" => sizes.show(self.heat.class_bytes.cold),
    "POLICY" => self.policy.text(sizes),
}

#[derive(Serialize)]
struct ProgramView {
    name: String,
    #[serde(flatten)]
    heat: HeatView,
}
