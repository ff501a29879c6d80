//! Checks that no background work starves, and that repair keeps its minimum (INV-BACKGROUND).
//!
//! A simulated cluster stores a few MiB, which never exhausts a budget. So [`saturate_budgets`] also runs the
//! production budget alone, with several shards whose work never ends, against clients that it delays.

use std::time::Duration;

use tidewater_chunkserver::{
    budget::{Allowance, Class, ClientLatency, DeviceBudget, RebuildRate, Work},
    replica::Time,
    shard::TICK,
};
use tidewater_proto::geometry::CHUNK_BYTES;

use crate::{Failure, random::Random, world::World};

const MIB: u64 = 1 << 20;
/// The lowest minimum rate admits a chunk every 4 s.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// The clients and the pending work change after each phase.
const PHASE: Duration = Duration::from_secs(10);
/// Chunks of one kind that a shard has room to start in one tick.
const WINDOW: usize = 16;

impl World {
    /// No shard has refused any kind of work for long.
    pub(crate) fn check_background(&mut self) {
        let starved = self.servers.iter().find_map(|(id, server)| {
            let shard = server.shard_ref()?;
            let work =
                Work::ALL.into_iter().find(|&work| shard.background_wait(work) > WAIT_MAX)?;
            Some(format!("INV-BACKGROUND: {work:?} at {id} has waited for over {WAIT_MAX:?}"))
        });
        if let Some(starved) = starved {
            self.fail(starved);
        }
    }
}

/// The documented minimum of a shard, in bytes per second.
fn promised(work: Work, rebuild: RebuildRate) -> u64 {
    match work.class() {
        Class::Repair => rebuild.floor,
        Class::Migration => rebuild.floor.min(8 * MIB),
        Class::Tiering => 2 * MIB,
        Class::Coding => MIB,
        _ => MIB / 2,
    }
}

/// One kind of work that a shard has pending throughout a phase.
struct Demand {
    shard: usize,
    work: Work,
    device: usize,
    granted_bytes: u64,
}

struct Server {
    random: Random,
    now: Time,
    rebuild: RebuildRate,
    shards: Vec<Allowance>,
    devices: Vec<DeviceBudget>,
}

impl Server {
    fn new(seed: u64, unguaranteed: Option<Work>) -> Self {
        let mut random = Random::new(seed);
        let rebuild =
            RebuildRate { limit: random.within(40..800) * MIB, floor: random.within(1..40) * MIB };
        let shard = |_| {
            let mut allowance = Allowance::new(rebuild);
            allowance.set_cap(Work::Move, 128 * MIB);
            allowance.set_cap(Work::Scrub, 8 * MIB);
            allowance.set_minimum(Work::Scrub, MIB / 2);
            if let Some(work) = unguaranteed {
                allowance.set_minimum(work, 0);
            }
            allowance
        };
        let shards = (0..random.within(1..5)).map(shard).collect();
        let devices = (0..random.within(1..4)).map(|_| DeviceBudget::default()).collect();
        Self { random, now: Time(0), rebuild, shards, devices }
    }

    /// Draws the work of a phase, in the order in which it asks. A fixed order is the worst case for the last one.
    fn demands(&mut self) -> Vec<Demand> {
        let mut demands = Vec::new();
        for (shard, work) in (0..self.shards.len()).flat_map(|s| Work::ALL.map(|work| (s, work))) {
            if self.random.chance(600) {
                let device = self.random.within(0..self.devices.len() as u64) as usize;
                let place = self.random.within(0..demands.len() as u64 + 1) as usize;
                demands.insert(place, Demand { shard, work, device, granted_bytes: 0 });
            }
        }
        demands
    }

    fn phase(&mut self) -> Result<(), String> {
        let mut demands = self.demands();
        let has_clients = self.random.chance(850);
        let base_us = self.random.within(100..20_000);
        let us_per_chunk = self.random.within(0..3_000);
        // The sum of each device's rate over the phase, in bytes.
        let mut offered = vec![0.0; self.devices.len()];
        let mut chunks = 0;
        for _ in 0..PHASE.as_millis() / TICK.as_millis() {
            self.now = self.now.after(TICK);
            let mut latency = ClientLatency::default();
            for _ in 0..self.random.within(0..20) {
                let us = base_us + self.random.within(0..base_us) + us_per_chunk * chunks;
                latency.record(Duration::from_micros(us));
            }
            for (device, offered) in self.devices.iter_mut().zip(&mut offered) {
                if has_clients {
                    device.observe(self.now, latency);
                }
                let rate = device.rate(self.now).map_or(f64::INFINITY, |rate| rate as f64);
                *offered += rate * TICK.as_secs_f64();
            }
            chunks = demands.iter_mut().map(|demand| self.ask(demand)).sum();
        }
        self.check(&demands, &offered)
    }

    /// Starts as many chunks as are admitted, and returns their number.
    fn ask(&mut self, demand: &mut Demand) -> u64 {
        let shard = &mut self.shards[demand.shard];
        let device = &mut self.devices[demand.device];
        let admit = |_: &usize| shard.admit(device, self.now, demand.work, CHUNK_BYTES);
        let chunks = (0..WINDOW).take_while(admit).count() as u64;
        demand.granted_bytes += chunks * CHUNK_BYTES;
        chunks
    }

    fn check(&self, demands: &[Demand], offered: &[f64]) -> Result<(), String> {
        let minimum = |demand: &Demand| promised(demand.work, self.rebuild) * PHASE.as_secs();
        // A phase may begin with the debt of one chunk, and end just before the next is due.
        let slack = 2 * CHUNK_BYTES;
        if let Some(demand) = demands.iter().find(|d| d.granted_bytes + slack < minimum(d)) {
            let Demand { shard, work, granted_bytes, .. } = demand;
            let minimum = minimum(demand);
            return Err(format!(
                "INV-BACKGROUND: {work:?} on shard {shard} got {granted_bytes} of {minimum} bytes"
            ));
        }
        for (device, offered) in offered.iter().enumerate() {
            let on_device = || demands.iter().filter(|demand| demand.device == device);
            let granted: u64 = on_device().map(|demand| demand.granted_bytes).sum();
            let minimums: u64 = on_device().map(|demand| minimum(demand) + slack).sum();
            if granted as f64 > 1.01 * (offered + (minimums + slack) as f64) {
                return Err(format!(
                    "INV-BACKGROUND: device {device} ran {granted} bytes on a budget of {offered:.0}"
                ));
            }
        }
        Ok(())
    }
}

/// Runs one server's budgets under more background work than they allow, and returns how long each class was refused.
/// `unguaranteed` plants a bug: that kind of work has no minimum rate.
///
/// # Errors
///
/// [`Failure`] if some work gets less than its minimum, or a device runs more than its budget and the minimums.
pub fn saturate_budgets(
    seed: u64,
    simulated: Duration,
    unguaranteed: Option<Work>,
) -> Result<[Duration; Class::ALL.len()], Failure> {
    let mut server = Server::new(seed, unguaranteed);
    while server.now.since(Time(0)) < simulated {
        server.phase().map_err(|what| Failure { at: server.now.since(Time(0)), what })?;
    }
    Ok(Class::ALL.map(|class| server.devices.iter().map(|d| d.spending(class).waited).sum()))
}
