//! Volumes that stay stuck with deep queues, beside a healthy volume whose primary is on the same server.
//!
//! A server loses its power while the meta nodes are down, so the sets that include it can neither commit nor shrink. Every
//! volume has a snapshot, so its writes also draw on the shard's budgets for copies.

use std::time::Duration;

use tidewater_meta::sim::Command;
use tidewater_proto::{
    geometry::{BLOCK_BYTES, CHUNK_BYTES},
    ids::{SegmentId, ServerId},
};

use super::{
    LIGHT, Scene,
    cluster::{Cluster, SEGMENT_BYTES},
    tenant::Tenant,
};
use crate::{
    Failure,
    bandwidth::FAST_ETHERNET,
    queue::{MS, Micros, SECOND},
    random::Random,
};

const PRIMARY: ServerId = ServerId(1);
const VOLUMES: usize = 12;
const STUCK_FOR: Micros = 20 * SECOND;
/// The longest time that a request of the healthy volume may wait.
const WAIT_MAX: Micros = 2 * SECOND;
const TIMEOUT: Micros = 30 * SECOND;

impl Scene {
    fn has_member(&self, segment: SegmentId, server: ServerId) -> bool {
        self.cluster.records[&segment].copy_on(server).is_some()
    }

    fn take_snapshot(&mut self, number: usize) -> Result<(), String> {
        let volume = self.tenants[number].segment.volume;
        let proposed = self.cluster.now() / MS;
        self.cluster.commit(&Command::begin_snapshot(
            &format!("v{number}"),
            "s".to_owned(),
            1_000,
        ))?;
        loop {
            self.step()?;
            let (id, is_ready) =
                self.cluster.meta.snapshot(volume, "s").ok_or("a cut has failed")?;
            if is_ready {
                return Ok(());
            }
            if let Some(end) = self.cluster.meta.end_cut(id, proposed, self.cluster.now() / MS) {
                self.cluster.commit(&end)?;
            }
        }
    }

    /// Fills a volume, moves its primary to the shared server and takes its snapshot.
    fn prepare(&mut self, number: usize) -> Result<(), String> {
        let handover = self.cluster.meta.move_primary(self.tenants[number].segment, PRIMARY);
        handover.map_or(Ok(()), |command| self.cluster.commit(&command))?;
        self.run_until("active", TIMEOUT, |cluster| cluster.meta.is_settled())?;
        let deadline = self.cluster.now() + TIMEOUT;
        self.tenants[number].depth = 1;
        while self.tenants[number].written_bytes < SEGMENT_BYTES {
            self.step()?;
            if self.cluster.now() > deadline {
                return Err(format!("v{number} cannot be filled"));
            }
        }
        self.tenants[number].depth = 0;
        self.take_snapshot(number)
    }

    fn run_stuck(&mut self) -> Result<String, String> {
        for number in 0..VOLUMES as u32 {
            let segment = self.cluster.add_volume()?;
            let idle = (CHUNK_BYTES, 0, 0);
            self.tenants.push(Tenant::new(
                number,
                segment,
                idle,
                &mut self.machines,
                &mut self.random,
            ));
        }
        self.run_until("active", TIMEOUT, |cluster| cluster.meta.is_settled())?;
        let is_on = |number: usize, server| self.has_member(self.tenants[number].segment, server);
        let shared: Vec<_> = (0..VOLUMES).filter(|&number| is_on(number, PRIMARY)).collect();
        let choices = shared.iter().filter_map(|&sound| {
            let victim = *self.cluster.servers.keys().find(|&&server| !is_on(sound, server))?;
            let stuck: Vec<_> = shared.iter().copied().filter(|&n| is_on(n, victim)).collect();
            Some((sound, victim, stuck))
        });
        let choice =
            choices.max_by_key(|(.., stuck)| stuck.len()).filter(|(.., stuck)| !stuck.is_empty());
        let (sound, victim, mut stuck) = choice.ok_or("no two sets differ")?;
        stuck.truncate(self.random.within(3..7) as usize);
        stuck.iter().chain([&sound]).try_for_each(|&number| self.prepare(number))?;

        self.cluster.is_meta_down = true;
        self.cluster.cut_power(victim);
        for &number in &stuck {
            let bytes =
                self.random.pick(&[CHUNK_BYTES, CHUNK_BYTES, 16 * BLOCK_BYTES]).expect("three");
            self.tenants[number].set_load((bytes, 64, 0));
        }
        self.run_load(3 * SECOND)?;
        self.tenants[sound].set_load(LIGHT);
        self.tenants.iter_mut().for_each(|tenant| tenant.written_bytes = 0);
        let end = self.cluster.now() + STUCK_FOR;
        let mut waited = 0;
        while self.cluster.now() < end {
            self.step()?;
            waited = waited.max(self.tenants[sound].waited(self.cluster.now()));
        }
        let figures = format!(
            "the sound volume waited for {} ms beside {} stuck ones",
            waited / MS,
            stuck.len()
        );
        if stuck.iter().any(|&number| self.tenants[number].written_bytes > 0) {
            return Err("INV-ACK: a set has committed without one of its members".to_owned());
        }
        if waited > WAIT_MAX || self.tenants[sound].written_bytes == 0 {
            return Err(format!("INV-FAIR: {figures}"));
        }
        Ok(figures)
    }
}

/// Blocks three to six volumes under heavy writes, and writes to a sound volume on the same shard. Returns a line of figures.
///
/// # Errors
///
/// [`Failure`] if the sound volume stalls.
pub fn block_volumes(seed: u64) -> Result<String, Failure> {
    // With servers of equal size, the volumes get different replica sets.
    let cluster = Cluster::new(&[20 * FAST_ETHERNET; 4], || (1, 1 << 30));
    let mut scene = Scene::around(cluster, Random::new(seed));
    scene
        .run_stuck()
        .map_err(|what| Failure { at: Duration::from_micros(scene.cluster.now()), what })
}
