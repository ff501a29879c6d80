//! Compares migration policies on simulated servers that carry the last 40 % of a trace.
//!
//! Each program is one volume. Its load keeps the trace's shape and gets a random magnitude. A move
//! takes the long horizon (normally an hour), the planner runs twice in that time and may start two
//! moves each time, and the cooldown is twice that time.

use rand::{Rng, SeedableRng, rngs::StdRng};
use serde::Serialize;

use super::{Trace, training_steps};
use crate::{
    affinity::{Affinity, HeatScale},
    forecast::{Engine, Quantiles, SeriesKey},
    mean,
    planner::{Cluster, Demand, Policy, Server, Share, UTILISATION_MAX, Volume, plan},
};

/// The number of servers, and the ratio of a server's SLO limit to its mean load.
const CLUSTERS: [(usize, f64); 4] = [(6, 1.3), (6, 1.6), (10, 1.6), (10, 2.0)];
const SEEDS: u64 = 12;
const VOLUMES_MAX: usize = 200;
const ROUNDS_MAX: usize = 1000;
/// A move takes two rounds, and must pay off within the following four.
const MOVE_ROUNDS: usize = 2;
const PAYBACK_ROUNDS: usize = 4;
const HORIZON_ROUNDS: usize = MOVE_ROUNDS + PAYBACK_ROUNDS;

/// One policy's results, averaged over all simulated clusters and seeds.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct PolicyRow {
    /// `none`, `reactive`, `predictive` or `oracle`.
    pub policy: &'static str,
    /// Server-minutes above the SLO limit per day.
    pub violation_minutes_per_day: f64,
    /// Migrations per day.
    pub moves_per_day: f64,
    /// The share of runs with fewer violations than the reactive policy.
    pub wins_over_reactive: f64,
}

#[derive(Clone, Copy, PartialEq)]
enum Strategy {
    None,
    Reactive,
    Predictive,
    Oracle,
}

const STRATEGIES: [(Strategy, &str); 4] = [
    (Strategy::None, "none"),
    (Strategy::Reactive, "reactive"),
    (Strategy::Predictive, "predictive"),
    (Strategy::Oracle, "oracle"),
];

struct Workload {
    /// The series that add up to the load.
    series: Vec<usize>,
    training_mean: f32,
    /// The load at each simulated step. A gap carries no load.
    actual: Vec<f32>,
    /// The forecast made in each round, with one entry per later round.
    demands: Vec<Demand>,
}

/// Collects the forecasts once, for all runs.
pub(super) struct Recording {
    workloads: Vec<Workload>,
    first_step: usize,
    rounds: usize,
    round_steps: usize,
    round_seconds: f64,
}

impl Recording {
    pub(super) fn new(trace: &Trace) -> Self {
        let first_step = training_steps(trace.steps());
        let round_steps = trace.lead_steps().div_ceil(MOVE_ROUNDS);
        let rounds = ((trace.steps() - first_step) / round_steps).min(ROUNDS_MAX);
        let indices: Vec<_> = (0..trace.series.len()).collect();
        let programs =
            indices.chunk_by(|&a, &b| trace.series[a].program == trace.series[b].program);
        let workload = |all: &[usize]| {
            let named = |word| -> Vec<_> {
                all.iter().copied().filter(|&i| trace.series[i].metric.contains(word)).collect()
            };
            let io = ["ops", "disk"].into_iter().map(named).find(|series| !series.is_empty());
            let series = io.unwrap_or(vec![all[0]]);
            let load =
                |step| series.iter().filter_map(|&i| trace.series[i].at(step)).reduce(|a, b| a + b);
            let training_mean = mean((0..first_step).filter_map(load));
            let steps = first_step..first_step + rounds * round_steps;
            let usable =
                training_mean > 0.0 && 2 * steps.clone().filter_map(load).count() > steps.len();
            let actual = steps.map(|step| load(step).unwrap_or(0.0)).collect();
            usable.then_some(Workload { series, training_mean, actual, demands: Vec::new() })
        };
        let workloads = programs.filter_map(workload).take(VOLUMES_MAX).collect();
        let round_seconds = trace.step.as_secs_f64() * round_steps as f64;
        Self { workloads, first_step, rounds, round_steps, round_seconds }
    }

    pub(super) fn capture(&mut self, step: usize, engine: &Engine) {
        let stride = self.round_steps;
        let Some(offset) = step.checked_sub(self.first_step) else { return };
        if offset % stride != 0 || offset / stride >= self.rounds {
            return;
        }
        for workload in &mut self.workloads {
            let views = workload.series.iter().filter_map(|&index| engine.view(index as SeriesKey));
            let parts = views.map(|view| Demand::of(&view, HORIZON_ROUNDS * stride, stride.min(3)));
            let total = parts.fold(Demand::default(), |total, part| total.combined(&part, 1.0));
            let forecast = (1..=HORIZON_ROUNDS).map(|round| total.at(round * stride)).collect();
            workload.demands.push(Demand { forecast, ..total });
        }
    }

