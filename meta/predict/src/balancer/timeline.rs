//! The moments at which the planner weighs a placement, and each volume's load at those moments.
//!
//! | slots | load |
//! | --- | --- |
//! | 0 | the newest measurement |
//! | 1 to `near` | the forecast for each coming step |
//! | the rest | the coming period, once for each earlier cycle that it may repeat |
//!
//! Earlier cycles keep what a median loses: how peaks shift, and which volumes burst together.

use crate::{
    forecast::{Model, View},
    planner::Demand,
};

/// The number of steps that are forecast one by one.
pub const HORIZON: usize = 48;
/// The number of steps for which a load must last before the planning loop reacts to it.
pub const SUSTAIN: usize = 3;
/// The number of steps over which a timed move must pay off.
pub(super) const PAYBACK_STEPS: usize = 6;
/// Steps to leave between the end of a move and the peak.
pub(super) const MARGIN_STEPS: usize = 3;
/// The steps that every timed move is judged over, and that lasting moves must not overload.
pub(super) const IMMINENT_STEPS: usize = MARGIN_STEPS + PAYBACK_STEPS;
const CYCLES: usize = 3;
/// A longer period is pooled into this many slots.
const CYCLE_SLOTS_MAX: usize = 112;
/// The weight of a forecast step halves over this many steps.
const NEAR_HALF_LIFE: f32 = 12.0;

/// One volume's request rates.
#[derive(Clone, Debug, Default)]
pub struct Load {
    /// Reads in each slot of the timeline. Empty if the volume is idle.
    pub reads: Vec<f32>,
    /// Writes in each slot of the timeline. Empty if the volume is idle.
    pub writes: Vec<f32>,
    /// Reads and writes together with their uncertainty, for explanations.
    pub demand: Demand,
}

/// The slots of one planning round.
#[derive(Clone, Debug, PartialEq)]
pub struct Timeline {
    pub(super) step_seconds: f64,
    /// The number of forecast steps.
    pub(super) near: usize,
    /// The steps of the period that the remaining slots cover; 0 if forecasts are ignored.
    span: usize,
    /// Steps per slot in that period.
    pub(super) stride: usize,
    /// Steps per day, if the history can hold days.
    day: Option<usize>,
}

impl Timeline {
    /// A timeline that assumes that the present load lasts.
    pub fn reactive(step_seconds: f64) -> Self {
        Self { step_seconds, near: IMMINENT_STEPS, span: 0, stride: 1, day: None }
    }

    /// A timeline that covers the longest of `periods`. With a `day`, it covers at least that, and only
    /// periods of whole days count. Both are in steps.
    pub fn predictive(
        step_seconds: f64,
        day: Option<usize>,
        periods: impl IntoIterator<Item = usize>,
    ) -> Self {
        let periods = periods.into_iter().filter(|&period| follows_calendar(period, day));
        let span = periods.chain(day).max().unwrap_or(HORIZON).max(1);
        Self { step_seconds, near: HORIZON, span, stride: span.div_ceil(CYCLE_SLOTS_MAX), day }
    }

    /// The number of slots.
    pub fn slots(&self) -> usize {
        1 + self.near + CYCLES * self.cycle_slots()
    }

    /// The steps of the period for which placements are chosen, unless forecasts are ignored.
    pub fn period(&self) -> Option<usize> {
        (self.span > 0).then_some(self.span)
    }

    pub(super) fn cycle_slots(&self) -> usize {
        self.span.div_ceil(self.stride)
    }

    /// The first step that `slot` stands for, where 0 is the step that has just ended.
    pub fn step_of(&self, slot: usize) -> usize {
        match slot.checked_sub(1 + self.near) {
            Some(far) => 1 + far % self.cycle_slots() * self.stride,
            None => slot,
        }
    }

