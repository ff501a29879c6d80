//! Statistics that the server sends in each heartbeat.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tidewater_proto::{geometry::CHUNK_BYTES, health::of_process, ids::ServerId, rpc};

use super::load::{Busy, LoadMeter};
use crate::{
    budget::ScrubPass,
    replica::Time,
    shard::{Hearing, Latencies, Latency, ShardCounters, UsageTable},
    store::{Device, DeviceConfig, Store, Tier},
};

/// A peer is reported as reachable if it sent a frame within this time.
pub const HEARS: Duration = Duration::from_secs(1);

/// Sources of the heartbeat statistics.
#[derive(Debug)]
pub(super) struct HeartbeatStats {
    pub(super) store: Arc<Store>,
    pub(super) hearing: Arc<Hearing>,
    pub(super) latencies: Arc<Latencies>,
    /// Counters of each shard.
    pub(super) counters: Vec<Arc<ShardCounters>>,
    pub(super) usage: Arc<UsageTable>,
    pub(super) disks: tokio::sync::watch::Receiver<Vec<rpc::DiskReport>>,
}

impl HeartbeatStats {
    /// Collects the current statistics and drains the latency samples.
    pub(super) fn read(
        &self,
        own: ServerId,
        now: Time,
        load: &mut LoadMeter,
    ) -> rpc::HeartbeatRequest {
        let hears = self.hearing.since(now, HEARS);
        let unreadable = self.counters.iter().flat_map(|shard| shard.unreadable.get()).collect();
        let host = &self.store.host;
        let low_file_systems = host.low_file_systems(&self.store);
        let low_names = low_file_systems.iter().map(|low| low.device.clone());
        rpc::HeartbeatRequest {
            health: Some(rpc::ProcessHealth {
                unreadable,
                activations: self.counters.iter().flat_map(|c| c.activations.get()).collect(),
                late_scrub: self.late_scrub(),
                copy_on_write_disks: low_names.filter(|name| host.is_copy_on_write(name)).collect(),
                low_file_systems,
                full_disks: host.full.names(),
                disks: self.disks(),
                sick_disks: self.store.watched.sick(),
                paused_devices: self.store.watched.paused(),
                paused_replicas: self
                    .counters
                    .iter()
                    .flat_map(|shard| shard.paused.get())
                    .map(|replica| replica.0)
                    .collect(),
                ..of_process()
            }),
            paths: Some(self.paths(now)),
            logs: self.counters.iter().flat_map(|shard| shard.logs.get()).collect(),
            devices: devices(&self.store),
            hears: hears.iter().map(|server| server.0).collect(),
            load: load.read(now, self.busy()),
            latencies: self.latencies.take(own, now).into_iter().map(latency).collect(),
            backpressure: Some(self.latencies.take_backpressure()),
            low_on_space: self.counters.iter().any(|c| c.low_on_space.load(Ordering::Relaxed) > 0),
            ..rpc::HeartbeatRequest::default()
        }
    }

    /// Returns each disk's SMART health, but reports a disk with many damaged chunks as failing even if SMART does not.
    fn disks(&self) -> Vec<rpc::DiskReport> {
        let mut disks = self.disks.borrow().clone();
        for disk in &mut disks {
            let device = self.store.devices().iter().find(|device| device.name() == disk.device);
            if let Some(reason) = device.and_then(Device::failing) {
                disk.set_health(rpc::DiskHealth::Failing);
                disk.reason = reason;
            }
        }
        disks
    }

    /// Combines the shards' observations of their peers. The caller adds the results of probes.
    fn paths(&self, now: Time) -> rpc::PathReport {
        let mut report = rpc::PathReport::default();
        for shard in &self.counters {
            shard.reachability.add_to(&mut report, now);
        }
        report
    }

    /// The largest of the scrub passes that are late.
    fn late_scrub(&self) -> Option<rpc::LateScrub> {
        let passes = self.counters.iter().map(|shard| shard.background.scrub_pass());
        let pass = passes.filter(ScrubPass::is_late).max_by_key(|pass| pass.remaining_bytes)?;
        Some(rpc::LateScrub {
            interval_ms: pass.interval.as_millis() as u64,
            age_ms: pass.age.as_millis() as u64,
            remaining_bytes: pass.remaining_bytes,
            bytes_per_second: pass.cap,
        })
    }

    /// Cumulative busy time of each shard thread and device.
    pub(super) fn busy(&self) -> Busy {
        let thread = |shard: &Arc<ShardCounters>| {
            Duration::from_micros(shard.busy_us.load(Ordering::Relaxed))
        };
        Busy {
            threads: self.counters.iter().map(thread).collect(),
            devices: self.store.devices().iter().map(Device::busy).collect(),
        }
    }
}

fn latency(latency: Latency) -> rpc::PeerLatency {
    let Latency { server, median, deducted, samples } = latency;
    let [micros, deducted_us] =
        [median, deducted].map(|time| u32::try_from(time.as_micros()).unwrap_or(u32::MAX));
    rpc::PeerLatency { server: server.0, micros, samples, deducted_us }
}

fn tier(tier: Tier) -> rpc::Tier {
    match tier {
        Tier::Nvme => rpc::Tier::Nvme,
        Tier::Ssd => rpc::Tier::Ssd,
        Tier::Hdd => rpc::Tier::Hdd,
    }
}

/// Describes a device from its configuration, before it is opened.
pub(super) fn configured(device: &DeviceConfig) -> rpc::Device {
    rpc::Device {
        name: device.name.clone(),
        tier: tier(device.tier).into(),
        capacity_bytes: device.capacity_bytes,
        used_bytes: 0,
        failed: false,
    }
}

/// Returns the current capacity, usage and health of each device.
pub(super) fn devices(store: &Store) -> Vec<rpc::Device> {
    store.devices().iter().map(device).collect()
}

pub(super) fn device(device: &Device) -> rpc::Device {
    let bytes = |slots: u32| u64::from(slots) * CHUNK_BYTES;
    rpc::Device {
        name: device.name().to_owned(),
        tier: tier(device.tier()).into(),
        capacity_bytes: bytes(device.room().1),
        used_bytes: bytes(device.used_slots()),
        failed: device.has_failed(),
    }
}
