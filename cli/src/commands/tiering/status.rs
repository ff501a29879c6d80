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
    output::{Format, Item, Sizes, line},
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
    if output.format == Format::Table && !view.volumes.is_empty() {
        line("")?;
        output.list(&view.volumes)?;
    }
    let predicted = view.volumes.iter().filter(|volume| volume.heat.prediction.promotions > 0);
    let predicted: Vec<_> = predicted.map(|v| PredictionRow(&v.name, v.heat.prediction)).collect();
    if output.format == Format::Table && !predicted.is_empty() {
        line("")?;
        output.list(&predicted)?;
    }
    if output.format == Format::Table && !view.erasure.is_empty() {
        line("")?;
        output.list(&view.erasure)?;
    }
    Ok(())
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

impl Item for StatusView {
    const KIND: &'static str = "TierStatus";
    const COLUMNS: &'static [&'static str] = &["TIERS"];

    fn name(&self) -> String {
        self.tiers.iter().map(Item::name).collect::<Vec<_>>().join(",")
    }

    fn cells(&self, _: Sizes) -> Vec<String> {
        vec![self.name()]
    }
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

impl Item for TierView {
    const KIND: &'static str = "Tier";
    const COLUMNS: &'static [&'static str] =
        &["TIER", "USED", "CAPACITY", "HIT RATIO", "MOVES IN", "MOVES OUT"];

    fn name(&self) -> String {
        self.tier.clone()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        vec![
            self.name(),
            sizes.show(self.used_bytes),
            sizes.show(self.capacity_bytes),
            format!("{:.1}%", 100.0 * self.hit_ratio),
            self.moves_in.to_string(),
            self.moves_out.to_string(),
        ]
    }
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

impl Item for VolumeView {
    const KIND: &'static str = "VolumeTiers";
    const COLUMNS: &'static [&'static str] =
        &["VOLUME", "PROGRAM", "NVME", "SSD", "HDD", "HOT", "WARM", "COLD", "POLICY"];

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        let TierBytes { nvme, ssd, hdd } = self.heat.tier_bytes;
        let ClassBytes { hot, warm, cold } = self.heat.class_bytes;
        let program = self.program.as_deref().unwrap_or("-").to_owned();
        let mut cells = vec![self.name(), program];
        cells.extend([nvme, ssd, hdd, hot, warm, cold].map(|bytes| sizes.show(bytes)));
        cells.push(self.policy.text(sizes));
        cells
    }
}

#[derive(Serialize)]
struct ProgramView {
    name: String,
    #[serde(flatten)]
    heat: HeatView,
}
