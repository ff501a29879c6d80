//! A store under test, and the order in which stores take turns.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use tidewater_cli::cluster::{ClusterError, is_interrupted, wait_until};

use super::{Options, ceph::Ceph, child::Child, trickle::Trickle};
use crate::{
    fio::{Device, Job, Writes},
    machine::Probe,
    scene::Scene,
};

/// The machine is idle if it uses fewer cores than this during one window.
const IDLE_CORES: f64 = 0.35;
const IDLE_WINDOW: Duration = Duration::from_millis(300);
/// A background writer is under way once the servers have completed this many of its writes.
const WRITES_UNDER_WAY: f64 = 64.0;
const WRITER_START_LIMIT: Duration = Duration::from_mins(1);

/// The work of one turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Load {
    /// The measured job of `jobs.fio`.
    pub(super) job: &'static str,
    /// Amount of 4 KiB random writes immediately before the job.
    pub(super) warm_up_bytes: u64,
    /// A writer that runs beside the job, on its own connection.
    pub(super) beside: Option<Writes>,
}

impl Load {
    pub(super) fn of(job: &'static str) -> Self {
        Self { job, warm_up_bytes: 0, beside: None }
    }
}

enum Store {
    Tidewater { trickle: Option<Trickle>, scene: Box<Scene> },
    Ceph(Ceph),
}

/// A running store with a filled device.
pub(super) struct Contender {
    name: &'static str,
    store: Store,
}

impl Contender {
    pub(super) fn tidewater(name: &'static str, scene: Scene) -> anyhow::Result<Self> {
        let trickle = Some(Trickle::start(&scene)?);
        Ok(Self { name, store: Store::Tidewater { trickle, scene: Box::new(scene) } })
    }

    pub(super) fn ceph(ceph: Ceph) -> Self {
        Self { name: "ceph", store: Store::Ceph(ceph) }
    }

    /// Overwrites the whole device sequentially.
    pub(super) fn refill(&self) -> anyhow::Result<()> {
        let device = match &self.store {
            Store::Ceph(ceph) => ceph.device(),
            Store::Tidewater { scene, .. } => scene.device()?,
        };
        device.fill().with_context(|| format!("refilling {}", self.name))
    }

    fn run(&mut self, load: Load, seconds: u64) -> anyhow::Result<Job> {
        let (trickle, scene) = match &mut self.store {
            Store::Ceph(ceph) => return ceph.device().measure(self.name, load.job, seconds),
            Store::Tidewater { trickle, scene } => (trickle, scene),
        };
        trickle.take().map_or(Ok(()), Trickle::stop)?;
        let device = scene.device()?;
        if load.warm_up_bytes > 0 {
            device.write(Writes::SMALL, load.warm_up_bytes)?;
        }
        let writer = load.beside.map(|writes| start_writer(scene, &device, writes)).transpose()?;
        let job = device.measure(self.name, load.job, seconds)?;
        writer.map_or(Ok(()), |mut writer| writer.check_running())?;
        *trickle = Some(Trickle::start(scene)?);
        Ok(job)
    }
}

/// Starts a writer that runs until it is dropped, and waits until the servers see its writes.
fn start_writer(scene: &Scene, device: &Device, writes: Writes) -> anyhow::Result<Child> {
    let before = scene.writes()?;
    let mut command = device.writer(writes);
    command.args(["--time_based", "--runtime=24h"]);
    let mut writer = Child::start(&mut command, &device.scratch.join("writer.log"))?;
    wait_until("the background writer", WRITER_START_LIMIT, || {
        match writer.check_running().and_then(|()| scene.writes()) {
            Ok(now) if now < before + WRITES_UNDER_WAY => Err(format!("{} writes", now - before)),
            result => Ok(result),
        }
    })??;
    Ok(writer)
}

/// Runs each of `turns`, a contender's index and its load, once per round. Returns the runs of each turn.
pub(super) fn take_turns(
    contenders: &mut [Contender],
    turns: &[(usize, Load)],
    options: &Options,
) -> anyhow::Result<Vec<Vec<Job>>> {
    let mut runs = vec![Vec::new(); turns.len()];
    for turn in order(turns.len(), options.rounds as usize) {
        let (contender, load) = (&mut contenders[turns[turn].0], turns[turn].1);
        settle(options.settle)?;
        let run = contender.run(load, options.seconds);
        runs[turn].push(run.with_context(|| format!("{} on {}", load.job, contender.name))?);
    }
    Ok(runs)
}

/// Each round starts one turn later, so that no store always runs first.
fn order(turns: usize, rounds: usize) -> impl Iterator<Item = usize> {
    (0..rounds).flat_map(move |round| (0..turns).map(move |turn| (round + turn) % turns))
}

/// Waits up to `limit` for the background work of the previous run to finish.
fn settle(limit: Duration) -> anyhow::Result<()> {
    let start = Instant::now();
    while start.elapsed() < limit {
        ensure!(!is_interrupted(), ClusterError::Interrupted);
        let probe = Probe::now(&[])?;
        thread::sleep(IDLE_WINDOW);
        if probe.used()?.busy_cores < IDLE_CORES {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_store_runs_once_per_round_and_each_gets_to_start() {
        assert_eq!(order(3, 3).collect::<Vec<_>>(), [0, 1, 2, 1, 2, 0, 2, 0, 1]);
    }
}
