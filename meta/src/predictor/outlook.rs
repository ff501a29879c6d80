#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Derives each volume's demand, next peak and affinity score from the forecasts of its series.

use std::collections::BTreeMap;

use tidewater_predict::balancer::{HORIZON, SUSTAIN};
use tidewater_proto::numeric::{Rank, percentile};

use super::models::{Models, VolumeModel};
use crate::predict::{
    affinity::{Affinity, HeatScale, program_score},
    forecast::{Engine, INDICATORS, Model, SeriesKey, View},
    planner::{Demand, Hold},
};

/// The number of steps from which a volume's quiet level is taken.
const QUIET_STEPS: usize = 288;
/// A peak is at least this multiple of the quiet level.
const PEAK_FACTOR: f32 = 2.0;
/// A period is shown as a rhythm if the load in its busiest phase is this multiple of that in its quietest.
const RHYTHM_FACTOR: f32 = 1.25;

/// What is expected of one volume.
#[derive(Debug, Default)]
pub(crate) struct Outlook {
    pub(crate) demand: Demand,
    /// The demand of the reads and of the writes.
    pub(super) parts: [Demand; 2],
    pub(crate) affinity: Affinity,
    /// The first step of the next peak, where 0 is the step that has just ended.
    pub(crate) peak_step: Option<usize>,
    /// The period in steps of the busier of reads and writes.
    pub(crate) period: Option<usize>,
    /// That period, if it is a [`rhythm`].
    pub(crate) rhythm: Option<usize>,
    /// The leading model of that series at [`Models::REPORTED_HORIZON`].
    pub(crate) model: Option<Model>,
    /// The busiest segments with their expected shares of the requests.
    pub(super) segments: Vec<(u32, f32)>,
    /// Why the last planning round did not move the volume.
    pub(crate) hold: Option<Hold>,
}

/// The highest median of a series over the backtested horizons.
pub(crate) fn series_peak(engine: &Engine, key: SeriesKey) -> f32 {
    let Some(view) = engine.view(key) else { return 0.0 };
    engine.config().horizons.iter().map(|&steps| view.forecast(steps).p50).fold(0.0, f32::max)
}

/// The period of a series, unless its swing is negligible. Even the jitter of a constant load can repeat.
pub(crate) fn rhythm(view: &View<'_>) -> Option<usize> {
    view.period().filter(|&period| has_swing(&view.history(3 * period), period))
}

fn has_swing(history: &[Option<f32>], period: usize) -> bool {
    let typical = (0..period).filter_map(|phase| {
        let cycles = history.iter().skip(phase).step_by(period);
        percentile(&mut cycles.flatten().copied().collect::<Vec<_>>(), 50.0, Rank::Interpolated)
    });
    let (low, high) =
        typical.fold((f32::MAX, 0.0), |(low, high), load| (load.min(low), load.max(high)));
    high > RHYTHM_FACTOR * low
}

impl Models {
    /// Makes this step's forecasts and scores.
    pub(super) fn forecast(&mut self) {
        self.series.engine.forecast();
        self.update_outlooks();
    }

    /// Derives the outlooks and scores from the newest forecasts.
    pub(super) fn update_outlooks(&mut self) {
        for volume in self.volumes.values_mut() {
            volume.outlook = outlook(&self.series.engine, volume);
        }
        let heat = HeatScale::new(self.volumes.values().map(|v| v.outlook.demand.peak()).collect());
        let resources = self.resource_ranks();
        let mut by_program = BTreeMap::<String, Vec<_>>::new();
        for VolumeModel { profile, outlook, .. } in self.volumes.values_mut() {
            let peak = outlook.demand.peak();
            outlook.affinity.heat = heat.heat(peak);
            let rank = profile.program().and_then(|(name, _)| resources.get(name));
            outlook.affinity.resources = rank.copied().unwrap_or(0.0);
            for (name, share) in profile.programs() {
                let volumes = by_program.entry(name.to_owned()).or_default();
                volumes.push((outlook.affinity.score(), share * peak));
            }
        }
        let scores = by_program.into_iter().map(|(name, volumes)| (name, program_score(&volumes)));
        self.program_scores = scores.collect();
    }

