//! Volumes that saturate the servers' links, a power failure and a rebuild under that load, and the INV-LOAD checker.

mod cluster;
mod stuck;
mod tenant;

use std::{collections::BTreeSet, time::Duration};

use tidewater_proto::{
    geometry::{BLOCK_BYTES, CHUNK_BYTES},
    ids::ServerId,
};

pub use self::stuck::block_volumes;
use self::{
    cluster::{Cluster, STEP},
    tenant::{Tenant, primary},
};
use crate::{
    Failure,
    bandwidth::FAST_ETHERNET,
    machines::Machines,
    queue::{MS, Micros, SECOND},
    random::Random,
};

/// The request size, the depth and the pause of the light volume.
const LIGHT: (u64, usize, Micros) = (BLOCK_BYTES, 1, 200 * MS);
const WARM_UP: Micros = 3 * SECOND;
const MEASURED: Micros = 8 * SECOND;
/// The light volume's longest wait at 100 Mbit/s. A request waits for the frames that are being sent, so the limit grows on a slower link.
const LIGHT_WAIT_MAX: Micros = SECOND;
/// How long a volume may complete no write at 100 Mbit/s. The limit grows in proportion on a slower link.
const STALL_MAX: Micros = 10 * SECOND;
/// The share of the busiest link that must carry acknowledged writes.
const UTILISATION_MIN: f64 = 0.8;
/// Time for a server without power to leave all its sets.
const REMOVAL_MAX: Micros = 1_500 * MS;
const REBUILD_MAX: Micros = 120 * SECOND;

struct Scene {
    random: Random,
    cluster: Cluster,
    machines: Machines,
    /// The first tenant has the light volume.
    tenants: Vec<Tenant>,
    /// The longest time for which a volume has completed no request.
    longest_stall: Micros,
    /// Whether connections get equal shares of a link, as the limit on the light volume's wait assumes. Otherwise they
    /// keep one cyclic order, in which a connection that follows a busy one gets much less.
    has_equal_shares: bool,
}

impl Scene {
    /// Creates four servers. The seed gives them links of 100 Mbit/s, of 40 Mbit/s, or three of 200 and one of 100.
    fn new(seed: u64) -> Self {
        let rates = match seed % 3 {
            0 => [FAST_ETHERNET; 4],
            1 => [FAST_ETHERNET * 2 / 5; 4],
            _ => [2, 1, 2, 2].map(|factor| factor * FAST_ETHERNET),
        };
        let mut random = Random::new(seed);
        let cluster = Cluster::new(&rates, || (random.within(1..4), random.within(1..5) << 30));
        Self::around(cluster, random)
    }

    fn around(cluster: Cluster, random: Random) -> Self {
        Self {
            cluster,
            machines: Machines::new(),
            random,
            tenants: Vec::new(),
            longest_stall: 0,
            has_equal_shares: true,
        }
    }

    fn step(&mut self) -> Result<(), String> {
        self.cluster.step()?;
        for tenant in &mut self.tenants {
            tenant.step(&self.cluster, &mut self.machines);
            self.longest_stall = self.longest_stall.max(tenant.stalled(self.cluster.now()));
        }
        while let Some((tenant, output)) = self.machines.next(self.cluster.now()) {
            self.tenants[tenant as usize].take_output(output, &mut self.cluster, &self.machines)?;
        }
        let peers = self.cluster.connections();
        let count = peers + self.tenants.len();
        let mut idle = 0;
        // The connections take turns, from a random one on. Those between servers are numbered first.
        let mut order: Vec<_> = (0..count).collect();
        if self.has_equal_shares {
            (1..count).for_each(|i| order.swap(i, self.random.within(0..i as u64 + 1) as usize));
        }
        let mut turn = self.random.within(0..count as u64 + 1) as usize;
        while idle < count {
            turn = (turn + 1) % count;
            let has_sent = match order[turn].checked_sub(peers) {
                None => self.cluster.carry(order[turn]),
                Some(tenant) => self.tenants[tenant].carry(&mut self.cluster),
            };
            idle = if has_sent { 0 } else { idle + 1 };
        }
        Ok(())
    }

    /// Runs until `is_reached`, which `goal` describes.
    fn run_until(
        &mut self,
        goal: &str,
        timeout: Micros,
        is_reached: impl Fn(&Cluster) -> bool,
    ) -> Result<(), String> {
        for _ in 0..timeout / STEP {
            if is_reached(&self.cluster) {
                return Ok(());
            }
            self.step()?;
        }
        Err(format!("INV-LOAD: not {goal} after {} ms: {:#?}", timeout / MS, self.cluster.records))
    }

    /// Returns the light volume's longest wait.
    fn run_load(&mut self, duration: Micros) -> Result<Micros, String> {
        self.tenants.iter_mut().for_each(|tenant| tenant.written_bytes = 0);
        (0..duration / STEP).try_fold(0, |longest, _| {
            self.step()?;
            Ok(self.tenants[0].waited(self.cluster.now()).max(longest))
        })
    }

