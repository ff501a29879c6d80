//! Starts production stores and shards, for every kind of simulation.

use std::{collections::BTreeSet, sync::Arc};

use tidewater_chunkserver::{
    Clock,
    replica::{Time, Timing},
    server::HEARS,
    shard::{Hearing, Latencies, REPORTS_MAX, RebuildRate, Shard, ShardParts, ShardReport},
    store::{
        Backends, DeviceConfig, Execution, Identity, LimitsConfig, Recovered, ShardStore, Store,
        StoreConfig,
        catalog::SimCatalog,
        device::Tier,
        disk::{Disk, SimClock, SimDisk},
        journal::Shape,
    },
};
use tidewater_proto::ids::{RunId, ServerId};
use tokio::sync::mpsc;

use crate::CLUSTER;

/// Describes a device without rate limits.
pub(crate) fn device(name: &str, tier: Tier, capacity_bytes: u64) -> DeviceConfig {
    DeviceConfig {
        name: name.to_owned(),
        path: name.into(),
        tier,
        capacity_bytes,
        limits: LimitsConfig::default(),
    }
}

/// Creates a store on disks that never fail. [`Disks`](crate::disk::Disks) opens one with faults.
pub(crate) fn create_store(
    server: ServerId,
    config: StoreConfig,
    journal: Shape,
    clock: &Arc<SimClock>,
) -> Arc<Store> {
    let disk = |name: &str| Arc::new(SimDisk::new(clock, name)) as Arc<dyn Disk>;
    let backends = Backends {
        journal: disk("journal"),
        devices: config.devices.iter().map(|device| disk(&device.name)).collect(),
        catalog: Arc::new(SimCatalog::new(clock)),
        crew: Execution::Inline,
        time: clock.clone(),
        new_store: [server.0 as u8; 16],
        shape: journal,
    };
    let identity = Identity { cluster: CLUSTER.to_owned(), server };
    Store::open_on(config, &identity, backends).expect("a new store opens")
}

/// The parts that a chunkserver process gives to its shards, and through which they report to it.
pub(crate) struct ServerProcess {
    server: ServerId,
    run: RunId,
    segment_bytes: u64,
    scrub_bytes_per_second: u64,
    report_sender: mpsc::Sender<ShardReport>,
    reports: mpsc::Receiver<ShardReport>,
    hearing: Arc<Hearing>,
    pub(crate) latencies: Arc<Latencies>,
}

impl ServerProcess {
    pub(crate) fn new(server: ServerId, run: RunId, segment_bytes: u64) -> Self {
        let (report_sender, reports) = mpsc::channel(REPORTS_MAX);
        Self {
            server,
            run,
            segment_bytes,
            scrub_bytes_per_second: 0,
            report_sender,
            reports,
            hearing: Arc::default(),
            latencies: Arc::default(),
        }
    }

    pub(crate) fn with_scrub(self, scrub_bytes_per_second: u64) -> Self {
        Self { scrub_bytes_per_second, ..self }
    }

    /// Starts a shard on the result of [`ShardStore::open`].
    pub(crate) fn start_shard(
        &self,
        index: usize,
        (store, recovered): (ShardStore, Vec<Recovered>),
        clock: impl Clock + 'static,
    ) -> Shard {
        let parts = ShardParts {
            index,
            server: self.server,
            run: self.run,
            cluster: CLUSTER.to_owned(),
            segment_bytes: self.segment_bytes,
            timing: Timing::default(),
            rebuild: RebuildRate::default(),
            scrub: self.scrub_bytes_per_second,
            store,
            reports: self.report_sender.clone(),
            hearing: Arc::clone(&self.hearing),
            latencies: Arc::clone(&self.latencies),
            counters: Arc::default(),
        };
        Shard::new(parts, Box::new(clock), recovered)
    }

    pub(crate) fn next_report(&mut self) -> Option<ShardReport> {
        self.reports.try_recv().ok()
    }

    /// The servers that a heartbeat lists as recently heard.
    pub(crate) fn heard_peers(&self, now: Time) -> BTreeSet<ServerId> {
        self.hearing.since(now, HEARS).into_iter().collect()
    }

    /// Takes the median latencies that a heartbeat reports, in microseconds.
    pub(crate) fn take_latencies(&self, now: Time) -> Vec<(ServerId, u64)> {
        let latencies = self.latencies.take(self.server, now).into_iter();
        latencies.map(|latency| (latency.server, latency.median.as_micros() as u64)).collect()
    }
}