    pub(super) fn simulate(&self, progress: &mut dyn FnMut(f64)) -> Vec<PolicyRow> {
        if self.workloads.len() < 2 {
            return Vec::new();
        }
        let mut rows = STRATEGIES.map(|(_, policy)| PolicyRow { policy, ..PolicyRow::default() });
        let runs = (SEEDS as usize * CLUSTERS.len()) as f64;
        let days = runs * self.rounds as f64 * self.round_seconds / 86_400.0;
        let step_minutes = self.round_seconds / self.round_steps as f64 / 60.0;
        for seed in 0..SEEDS {
            for (servers, headroom) in CLUSTERS {
                let (cluster, factors) = self.cluster(servers, headroom, seed);
                let results =
                    STRATEGIES.map(|(strategy, _)| self.run(cluster.clone(), &factors, strategy));
                for (row, (violations, moves)) in rows.iter_mut().zip(results) {
                    row.violation_minutes_per_day += violations as f64 * step_minutes / days;
                    row.moves_per_day += moves as f64 / days;
                    row.wins_over_reactive +=
                        f64::from(violations < results[Strategy::Reactive as usize].0) / runs;
                }
            }
            progress((seed + 1) as f64 / SEEDS as f64);
        }
        rows.into()
    }

    /// Returns a cluster balanced by mean load, and the factor that scales each workload.
    fn cluster(&self, servers: usize, headroom: f64, seed: u64) -> (Cluster, Vec<f32>) {
        let (count, mut random) = (self.workloads.len(), StdRng::seed_from_u64(seed));
        let means: Vec<_> =
            (0..count).map(|_| 10_f32.powf(random.random_range(2.0..3.0))).collect();
        let mut loads = vec![0.0_f32; servers.min(count / 3).max(2)];
        let mut volumes = vec![Volume { bytes: 1, replicas: 1, ..Volume::default() }; count];
        let mut order: Vec<_> = (0..count).collect();
        order.sort_by(|&a, &b| means[b].total_cmp(&means[a]));
        for index in order {
            let server =
                (0..loads.len()).min_by(|&a, &b| loads[a].total_cmp(&loads[b])).unwrap_or(0);
            loads[server] += means[index];
            volumes[index].shares = Share::whole(&[server]);
        }
        let capacity = f64::from(mean(loads.iter().copied())) * headroom / UTILISATION_MAX;
        let server = |host| Server {
            host,
            capacity,
            free_bytes: count as u64,
            accepting: true,
            ..Server::default()
        };
        let factors = means.iter().zip(&self.workloads).map(|(mean, w)| mean / w.training_mean);
        (
            Cluster { servers: (0..loads.len() as u32).map(server).collect(), volumes },
            factors.collect(),
        )
    }

    /// Returns the server-steps in violation and the number of moves. The planner's clock counts rounds.
    fn run(&self, mut cluster: Cluster, factors: &[f32], strategy: Strategy) -> (usize, usize) {
        let policy = Policy {
            step_seconds: 1.0,
            horizon: HORIZON_ROUNDS,
            payback_steps: PAYBACK_ROUNDS,
            margin_steps: 1,
            bytes_per_second: 1.0 / MOVE_ROUNDS as f64,
            probation_seconds: 0.0,
            cooldown_seconds: 2 * MOVE_ROUNDS as u64,
            budget_bytes: 2,
            moves: 2,
            react_only: strategy == Strategy::Reactive,
        };
        let mut homes: Vec<_> =
            cluster.volumes.iter().map(|volume| volume.shares[0].server).collect();
        let mut arrivals = vec![None; homes.len()];
        let (mut violations, mut moves) = (0, 0);
        for round in 0..self.rounds {
            for (index, volume) in cluster.volumes.iter_mut().enumerate() {
                let Some(arrival) = arrivals[index] else { continue };
                volume.busy = round < arrival;
                if !volume.busy {
                    volume.rested_seconds = Some((round - arrival) as u64);
                    homes[index] = volume.shares[0].server;
                }
            }
            for step in round * self.round_steps..(round + 1) * self.round_steps {
                let mut loads = vec![0.0; cluster.servers.len()];
                for ((workload, factor), &home) in self.workloads.iter().zip(factors).zip(&homes) {
                    loads[home] += f64::from(workload.actual[step] * factor);
                }
                let limit = cluster.servers[0].capacity * UTILISATION_MAX;
                violations += loads.iter().filter(|&&load| load > limit).count();
            }
            if strategy == Strategy::None {
                continue;
            }
            self.inform(&mut cluster, factors, round, strategy);
            for proposal in plan(&cluster, &policy).proposals {
                cluster.volumes[proposal.volume].shares = Share::whole(&proposal.targets);
                arrivals[proposal.volume] = Some(round + MOVE_ROUNDS);
                moves += 1;
            }
        }
        (violations, moves)
    }

    /// Gives the planner the demands and scores that `strategy` knows in `round`.
    fn inform(&self, cluster: &mut Cluster, factors: &[f32], round: usize, strategy: Strategy) {
        for ((volume, workload), &factor) in
            cluster.volumes.iter_mut().zip(&self.workloads).zip(factors)
        {
            volume.demand = workload.demands[round].combined(&Demand::default(), factor);
            if strategy == Strategy::Reactive {
                volume.demand.forecast.clear();
            } else if strategy == Strategy::Oracle {
                let future = workload.actual.chunks(self.round_steps).skip(round + 1);
                for (forecast, steps) in volume.demand.forecast.iter_mut().zip(future) {
                    *forecast = Quantiles::point(factor * mean(steps.iter().copied()));
                }
            }
        }
        let peaks: Vec<_> = cluster.volumes.iter().map(|volume| volume.demand.peak()).collect();
        let scale = HeatScale::new(peaks.clone());
        for (volume, peak) in cluster.volumes.iter_mut().zip(peaks) {
            volume.affinity = Affinity { heat: scale.heat(peak), fit: 1.0, ..Affinity::default() };
        }
    }
}
