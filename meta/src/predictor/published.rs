//! The scores and peaks that other tasks read without waiting for the models. Every displayed score comes from here.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use tidewater_proto::ids::{SegmentId, VolumeId};

use super::models::Models;
use crate::{
    predict::affinity::{Affinity, HeatScale},
    telemetry::Frame,
};

/// A segment takes part in its volume's peak if it is expected to receive this share of the requests.
const SHARE_MIN: f32 = 0.005;

#[derive(Debug, Default)]
pub(super) struct Published {
    /// The terms of each volume's score, and the start of its next peak.
    pub(super) volumes: BTreeMap<VolumeId, (Affinity, Option<Instant>)>,
    pub(super) programs: BTreeMap<String, f32>,
    /// The segments that a peak will reach, with its start. A peak that has begun is not listed.
    pub(super) coming: Vec<(SegmentId, Instant)>,
}

impl Published {
    pub(super) fn of(models: &Models) -> Self {
        let now = Instant::now();
        let step = Duration::from_millis(models.interval_ms);
        let volumes = models.volumes.iter().map(|(&id, volume)| {
            let peak = volume.outlook.peak_step.map(|n| now + step * n.saturating_sub(1) as u32);
            (id, (volume.outlook.affinity, peak))
        });
        let mut coming = Vec::new();
        for (&volume, model) in &models.volumes {
            let Some(steps @ 1..) = model.outlook.peak_step else { continue };
            let busy = model.outlook.segments.iter().filter(|(_, share)| *share >= SHARE_MIN);
            let start = now + step * (steps - 1) as u32;
            coming.extend(busy.map(|&(index, _)| (SegmentId { volume, index }, start)));
        }
        Self { volumes: volumes.collect(), programs: models.program_scores.clone(), coming }
    }

    /// Scores new volumes and their programs from one frame, because their first step may be minutes away.
    pub(super) fn add_newcomers(&mut self, frame: &Frame) {
        let rates = frame.volumes.values().map(|volume| volume.load.rates.iops() as f32);
        let scale = HeatScale::new(rates.collect());
        for (&id, volume) in &frame.volumes {
            let rates = volume.load.rates;
            if self.volumes.contains_key(&id) || rates.iops() <= 0.0 {
                continue;
            }
            let named = volume.programs.iter().filter(|(name, _)| !name.is_empty());
            let busiest = named.clone().map(|(_, rates)| rates.iops()).fold(0.0, f64::max);
            let affinity = Affinity {
                heat: scale.heat(rates.iops() as f32),
                fit: Affinity::fit_of((rates.bytes() / rates.iops()) as f32),
                persistence: 0.5,
                locality: (busiest / rates.iops()) as f32,
                resources: 0.0,
            };
            self.volumes.insert(id, (affinity, None));
            for (name, _) in named {
                self.programs.entry(name.clone()).or_insert(affinity.score());
            }
        }
    }
}
