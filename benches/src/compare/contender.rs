//! A store under test, and the order in which stores take turns.

use std::{
    fs, slice, thread,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use tidewater_launcher::{ClusterError, is_interrupted, wait_until};

use super::{
    Options,
    ceph::Ceph,
    child::Child,
    drain::{self, Drain, Until},
    gateway::GatewayMeter,
    native::{self, Client},
    smoothness::worst_windows,
    trickle::Trickle,
    turn::{Sustained, Turn},
    usage::Meter,
};
use crate::{
    fio::{Device, Writes},
    health::check_redundancy,
    machine::Probe,
    scene::Scene,
};

/// The names of the other stores in the tables.
pub(super) const CEPH: &str = "Ceph";
pub(super) const PEER: &str = "peer";

/// The machine is idle if it uses fewer cores than this during one window.
const IDLE_CORES: f64 = 0.35;
const IDLE_WINDOW: Duration = Duration::from_millis(300);
/// A background writer is under way once the servers have completed this many of its writes.
const WRITES_UNDER_WAY: f64 = 64.0;
const WRITER_START_LIMIT: Duration = Duration::from_mins(1);

/// An amount of writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Amount {
    pub(super) bytes: u64,
    /// Size of one write.
    pub(super) block_bytes: u64,
    /// The share of the job's requests that are writes.
    pub(super) percent: u64,
}

impl Amount {
    /// The bytes of reads and writes that contain this amount. A mix is random, so it gets a margin.
    fn total_bytes(self) -> u64 {
        let margin = if self.percent < 100 { self.bytes / 32 } else { 0 };
        ((self.bytes + margin) * 100 / self.percent).next_multiple_of(self.block_bytes)
    }
}

/// When a job ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Length {
    /// After [`Options::seconds`].
    Seconds,
    /// After one pass over the data, or at [`Options::time_limit`].
    OnePass,
    /// After this amount of writes, or at [`Options::time_limit`]. The turn then waits for the store to drain.
    Amount(Amount),
}

/// The work of one turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Load {
    /// The measured job of `jobs.fio`.
    pub(super) job: &'static str,
    pub(super) length: Length,
    /// Amount of 4 KiB random writes immediately before the job.
    pub(super) warm_up_bytes: u64,
    /// Whether [`Device::warm_up_reads`] runs immediately before the job.
    pub(super) warms_up_reads: bool,
    /// A writer that runs beside the job, on its own connection.
    pub(super) beside: Option<Writes>,
}

impl Load {
    pub(super) fn of(job: &'static str) -> Self {
        Self { job, length: Length::Seconds, warm_up_bytes: 0, warms_up_reads: false, beside: None }
    }
}

enum Store {
    Tidewater { trickle: Option<Trickle>, scene: Box<Scene> },
    Ceph(Ceph),
    Peer(Device),
}

/// A running store with a filled device.
pub(super) struct Contender {
    name: &'static str,
    /// The bytes of writes that each server can acknowledge before it must move them to their final place.
    buffer_bytes: u64,
    store: Store,
    /// Present if the measured jobs do not use fio.
    client: Option<Client>,
}

impl Contender {
    pub(super) fn tidewater(
        name: &'static str,
        scene: Scene,
        buffer_bytes: u64,
    ) -> anyhow::Result<Self> {
        let trickle = Some(Trickle::start(&scene)?);
        let store = Store::Tidewater { trickle, scene: Box::new(scene) };
        Ok(Self { name, buffer_bytes, store, client: None })
    }

    pub(super) fn ceph(ceph: Ceph) -> Self {
        Self {
            name: CEPH,
            buffer_bytes: ceph.buffer_bytes(),
            store: Store::Ceph(ceph),
            client: None,
        }
    }

    /// A peer's write buffer is unknown, so `buffer_bytes` is Tidewater's.
    pub(super) fn peer(device: Device, buffer_bytes: u64) -> Self {
        Self { name: PEER, buffer_bytes, store: Store::Peer(device), client: None }
    }