    /// Ranks each program's forecast CPU, memory and network use among its peers, and averages the three ranks.
    fn resource_ranks(&self) -> BTreeMap<String, f32> {
        let peak = |key| series_peak(&self.series.engine, key);
        let peaks: Vec<_> = self.programs.values().map(|program| program.keys.map(peak)).collect();
        let scales: [_; INDICATORS] =
            std::array::from_fn(|i| HeatScale::new(peaks.iter().map(|peak| peak[i]).collect()));
        let rank = |peaks: &[f32; INDICATORS]| {
            let ranks = scales.iter().zip(peaks).map(|(scale, &peak)| scale.heat(peak));
            ranks.sum::<f32>() / INDICATORS as f32
        };
        self.programs.keys().cloned().zip(peaks.iter().map(rank)).collect()
    }

    /// The reads and writes of `volume` in up to `count` recent steps, oldest first.
    pub(crate) fn history(&self, volume: &VolumeModel, count: usize) -> Vec<Option<f32>> {
        history(&self.series.engine, volume, count)
    }
}

fn history(engine: &Engine, volume: &VolumeModel, count: usize) -> Vec<Option<f32>> {
    let of = |key| engine.view(key).map(|view| view.history(count)).unwrap_or_default();
    let [reads, writes] = volume.keys.map(|keys| keys.map(of)).unwrap_or_default();
    reads.into_iter().zip(writes).map(|(reads, writes)| Some(reads? + writes?)).collect()
}

/// Everything but the score terms that compare volumes.
fn outlook(engine: &Engine, volume: &VolumeModel) -> Outlook {
    let profile = &volume.profile;
    let mut outlook = Outlook {
        affinity: Affinity {
            fit: Affinity::fit_of(profile.request_bytes()),
            persistence: 0.5,
            locality: profile.program().map_or(0.0, |(_, share)| share),
            ..Affinity::default()
        },
        segments: profile.segments(),
        ..Outlook::default()
    };
    let Some([Some(reads), Some(writes)]) = volume.keys.map(|keys| keys.map(|k| engine.view(k)))
    else {
        let sustained = profile.recent.iter().map(|step| step.requests).fold(f32::MAX, f32::min);
        let latest = profile.recent[0].requests;
        outlook.demand = Demand { latest, sustained, forecast: Vec::new() };
        return outlook;
    };
    outlook.parts = [&reads, &writes].map(|view| Demand::of(view, HORIZON, SUSTAIN));
    outlook.demand = outlook.parts[0].combined(&outlook.parts[1], 1.0);
    let busier = if profile.write_fraction() > 0.5 { &writes } else { &reads };
    outlook.period = busier.period();
    outlook.rhythm = rhythm(busier);
    outlook.model = Some(busier.leader(Models::REPORTED_HORIZON));
    if let Some(regimes) = busier.regimes(Models::REPORTED_HORIZON) {
        outlook.affinity.persistence = 1.0 - regimes.idle;
    }
    let levels = history(engine, volume, QUIET_STEPS).into_iter().flatten().collect();
    outlook.peak_step = peak_step(&outlook.demand, levels);

    // A segment that is forecast to heat up weighs more than its past share.
    let peak = outlook.demand.peak().max(f32::MIN_POSITIVE);
    for (index, share) in &mut outlook.segments {
        if let Some(&(_, key)) = volume.segments.iter().find(|(other, _)| other == index) {
            *share = share.max((series_peak(engine, key) / peak).min(1.0));
        }
    }
    outlook
}

/// The first step at which the load is nearer to its forecast maximum than to its quiet level.
fn peak_step(demand: &Demand, mut levels: Vec<f32>) -> Option<usize> {
    levels.sort_unstable_by(f32::total_cmp);
    let quiet = *levels.get(levels.len() / 5)?;
    let peak = demand.peak();
    let is_high = |step: &usize| demand.at(*step).p50 >= f32::midpoint(quiet, peak);
    (0..=HORIZON).find(is_high).filter(|_| peak >= (PEAK_FACTOR * quiet).max(1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_repeating_jitter_of_a_constant_load_is_no_rhythm() {
        for (high, expected) in [(103.0, false), (150.0, true)] {
            let load = |step| Some(if step % 24 == 5 { high } else { 100.0 });
            let mut history: Vec<_> = (0..72).map(load).collect();
            history[0] = Some(0.0);
            assert_eq!(has_swing(&history, 24), expected);
        }
    }
}
