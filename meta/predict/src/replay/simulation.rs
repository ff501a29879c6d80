//! Compares balancing policies on simulated clusters that carry the last 40 % of a trace.
//!
//! Every policy runs on the same layouts with the same servers. `docs/reference/replay.md` states the method.

use serde::Serialize;

use super::{
    fleet::{DAY_SECONDS, Fleet, Record},
    placement::{self, Rule},
    strategy::{Basis, Observer, Strategy},
    workload::Workload,
};

const VOLUMES_PER_SERVER: usize = 6;
const SERVERS_MIN: usize = 6;
const LAYOUTS_MIN: usize = 4;
const LAYOUTS_MAX: usize = 24;
/// Placement alone is quick to simulate, and its results vary more.
const PLACEMENT_LAYOUTS: usize = 48;
/// Bounds the running time: the product of layouts, volumes and rounds.
const WORK: usize = 400_000;
/// Servers are sized for overload in this share of their time.
const OVERLOAD_SHARE: f64 = 0.01;
/// Keeps the limit below that load, or a peak that always has the same height would overload nothing.
const UNDERSIZE: f32 = 0.99;

/// One policy's results in the fleet simulation, averaged over all layouts.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct FleetRow {
    /// `striped`, `reactive`, `predictive`, `oracle` or `proximity`; for placement, `by-space` or `by-load`.
    pub policy: &'static str,
    /// The share of server time above the overload limit, from 0 to 1.
    pub overload_share: f64,
    /// The server capacity that is exceeded 1 % of the time, relative to that of the first row.
    pub capacity_needed: f64,
    /// Primaries handed over per day.
    pub handovers_per_day: f64,
    /// Bytes copied per day.
    pub bytes_per_day: f64,
}

/// The same results in the terms of the first release.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct PolicyRow {
    /// `none`, `reactive`, `predictive`, `oracle` or `proximity`.
    pub policy: &'static str,
    /// Server-minutes above the SLO limit per day.
    pub violation_minutes_per_day: f64,
    /// Migrations per day.
    pub moves_per_day: f64,
    /// The share of runs with fewer violations than the reactive policy.
    pub wins_over_reactive: f64,
}

/// What was simulated.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct FleetSetup {
    /// The number of servers.
    pub servers: usize,
    /// The number of volumes.
    pub volumes: usize,
    /// The number of random layouts that the results are averaged over.
    pub layouts: usize,
    /// The time between planning rounds.
    pub round_seconds: f64,
    /// The time that the results cover.
    pub measured_seconds: f64,
    /// The measurement with which `reactive` did best.
    pub reactive_basis: String,
}

pub(super) struct Results {
    pub(super) setup: FleetSetup,
    pub(super) fleet: Vec<FleetRow>,
    pub(super) migration: Vec<PolicyRow>,
    pub(super) placement: Vec<FleetRow>,
}

/// One strategy on every layout.
struct Arm {
    strategy: Strategy,
    fleets: Vec<Fleet>,
}

impl Arm {
    fn overloads(&self) -> impl Iterator<Item = f64> {
        self.fleets.iter().map(|fleet| fleet.record.share_above(fleet.limit))
    }

    fn mean(&self, figure: impl Fn(&Record) -> f64) -> f64 {
        self.fleets.iter().map(|fleet| figure(&fleet.record)).sum::<f64>()
            / self.fleets.len() as f64
    }

    fn overload(&self) -> f64 {
        self.overloads().sum::<f64>() / self.fleets.len() as f64
    }

    fn capacity(&mut self) -> f64 {
        let reached = |fleet: &mut Fleet| fleet.record.load_reached(OVERLOAD_SHARE) / fleet.limit;
        self.fleets.iter_mut().map(reached).map(f64::from).sum()
    }
}

pub(super) fn simulate(
    workload: &Workload,
    seed: u64,
    with_proximity: bool,
    progress: &mut dyn FnMut(f64),
) -> Results {
    let volumes = workload.volumes.len();
    let servers = (volumes / VOLUMES_PER_SERVER).max(SERVERS_MIN);
    let layouts = (WORK / (volumes * workload.rounds)).clamp(LAYOUTS_MIN, LAYOUTS_MAX);
    let seeds = (0..layouts as u64).map(|layout| (seed << 8) + layout);
    let fleets: Vec<_> = seeds.map(|seed| sized_fleet(workload, servers, seed)).collect();
    let arm = |strategy| Arm { strategy, fleets: fleets.clone() };
    let mut fixed = [Strategy::Striped, Strategy::Predictive, Strategy::Oracle].map(arm);
    let mut variants = Basis::ALL.map(Strategy::Reactive).map(arm);
    let mut proximity = with_proximity.then(|| Arm {
        strategy: Strategy::Predictive,
        fleets: fleets.iter().cloned().map(Fleet::with_proximity).collect(),
    });
    let mut arms: Vec<_> = fixed.iter_mut().chain(&mut variants).chain(&mut proximity).collect();
    run(workload, seed, &mut arms, progress);

    let rank = |arm: &Arm| (arm.overload(), arm.mean(|record| record.bytes as f64));
    let better =
        |best: (Arm, _), other: (Arm, _)| if rank(&other.0) < rank(&best.0) { other } else { best };
    let (reactive, basis) =
        variants.into_iter().zip(Basis::ALL).reduce(better).expect("there are variants");
    let round_seconds = workload.round().as_secs_f64();
    let setup = FleetSetup {
        servers,
        volumes,
        layouts,
        round_seconds,
        measured_seconds: (workload.rounds - workload.training_rounds()) as f64 * round_seconds,
        reactive_basis: basis.describe(),
    };
    let [striped, predictive, oracle] = fixed;
    let limit = crate::mean(fleets.iter().map(|fleet| fleet.limit));
    let placement = compare_placement(workload, (servers, limit), seed);
    let arms = [striped, reactive, predictive, oracle].into_iter().chain(proximity);
    results(setup, arms.collect(), placement)
}