    pub(super) fn through(self, client: Option<Client>) -> Self {
        Self { client, ..self }
    }

    pub(super) fn name(&self) -> &'static str {
        self.name
    }

    pub(super) fn buffer_bytes(&self) -> u64 {
        self.buffer_bytes
    }

    fn device(&self) -> anyhow::Result<Device> {
        match &self.store {
            Store::Ceph(ceph) => Ok(ceph.device()),
            Store::Peer(device) => Ok(device.clone()),
            Store::Tidewater { scene, .. } => scene.device(),
        }
    }

    /// `None` if the measured jobs use no gateway.
    fn start_gateway_meter(&self) -> anyhow::Result<Option<GatewayMeter>> {
        let Store::Tidewater { scene, .. } = &self.store else { return Ok(None) };
        if matches!(self.client, Some(Client::Library(_))) {
            return Ok(None);
        }
        GatewayMeter::start(scene.cluster.pid(scene.gateway)?).map(Some)
    }

    fn stop_trickle(&mut self) -> anyhow::Result<()> {
        let Store::Tidewater { trickle, .. } = &mut self.store else { return Ok(()) };
        trickle.take().map_or(Ok(()), Trickle::stop)
    }

    fn start_trickle(&mut self) -> anyhow::Result<()> {
        if let Store::Tidewater { trickle, scene } = &mut self.store {
            *trickle = Some(Trickle::start(scene)?);
        }
        Ok(())
    }

    fn run(&mut self, load: Load, options: &Options) -> anyhow::Result<Turn> {
        self.stop_trickle()?;
        let device = self.device()?;
        if load.warm_up_bytes > 0 {
            device.write(Writes::SMALL, load.warm_up_bytes)?;
        }
        if load.warms_up_reads {
            device.warm_up_reads()?;
        }
        let writer = load.beside.map(|writes| self.start_writer(&device, writes)).transpose()?;
        let turn = self.measure(&device, load, options)?;
        if let Store::Tidewater { scene, .. } = &self.store {
            check_redundancy(&scene.cluster)?;
        }
        writer.map_or(Ok(()), |mut writer| writer.check_running())?;
        self.start_trickle()?;
        Ok(turn)
    }

    fn measure(&self, device: &Device, load: Load, options: &Options) -> anyhow::Result<Turn> {
        let limit = options.time_limit.as_secs();
        let (seconds, bytes) = match load.length {
            Length::Seconds => (options.seconds, None),
            Length::OnePass => (limit, Some(device.bytes)),
            Length::Amount(amount) => (limit, Some(amount.total_bytes())),
        };
        let mut meter = Meter::start(&device.servers)?;
        let gateway_meter = self.start_gateway_meter()?;
        let job = if let Some(client) = &self.client {
            native::measure(client, device, load.job, seconds, bytes)?
        } else {
            let mut more = Vec::from_iter(bytes.map(|it| format!("--time_based=0 --io_size={it}")));
            if matches!(load.length, Length::Amount(_)) {
                let log = device.scratch.join("completions");
                more.push(format!("--per_job_logs=0 --write_iops_log={}", log.display()));
            }
            device.measure_with(self.name, load.job, seconds, &more.join(" "))?
        };
        let gateway = gateway_meter.map(GatewayMeter::finish).transpose()?;
        let switches = meter.lap()?.switches;
        let Length::Amount(amount) = load.length else {
            return Ok(Turn { job, switches, sustained: None, gateway });
        };
        let drain = drain::wait(slice::from_mut(&mut meter), Until::DRAINED)?[0];
        let written = job.writes as u64 * amount.block_bytes;
        let sustained = Sustained {
            multiple: written as f64 / self.buffer_bytes as f64,
            is_cut_short: written < amount.bytes,
            worst_windows: if self.client.is_some() { [None; 2] } else { logged_windows(device)? },
            drain: drain.work,
            is_undrained: drain.is_unfinished,
            ..Sustained::default()
        };
        Ok(Turn { job, switches, sustained: Some(sustained), gateway })
    }

    /// Starts a background write load, which stops when the returned process handle is dropped.
    fn start_writer(&self, device: &Device, writes: Writes) -> anyhow::Result<Child> {
        let mut command = device.writer(writes);
        command.args(["--time_based", "--runtime=24h"]);
        let mut writer = Child::start(&mut command, &device.scratch.join("writer.log"))?;
        match &self.store {
            // A light writer only keeps the store from being idle, so the job need not wait for it.
            Store::Tidewater { scene, .. } if writes != Writes::LIGHT => {
                await_writer(scene, &mut writer)?;
            }
            Store::Tidewater { .. } | Store::Ceph(_) | Store::Peer(_) => {}
        }
        Ok(writer)
    }
}

