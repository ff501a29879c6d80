//! The view of the load that each policy gives the planner.

use super::workload::{Rates, Workload};
use crate::{
    balancer::{HORIZON, Load, SUSTAIN, Timeline},
    forecast::{Config, Engine, INDICATORS, Quantiles, SeriesKey},
    mean,
    planner::Demand,
};

/// A source of loads for the planning loop.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Strategy {
    /// Nothing ever moves.
    Striped,
    Reactive(Basis),
    Predictive,
    /// The true future takes the place of the forecasts.
    Oracle,
}

/// The measurement that a reactive planner expects to last.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Basis {
    /// The lowest of the last few rounds, as with `--react-only`.
    Sustained,
    Latest,
    /// The mean of this many rounds.
    Mean(usize),
}

impl Basis {
    pub(super) const ALL: [Self; 4] =
        [Self::Sustained, Self::Latest, Self::Mean(SUSTAIN), Self::Mean(HORIZON)];

    pub(super) fn describe(self) -> String {
        match self {
            Self::Sustained => format!("the lowest load of the last {SUSTAIN} rounds"),
            Self::Latest => "the load of the last round".to_owned(),
            Self::Mean(rounds) => format!("the mean load of the last {rounds} rounds"),
        }
    }
}

/// Forecasts each volume's reads and writes, one round at a time, as a meta node does.
pub(super) struct Observer {
    engine: Engine,
    round_seconds: f64,
    /// Each volume's mean rates in every round. Only the oracle reads beyond `observed`.
    volumes: Vec<Vec<Rates>>,
    observed: usize,
}

impl Observer {
    pub(super) fn new(workload: &Workload, seed: u64) -> Self {
        let config = Config { seed, memory_bytes: usize::MAX, ..Config::new(workload.round()) };
        let rounds = |steps: &Vec<_>| steps.chunks(workload.round_steps).map(average).collect();
        Self {
            engine: Engine::new(config),
            round_seconds: workload.round().as_secs_f64(),
            volumes: workload.volumes.iter().map(rounds).collect(),
            observed: 0,
        }
    }

    /// Takes the measurements of the next round.
    pub(super) fn observe(&mut self) {
        let round = self.observed;
        // A volume's history starts with its first request.
        for (volume, _) in
            self.volumes.iter().enumerate().filter(|(_, v)| v[round][0] + v[round][1] > 0.0)
        {
            for key in keys(volume) {
                self.engine.track(key, [None; INDICATORS]);
            }
        }
        self.engine.observe(&|key| Some(self.volumes[key as usize / 2][round][key as usize % 2]));
        self.engine.train(&mut || true);
        self.engine.forecast();
        self.observed += 1;
    }

    /// Returns the planner's timeline and each volume's load, unless `strategy` never plans.
    pub(super) fn outlook(&self, strategy: Strategy) -> Option<(Timeline, Vec<Load>)> {
        let timeline = match strategy {
            Strategy::Striped => return None,
            Strategy::Reactive(_) => Timeline::reactive(self.round_seconds),
            Strategy::Predictive | Strategy::Oracle => {
                let all = (0..self.volumes.len()).flat_map(keys);
                let periods = all.filter_map(|key| self.engine.view(key)?.period());
                Timeline::predictive(self.round_seconds, self.engine.config().day, periods)
            }
        };
        let load = |volume| match strategy {
            Strategy::Reactive(Basis::Latest) => self.recent(&timeline, volume, 1),
            Strategy::Reactive(Basis::Mean(rounds)) => self.recent(&timeline, volume, rounds),
            Strategy::Oracle => self.future(&timeline, volume),
            _ => self.projected(&timeline, volume).unwrap_or_default(),
        };
        let loads = (0..self.volumes.len()).map(load).collect();
        Some((timeline, loads))
    }

    fn recent(&self, timeline: &Timeline, volume: usize, rounds: usize) -> Load {
        let first = self.observed.saturating_sub(rounds);
        let [reads, writes] = average(&self.volumes[volume][first..self.observed]);
        timeline.steady(reads, writes)
    }

    fn projected(&self, timeline: &Timeline, volume: usize) -> Option<Load> {
        let [reads, writes] = keys(volume).map(|key| self.engine.view(key));
        let views = [reads?, writes?];
        let horizon = if timeline.period().is_some() { HORIZON } else { 0 };
        let demands = views.each_ref().map(|view| Demand::of(view, horizon, SUSTAIN));
        Some(timeline.project([(&views[0], &demands[0]), (&views[1], &demands[1])]))
    }

    fn future(&self, timeline: &Timeline, volume: usize) -> Load {
        let rounds = &self.volumes[volume];
        // Nothing is measured beyond the end of the trace, so no load there is worth a move.
        let at = |step: usize| rounds.get(self.observed + step - 1).copied().unwrap_or_default();
        let slots = (0..timeline.slots()).map(|slot| at(timeline.step_of(slot)));
        let (reads, writes) = slots.map(|[reads, writes]| (reads, writes)).unzip();
        let total = |step| at(step).iter().sum();
        let forecast = (1..=HORIZON).map(|step| Quantiles::point(total(step))).collect();
        Load { reads, writes, demand: Demand { latest: total(0), sustained: total(0), forecast } }
    }
}

fn keys(volume: usize) -> [SeriesKey; 2] {
    [0, 1].map(|direction| 2 * volume as SeriesKey + direction)
}

fn average(steps: &[Rates]) -> Rates {
    [0, 1].map(|direction| mean(steps.iter().map(|rates| rates[direction])))
}