    /// The slot of each cycle that covers `step`, which is at least 1.
    pub(super) fn cycle_slots_at(&self, step: usize) -> impl Iterator<Item = usize> + use<> {
        let first = 1 + self.near;
        let length = self.cycle_slots();
        let phase = (step - 1) % self.span.max(1) / self.stride;
        (0..if length > 0 { CYCLES } else { 0 }).map(move |cycle| first + cycle * length + phase)
    }

    /// The seconds that each slot stands for when a placement must hold for the whole period.
    pub(super) fn weights(&self) -> Vec<f32> {
        let step = self.step_seconds as f32;
        let weight = |slot: usize| match slot {
            0 => 0.0,
            _ if slot <= self.near => step * (-((slot - 1) as f32) / NEAR_HALF_LIFE).exp2(),
            _ => step * self.stride as f32 / CYCLES as f32,
        };
        (0..self.slots()).map(weight).collect()
    }

    /// The load of a volume whose rates stay as they are.
    pub fn steady(&self, reads: f32, writes: f32) -> Load {
        let total = reads + writes;
        let demand = Demand { latest: total, sustained: total, forecast: Vec::new() };
        Load { reads: vec![reads; self.slots()], writes: vec![writes; self.slots()], demand }
    }

    /// The load of a volume from the series of its reads and writes, and their [`Demand::of`].
    pub fn project(&self, series: [(&View<'_>, &Demand); 2]) -> Load {
        let [reads, writes] = series.map(|(view, demand)| self.path(view, demand));
        let mut demand = series[0].1.combined(series[1].1, 1.0);
        if self.span == 0 {
            demand.forecast.clear();
        }
        Load { reads, writes, demand }
    }

    fn path(&self, view: &View<'_>, demand: &Demand) -> Vec<f32> {
        // Beyond the end of any forecast lies the sustained level.
        let at = |step| demand.at(if self.span == 0 && step > 0 { usize::MAX } else { step }).p50;
        let mut path: Vec<_> = (0..=self.near).map(at).collect();
        if self.span == 0 {
            return path;
        }
        let own = view.period().filter(|&period| follows_calendar(period, self.day));
        let period = own.or(self.day).unwrap_or(self.span);
        let history = view.history(CYCLES * period);
        let earlier = |cycle: usize, step: usize| {
            let age = (cycle + 1) * period - 1 - (step - 1) % period;
            history.len().checked_sub(age + 1).and_then(|index| history[index])
        };
        if view.period() == Some(period) && history.len() >= 2 * period {
            // A peak under way is not expected to outlast the earlier ones. Only the load beyond them persists.
            let usual = |step| (0..CYCLES).filter_map(|c| earlier(c, step)).fold(0.0, f32::max);
            let ages = period..period + SUSTAIN;
            let then = ages.filter_map(|age| history[history.len().checked_sub(age + 1)?]);
            let surplus = (demand.sustained - then.fold(0.0, f32::max)).max(0.0);
            for (step, load) in path.iter_mut().enumerate().skip(1) {
                let is_flat = matches!(view.leader(step), Model::Last | Model::Smoothing);
                if is_flat || step > IMMINENT_STEPS {
                    *load = load.min(usual(step) + surplus);
                }
            }
        }
        for cycle in 0..CYCLES {
            for first in (1..=self.span).step_by(self.stride) {
                let steps = first..(first + self.stride).min(self.span + 1);
                path.push(steps.filter_map(|step| earlier(cycle, step)).fold(0.0, f32::max));
            }
        }
        path
    }
}

/// Among many irregular series, some always show a period by chance. Repeating each at its own period would
/// combine bursts that never met, so earlier cycles are whole days. The forecast steps follow any period.
fn follows_calendar(period: usize, day: Option<usize>) -> bool {
    day.is_none_or(|day| period.is_multiple_of(day))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_periods_of_whole_days_lengthen_the_timeline() {
        let span = |day, periods: [usize; 2]| Timeline::predictive(1800.0, day, periods).period();
        assert_eq!(span(Some(48), [12, 92]), Some(48));
        assert_eq!(span(Some(48), [336, 350]), Some(336));
        assert_eq!(span(None, [12, 92]), Some(92));
    }
}