/// The worst windows of the last fio run on `device`.
fn logged_windows(device: &Device) -> anyhow::Result<[Option<f64>; 2]> {
    let log = device.scratch.join("completions_iops.log");
    let completions = fs::read_to_string(&log).with_context(|| log.display().to_string())?;
    // fio would append the next run.
    fs::remove_file(&log)?;
    worst_windows(&completions)
}

/// Waits until the servers see the writes of `writer`.
fn await_writer(scene: &Scene, writer: &mut Child) -> anyhow::Result<()> {
    let before = scene.writes()?;
    wait_until("the background writer", WRITER_START_LIMIT, || {
        match writer.check_running().and_then(|()| scene.writes()) {
            Ok(now) if now < before + WRITES_UNDER_WAY => Err(format!("{} writes", now - before)),
            result => Ok(result),
        }
    })??;
    Ok(())
}

/// Leaves all stores idle until they have gone quiet, and returns the work of each.
pub(super) fn finish_idle_work(contenders: &mut [Contender]) -> anyhow::Result<Vec<Drain>> {
    contenders.iter_mut().try_for_each(Contender::stop_trickle)?;
    let meters = contenders.iter().map(|contender| Meter::start(&contender.device()?.servers));
    let mut meters = meters.collect::<anyhow::Result<Vec<_>>>()?;
    let drains = drain::wait(&mut meters, Until::IDLE)?;
    contenders.iter_mut().try_for_each(Contender::start_trickle)?;
    Ok(drains)
}

/// Runs each of `turns`, a contender's index and its load, once per round. Returns the runs of each turn.
pub(super) fn take_turns(
    contenders: &mut [Contender],
    turns: &[(usize, Load)],
    options: &Options,
) -> anyhow::Result<Vec<Vec<Turn>>> {
    let mut runs = vec![Vec::new(); turns.len()];
    for turn in order(turns.len(), options.rounds as usize) {
        let contender = &mut contenders[turns[turn].0];
        let load = turns[turn].1;
        settle(options.settle)?;
        let run = contender.run(load, options);
        runs[turn].push(run.with_context(|| format!("{} on {}", load.job, contender.name))?);
    }
    Ok(runs)
}

/// Each round starts one turn later, so that no store always runs first.
pub(crate) fn order(turns: usize, rounds: usize) -> impl Iterator<Item = usize> {
    (0..rounds).flat_map(move |round| (0..turns).map(move |turn| (round + turn) % turns))
}

/// Waits up to `limit` for the background work of the previous run to finish.
pub(crate) fn settle(limit: Duration) -> anyhow::Result<()> {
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
    fn mix_runs_long_enough_to_write_its_amount() {
        let all = Amount { bytes: 96 << 20, block_bytes: 4096, percent: 100 };
        assert_eq!(all.total_bytes(), 96 << 20);
        assert_eq!(Amount { percent: 30, ..all }.total_bytes(), 330 << 20);
    }

    #[test]
    fn every_store_runs_once_per_round_and_the_first_store_rotates() {
        assert_eq!(order(3, 3).collect::<Vec<_>>(), [0, 1, 2, 1, 2, 0, 2, 0, 1]);
    }
}
