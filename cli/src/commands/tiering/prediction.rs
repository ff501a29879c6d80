//! What the prediction of reads has done for a volume.

use serde::Serialize;
use tidewater_proto::rpc;

use crate::output::{Item, Sizes};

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

impl Item for PredictionRow<'_> {
    const KIND: &'static str = "VolumePrediction";
    const COLUMNS: &'static [&'static str] =
        &["VOLUME", "GUESSED CHUNKS", "READS SERVED EARLY", "WASTED", "TIME SAVED"];

    fn name(&self) -> String {
        self.0.to_owned()
    }

    fn cells(&self, _: Sizes) -> Vec<String> {
        let PredictionView { promotions, early_reads, wasted_promotions, saved_ms } = self.1;
        let mut cells = vec![self.name()];
        cells.extend([promotions, early_reads, wasted_promotions].map(|count| count.to_string()));
        cells.push(format!("{:.1}s", saved_ms as f64 / 1e3));
        cells
    }
}
