//! What the prediction of reads has done for a volume.

use serde::Serialize;
use tidewater_proto::rpc;

use crate::output::item;

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PredictionView {
    pub(super) promotions: u64,
    early_reads: u64,
    wasted_promotions: u64,
    saved_ms: u64,
}

impl PredictionView {
    pub(super) fn of(heat: &rpc::VolumeHeat) -> Self {
        Self {
            promotions: heat.guessed_chunks,
            early_reads: heat.early_reads,
            wasted_promotions: heat.wasted_chunks,
            saved_ms: (heat.saved_seconds * 1e3) as u64,
        }
    }
}

/// A row of the table in `tier status`.
#[derive(Serialize)]
pub(super) struct PredictionRow<'a>(pub(super) &'a str, pub(super) PredictionView);

item! {
    "VolumePrediction" for PredictionRow<'_>, |self, _|
    name: self.0;
    "VOLUME" => self.0,
    "GUESSED CHUNKS" => self.1.promotions,
    "READS SERVED EARLY" => self.1.early_reads,
    "WASTED" => self.1.wasted_promotions,
    "TIME SAVED" => format!("{:.1}s", self.1.saved_ms as f64 / 1e3),
}