fn compare_placement(workload: &Workload, size: (usize, f32), seed: u64) -> Vec<FleetRow> {
    let mut rows = [("by-space", Rule::Space), ("by-load", Rule::Load)].map(|(policy, rule)| {
        let mut row = FleetRow { policy, ..FleetRow::default() };
        for layout in 0..PLACEMENT_LAYOUTS as u64 {
            let mut record = placement::simulate(workload, size, rule, (seed << 8) + layout);
            row.overload_share += record.share_above(size.1) / PLACEMENT_LAYOUTS as f64;
            row.capacity_needed += f64::from(record.load_reached(OVERLOAD_SHARE));
        }
        row
    });
    let first = rows[0].capacity_needed;
    for row in &mut rows {
        row.capacity_needed = if first > 0.0 { row.capacity_needed / first } else { 1.0 };
    }
    rows.into()
}

/// Returns a layout whose servers are sized by the training part alone.
fn sized_fleet(workload: &Workload, servers: usize, seed: u64) -> Fleet {
    let round_seconds = workload.round().as_secs_f64();
    let mut fleet = Fleet::new(servers, workload.volumes.len(), round_seconds, seed);
    let mut trial = fleet.clone();
    for step in 0..workload.training_rounds() * workload.round_steps {
        trial.serve(&workload.at(step), workload.step.as_secs_f64(), false);
    }
    fleet.set_limit(UNDERSIZE * trial.record.load_reached(OVERLOAD_SHARE));
    fleet
}

/// The planners start in the last quarter of the training part, so that the results show a settled cluster.
fn run(workload: &Workload, seed: u64, arms: &mut [&mut Arm], progress: &mut dyn FnMut(f64)) {
    let mut observer = Observer::new(workload, seed);
    let measured = workload.training_rounds();
    for round in 0..workload.rounds {
        if round >= measured - measured / 4 {
            let steps: Vec<_> = workload.steps_of(round).map(|step| workload.at(step)).collect();
            for arm in &mut *arms {
                let outlook = observer.outlook(arm.strategy);
                for fleet in &mut arm.fleets {
                    if round == measured {
                        fleet.record = Record::default();
                    }
                    if let Some((timeline, loads)) = &outlook {
                        fleet.plan(timeline, loads);
                    }
                    for rates in &steps {
                        fleet.serve(rates, workload.step.as_secs_f64(), outlook.is_some());
                    }
                }
            }
        }
        observer.observe();
        progress((round + 1) as f64 / workload.rounds as f64);
    }
}

fn results(setup: FleetSetup, mut arms: Vec<Arm>, placement: Vec<FleetRow>) -> Results {
    let days = setup.measured_seconds / DAY_SECONDS;
    let capacities: Vec<_> = arms.iter_mut().map(Arm::capacity).collect();
    let mut fleet = Vec::new();
    let mut migration = Vec::new();
    let names = ["striped", "reactive", "predictive", "oracle", "proximity"];
    for ((arm, policy), capacity) in arms.iter().zip(names).zip(&capacities) {
        fleet.push(FleetRow {
            policy,
            overload_share: arm.overload(),
            capacity_needed: if capacities[0] > 0.0 { capacity / capacities[0] } else { 1.0 },
            handovers_per_day: arm.mean(|record| record.handovers as f64) / days,
            bytes_per_day: arm.mean(|record| record.bytes as f64) / days,
        });
        let wins = arm.overloads().zip(arms[1].overloads()).filter(|(own, other)| own < other);
        migration.push(PolicyRow {
            policy: if arm.strategy == Strategy::Striped { "none" } else { policy },
            violation_minutes_per_day: arm.overload() * setup.servers as f64 * DAY_SECONDS / 60.0,
            moves_per_day: arm.mean(|record| record.migrations as f64) / days,
            wins_over_reactive: wins.count() as f64 / setup.layouts as f64,
        });
    }
    Results { setup, fleet, migration, placement }
}
