//! Compares two rules for placing the segments of new volumes, on clusters in which nothing moves afterwards.
//!
//! The volumes arrive in random order during the training part, and the rest of the trace is measured.

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use super::{
    fleet::{HOT_SHARES, REPLICAS, Record},
    workload::{Rates, Workload},
};
use crate::planner::UTILISATION_MAX;

const SEGMENTS: usize = 32;
/// A cooler server is preferred only until it holds this share of a volume's segments.
const SETS_SHARE_MAX: f32 = 0.8;

/// How the servers of a new segment are ranked.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Rule {
    /// By their number of replicas.
    Space,
    /// By their present load and their peak of the last day, in the classes of the meta leader, and then as `Space`.
    Load,
}

#[derive(Clone, Default)]
struct Server {
    replicas: usize,
    primaries: usize,
    /// The shares of each volume's reads and writes that the server carries.
    shares: Vec<(usize, Rates)>,
}

impl Server {
    fn load(&self, workload: &Workload, step: usize) -> f32 {
        let of = |&(volume, [reads, writes]): &(usize, Rates)| {
            let rates = workload.volumes[volume][step];
            reads * rates[0] + writes * rates[1]
        };
        self.shares.iter().map(of).sum()
    }

    /// The class of the server's load at `step`. Zero is the coolest.
    fn pressure(&self, workload: &Workload, step: usize, limit: f32) -> usize {
        let day = (86_400.0 / workload.step.as_secs_f32()) as usize;
        let past = (step.saturating_sub(day)..=step).map(|step| self.load(workload, step));
        let heat = ((4.0 * past.fold(0.0, f32::max) / limit) as usize).saturating_sub(1);
        let quarter = (4.0 * UTILISATION_MAX as f32 * self.load(workload, step) / limit) as usize;
        heat.min(3).max(quarter.min(4))
    }
}

/// Returns the loads of `servers` that are overloaded above `limit`, after placement by `rule`.
pub(super) fn simulate(
    workload: &Workload,
    (servers, limit): (usize, f32),
    rule: Rule,
    seed: u64,
) -> Record {
    let mut random = StdRng::seed_from_u64(seed);
    let mut all = vec![Server::default(); servers];
    let mut volumes: Vec<_> = (0..workload.volumes.len()).collect();
    volumes.shuffle(&mut random);
    let training = workload.training_rounds() * workload.round_steps;
    for (arrived, &volume) in volumes.iter().enumerate() {
        let step = arrived * training / volumes.len();
        let pressure = |server: &Server| match rule {
            Rule::Space => 0,
            Rule::Load => server.pressure(workload, step, limit),
        };
        let pressures: Vec<_> = all.iter().map(pressure).collect();
        place(&mut all, &pressures, volume, &mut random);
    }
    let mut record = Record::default();
    let seconds = workload.step.as_secs_f32();
    for step in training..workload.rounds * workload.round_steps {
        record.add(all.iter().map(|server| server.load(workload, step)), seconds);
    }
    record
}

fn place(all: &mut [Server], pressures: &[usize], volume: usize, random: &mut StdRng) {
    let mut shares = [(1.0 - HOT_SHARES.iter().sum::<f32>()) / SEGMENTS as f32; SEGMENTS];
    shares.iter_mut().zip(HOT_SHARES).for_each(|(share, hot)| *share += hot);
    shares.shuffle(random);
    let highest = pressures.iter().copied().max().unwrap_or(0);
    let mut carried = vec![[0.0; 2]; all.len()];
    let mut held = vec![0_usize; all.len()];
    for (placed, share) in shares.into_iter().enumerate() {
        let mut order: Vec<_> = (0..all.len()).map(|at| (at, random.random::<u32>())).collect();
        let pressure = |at: usize| {
            let is_crowded = held[at] > 1 && held[at] as f32 > SETS_SHARE_MAX * placed as f32;
            if is_crowded { highest } else { pressures[at] }
        };
        order.sort_by_key(|&(at, tie)| (pressure(at), all[at].replicas, tie));
        order.truncate(REPLICAS);
        order.sort_by_key(|&(at, _)| (pressure(at), all[at].primaries));
        all[order[0].0].primaries += 1;
        carried[order[0].0][0] += share;
        for (at, _) in order {
            all[at].replicas += 1;
            held[at] += 1;
            carried[at][1] += share;
        }
    }
    all.iter_mut().zip(carried).for_each(|(server, shares)| server.shares.push((volume, shares)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_placement_stripes_evenly_and_load_placement_avoids_a_busy_server() {
        let replicas = |pressures: [usize; 6]| {
            let mut all = vec![Server::default(); 6];
            place(&mut all, &pressures, 0, &mut StdRng::seed_from_u64(1));
            let total = |kind: usize| all.iter().map(|s| s.shares[0].1[kind]).sum::<f32>();
            assert!((total(0) - 1.0).abs() < 1e-4 && (total(1) - 3.0).abs() < 1e-4);
            all.iter().map(|server| server.replicas).collect::<Vec<_>>()
        };
        assert_eq!(replicas([0; 6]), [16; 6]);
        let busy = replicas([2, 0, 0, 0, 0, 0]);
        assert!(busy[0] < 4, "{busy:?}");
    }
}