    /// Returns the share of the busiest link that has carried acknowledged writes.
    fn check_throughput(&self) -> Result<f64, String> {
        let record = |tenant: &Tenant| &self.cluster.records[&tenant.segment];
        let route = |tenant| {
            let servers = record(tenant).members.iter().map(|member| member.server);
            (primary(record(tenant)), servers.collect::<BTreeSet<_>>())
        };
        let utilisation = |(id, rate): (&ServerId, usize)| {
            let mut egress = 0;
            let mut ingress = 0;
            for tenant in &self.tenants {
                let (primary, servers) = route(tenant);
                egress += 2 * tenant.written_bytes * u64::from(primary == *id);
                ingress += tenant.written_bytes * u64::from(servers.contains(id));
            }
            egress.max(ingress) as f64 / (rate as u64 * MEASURED / STEP) as f64
        };
        let rates = self.cluster.servers.iter().map(|(id, server)| (id, server.rate));
        let busiest = rates.map(utilisation).fold(0.0, f64::max);
        if busiest < UTILISATION_MIN {
            return Err(format!("INV-LOAD: writes use only {busiest:.2} of the busiest link"));
        }
        let heavy = &self.tenants[1..];
        for (a, b) in heavy.iter().flat_map(|a| heavy.iter().map(move |b| (a, b))) {
            let ours = a.written_bytes;
            let theirs = b.written_bytes;
            // Each count may be off by a request.
            if route(a) == route(b) && ours + 2 * CHUNK_BYTES < theirs * 4 / 5 {
                return Err(format!(
                    "INV-FAIR: {} wrote {ours} bytes, and {} {theirs}",
                    a.segment, b.segment
                ));
            }
        }
        Ok(busiest)
    }

    /// Creates the light volume and one to six heavy ones. Even seeds put all primaries on one server.
    fn add_tenants(&mut self, seed: u64) -> Result<(), String> {
        let count = self.random.within(2..8);
        let segments =
            (0..count).map(|_| self.cluster.add_volume()).collect::<Result<Vec<_>, _>>()?;
        self.run_until("active", 5 * SECOND, |cluster| cluster.meta.is_settled())?;
        for &segment in segments.iter().filter(|_| seed.is_multiple_of(2)) {
            let handover = self.cluster.meta.move_primary(segment, ServerId(1));
            handover.map_or(Ok(()), |command| self.cluster.commit(&command))?;
        }
        self.run_until("active", 5 * SECOND, |cluster| cluster.meta.is_settled())?;
        for (number, segment) in (0..).zip(segments) {
            let bytes = self.random.pick(&[CHUNK_BYTES, CHUNK_BYTES, 64 << 10]).expect("three");
            let heavy = (bytes, (self.random.within(8..33) * CHUNK_BYTES / bytes) as usize, 0);
            let load = if self.tenants.is_empty() { LIGHT } else { heavy };
            let tenant = Tenant::new(number, segment, load, &mut self.machines, &mut self.random);
            self.tenants.push(tenant);
        }
        Ok(())
    }

    fn run(&mut self, seed: u64) -> Result<String, String> {
        self.add_tenants(seed)?;
        let waited = self.run_load(WARM_UP)?.max(self.run_load(MEASURED)?);
        let utilisation = self.check_throughput()?;
        let slowest = self.cluster.servers.values().map(|server| server.rate as u64).min();
        let rate = slowest.expect("there are servers") * SECOND / STEP;
        if waited >= LIGHT_WAIT_MAX * FAST_ETHERNET / rate {
            return Err(format!("INV-LOAD: the light volume waited for {} ms", waited / MS));
        }

        let members = &self.cluster.records[&self.tenants[1].segment].members;
        let victim = self.random.pick(members).expect("a set has members").server;
        let failed_at = self.cluster.now();
        self.cluster.cut_power(victim);
        self.has_equal_shares = false;
        self.run_until(&format!("rid of {victim}"), REMOVAL_MAX, |cluster| {
            cluster.records.values().flat_map(|record| &record.members).all(|m| m.server != victim)
        })?;
        let removed_at = self.cluster.now();
        if self.random.chance(500) {
            self.tenants[1..].iter_mut().for_each(|tenant| tenant.depth = 0);
        }
        self.run_until("rebuilt", REBUILD_MAX, |cluster| {
            cluster.records.values().all(|record| record.members.len() == 3)
        })?;
        if self.longest_stall >= STALL_MAX * FAST_ETHERNET / rate {
            return Err(format!("INV-LOAD: a volume stalled for {} ms", self.longest_stall / MS));
        }
        let [waited, stall, removal, rebuild] =
            [waited, self.longest_stall, removed_at - failed_at, self.cluster.now() - removed_at]
                .map(Duration::from_micros);
        Ok(format!(
            "utilisation {utilisation:.2}, light wait {waited:?}, stall {stall:?}, removal {removal:?}, rebuild {rebuild:?}"
        ))
    }
}

/// Saturates the links of a cluster, then cuts the power of one server and waits for the rebuild. Returns a line
/// of figures.
///
/// # Errors
///
/// [`Failure`] if a sound replica leaves its set, a volume stalls or is treated unfairly, the links stay idle, or the dead server
/// is found late.
pub fn saturate_links(seed: u64) -> Result<String, Failure> {
    let mut scene = Scene::new(seed);
    scene.run(seed).map_err(|what| Failure { at: Duration::from_micros(scene.cluster.now()), what })
}
