//! The forecasters and the planner in a closed loop, on a noisy load.

use std::time::Duration;

use rand::{Rng, SeedableRng, rngs::StdRng, seq::index::sample};

use super::*;
use crate::{
    forecast::{Config, Engine, View},
    planner::Demand,
};

const VOLUMES: usize = 10;
const LEARNING_DAYS: usize = 3;
const DAYS: usize = 7;

/// Pairs of volumes peak together, with the two hot segments of each led by the same server.
fn fleet(random: &mut StdRng) -> Cluster {
    let volume = |number: usize| {
        let mut volume = Volume::default();
        for index in 0..12 {
            let servers = sample(random, 6, 3).into_iter().map(|server| server as u32);
            let mut members: Members = servers.collect();
            let home = number as u32 / 2;
            if index < 2 {
                let position = members.iter().position(|&server| server == home).unwrap_or(0);
                members.swap(0, position);
                members[0] = home;
            }
            let reads = if index < 2 { 0.45 } else { 0.01 };
            volume.segments.push(Segment {
                index,
                members,
                bytes: GIB,
                reads,
                ..Segment::default()
            });
        }
        volume
    };
    Cluster { volumes: (0..VOLUMES).map(volume).collect(), servers: servers(6) }
}

/// Returns the segments moved and the server-steps at saturation, for each day after learning.
fn run(seed: u64) -> Vec<(usize, usize)> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut cluster = fleet(&mut random);
    let config = Config { lstm_updates: 0, ..Config::new(Duration::from_secs(1)) };
    let mut engine = Engine::new(config);
    let mut days = vec![(0, 0); DAYS];
    (0..=VOLUMES as u64).for_each(|key| assert!(engine.track(key, [None; 3])));
    let mut shifts = [0; VOLUMES];
    for step in 0..DAYS * DAY {
        let rates: [f32; VOLUMES] = std::array::from_fn(|volume| {
            let phase = (step + DAY - 8 * (volume / 2)) % DAY;
            if phase == 0 {
                shifts[volume] = random.random_range(0..3);
            }
            let is_peak = (shifts[volume]..shifts[volume] + 10).contains(&phase);
            random.random_range(0.9..1.1) * if is_peak { 63.0 } else { 5.0 }
        });
        engine.observe(&|key| Some(rates.get(key as usize).copied().unwrap_or(0.0)));
        engine.train(&mut || true);
        engine.forecast();
        if step < LEARNING_DAYS * DAY - 1 {
            continue;
        }
        let views: Vec<_> = (0..=VOLUMES as u64).map(|key| engine.view(key).unwrap()).collect();
        let timeline = Timeline::predictive(1.0, None, views.iter().filter_map(View::period));
        let mut loads = [0.0; 6];
        for ((volume, view), rate) in cluster.volumes.iter_mut().zip(&views).zip(rates) {
            let demand = Demand::of(view, HORIZON, SUSTAIN);
            volume.load =
                timeline.project([(view, &demand), (&views[VOLUMES], &Demand::default())]);
            for segment in &volume.segments {
                loads[segment.members[0] as usize] += rate * segment.reads;
            }
        }
        let planned = plan(&cluster, &timeline, &policy());
        carry_out(&mut cluster, &planned);
        let (moved, saturated) = &mut days[((step + 1) / DAY).min(DAYS - 1)];
        *moved += planned.proposals.iter().map(|proposal| proposal.moves.len()).sum::<usize>();
        *saturated += loads.iter().filter(|&&load| load > 100.0).count();
    }
    days.split_off(LEARNING_DAYS)
}

#[test]
fn moves_stop_once_a_placement_holds_for_a_noisy_daily_load() {
    let runs: Vec<_> = (0..8).map(run).collect();
    println!("segments moved and saturated server-steps, by seed and day: {runs:?}");
    let first: usize = runs.iter().map(|days| days[0].0).sum();
    let later = || runs.iter().flat_map(|days| &days[1..]);
    assert!(first >= 8 * runs.len());
    assert_eq!(later().map(|day| day.1).sum::<usize>(), 0);
    let settled: usize = runs.iter().flat_map(|days| &days[2..]).map(|day| day.0).sum();
    assert!(20 * settled <= first, "{settled} segments moved after the second day");
}
