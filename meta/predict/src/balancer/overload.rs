//! Finds a server's next overload.

use std::ops::Range;

use super::{
    table::{Table, Weights, highest},
    timeline::PAYBACK_STEPS,
};

/// What suggests that an overload will come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Basis {
    /// The forecast of the coming steps.
    Forecast,
    /// Most earlier cycles had an overload at the same phase.
    Rhythm,
    /// Most earlier cycles had an overload, at different phases. Its time is a guess.
    Bursts,
}

/// A coming overload of one server.
#[derive(Clone, Debug)]
pub(super) struct Overload {
    pub(super) server: usize,
    pub(super) basis: Basis,
    /// The steps from its start over which a move must pay off.
    pub(super) steps: Range<usize>,
    /// The slots of those steps.
    pub(super) window: Weights,
    /// The highest utilisation in the window, before any relief.
    pub(super) utilisation: f32,
    /// The newest measurement is already above the limit.
    pub(super) has_begun: bool,
}

impl Table<'_> {
    /// Returns the first overload of `server` in the forecast steps.
    pub(super) fn forecast_overload(&self, server: usize) -> Option<Overload> {
        let row = self.row(server);
        let near = self.timeline.near;
        let first = (1..=near).find(|&step| row[step] > self.limit(server));
        let first = first.into_iter().chain(self.strained(server)).min()?;
        Some(self.overload(server, Basis::Forecast, first..(first + PAYBACK_STEPS).min(near + 1)))
    }

    /// Returns the first overload of `server` in the coming period.
    pub(super) fn next_overload(&self, server: usize) -> Option<Overload> {
        let forecast = self.forecast_overload(server);
        if forecast.is_some() || self.peak(server) <= self.limit(server) {
            return forecast;
        }
        let timeline = self.timeline;
        let row = self.row(server);
        let starts = || (0..timeline.cycle_slots()).map(|i| 1 + i * timeline.stride);
        let loads = |step| timeline.cycle_slots_at(step).map(|slot| row[slot]);
        let recurs = |&step: &usize| {
            crate::median(&mut loads(step).collect::<Vec<_>>()) > Some(self.limit(server))
        };
        let (basis, first) = if let Some(step) = starts().find(recurs) {
            (Basis::Rhythm, step)
        } else {
            let worst = starts().max_by(|&a, &b| highest(loads(a)).total_cmp(&highest(loads(b))));
            (Basis::Bursts, worst?)
        };
        Some(self.overload(server, basis, first..first + PAYBACK_STEPS.max(timeline.stride)))
    }

    fn overload(&self, server: usize, basis: Basis, steps: Range<usize>) -> Overload {
        let seconds = self.timeline.step_seconds as f32;
        let row = self.row(server);
        let window = if basis == Basis::Forecast {
            Weights::of(steps.clone().map(|step| (step, seconds)))
        } else {
            let share = seconds / self.timeline.cycle_slots_at(1).count() as f32;
            let slots = steps.clone().flat_map(|step| self.timeline.cycle_slots_at(step));
            Weights::of(slots.map(|slot| (slot, share)))
        };
        let utilisation = highest(window.slots().map(|slot| row[slot]));
        let has_begun = steps.start == 1 && row[0] > self.limit(server);
        Overload { server, basis, steps, window, utilisation, has_begun }
    }
}
