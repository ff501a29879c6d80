//! Sends telemetry reports at the period that heartbeat replies order. A report that fails is dropped.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::FutureExt as _;
use tidewater_proto::{ids::VolumeId, rpc};
use tokio::{
    sync::{oneshot, watch},
    task::JoinHandle,
    time::{Instant, sleep_until},
};

use super::{control_loop::ControlLoop, heartbeat};
use crate::{
    shard::{ShardCommand, ShardSample, Timings},
    store::{Store, Totals},
};

const PERIOD_MIN_MS: u64 = 50;
/// Pairs of session and segment per report, which keeps a report below gRPC's 4 MiB.
const FLOWS_MAX: usize = 8_192;

/// Cumulative counters at the time of a report.
struct Reading {
    at: Instant,
    thread_busy_us: u64,
    devices: Vec<Totals>,
}

/// Probe reads in flight, by device index, with their start times.
#[derive(Default)]
struct Probes(BTreeMap<usize, (Instant, JoinHandle<Duration>)>);

impl Probes {
    /// Returns the duration of the device's previous probe, so far if it is still running, and starts another if not.
    fn next(&mut self, store: &Arc<Store>, device: usize) -> Option<Duration> {
        let mut took = None;
        if let Some((since, probe)) = self.0.get_mut(&device) {
            let Some(done) = probe.now_or_never() else { return Some(since.elapsed()) };
            took = done.ok();
        }
        let store = Arc::clone(store);
        let probe = tokio::task::spawn_blocking(move || store.devices()[device].time_read());
        self.0.insert(device, (Instant::now(), probe));
        took
    }
}

impl ControlLoop {
    /// Runs until `orders` closes.
    pub(super) async fn report_telemetry(&self, mut orders: watch::Receiver<rpc::TelemetryOrder>) {
        let mut last: Option<Reading> = None;
        let mut probes = Probes::default();
        loop {
            let order = orders.borrow_and_update().clone();
            if order.period_ms == 0 && last.take().is_some() {
                for shard in &self.shards {
                    shard.send(ShardCommand::StopSampling).await;
                }
            }
            let period = Duration::from_millis(order.period_ms.max(PERIOD_MIN_MS));
            let due = last.as_ref().map_or_else(Instant::now, |last| last.at + period);
            tokio::select! {
                () = sleep_until(due), if order.period_ms > 0 => {}
                changed = orders.changed() => if changed.is_ok() { continue } else { return },
            }
            let watched: Vec<_> = order.watched.into_iter().map(VolumeId).collect();
            let samples = self.sample_shards(&watched).await;
            let now = self.reading();
            // The first sample only switches the shards' counters on.
            if let Some(before) = &last {
                let report = self.report(samples, before, &now, &mut probes);
                if let Err(error) = self.environment.control.report_server(report).await {
                    tracing::debug!(%error, "telemetry report was dropped");
                }
            }
            last = Some(now);
        }
    }

    async fn sample_shards(&self, watched: &[VolumeId]) -> Vec<ShardSample> {
        let samples = self.shards.iter().map(|shard| async move {
            let (answer, sample) = oneshot::channel();
            shard.send(ShardCommand::Sample(watched.to_vec(), answer)).await;
            sample.await.unwrap_or_default()
        });
        futures::future::join_all(samples).await
    }

    fn reading(&self) -> Reading {
        let threads = self.stats.busy().threads;
        let busy = threads.iter().sum::<Duration>() / threads.len().max(1) as u32;
        let devices = self.stats.store.devices().iter().map(crate::store::Device::totals).collect();
        Reading { at: Instant::now(), thread_busy_us: busy.as_micros() as u64, devices }
    }

    fn report(
        &self,
        samples: Vec<ShardSample>,
        before: &Reading,
        now: &Reading,
        probes: &mut Probes,
    ) -> rpc::ServerReport {
        let store = &self.stats.store;
        let micros = |duration: Duration| duration.as_micros() as u64;
        let totals = now.devices.iter().zip(&before.devices);
        let devices =
            store.devices().iter().zip(totals).map(|(device, (now, before))| rpc::DeviceActivity {
                device: Some(heartbeat::device(device)),
                operations: now.operations - before.operations,
                bytes: now.bytes - before.bytes,
                busy_us: micros(now.busy.saturating_sub(before.busy)),
                latency_us: micros(now.latency.saturating_sub(before.latency)),
                iops_limit: device.limits().iops_max(),
                bytes_limit: device.limits().bytes_per_second,
                added_latency_us: micros(device.limits().latency),
            });
        let mut report = rpc::ServerReport {
            server: self.id.0,
            elapsed_us: micros(now.at - before.at),
            thread_busy_us: now.thread_busy_us.saturating_sub(before.thread_busy_us),
            devices: devices.collect(),
            ..rpc::ServerReport::default()
        };
        let mut journal = Timings::default();
        let mut probed = BTreeMap::new();
        let mut room = FLOWS_MAX;
        for sample in samples {
            journal.add(&sample.journal);
            report.sizes.extend(sample.sizes);
            for mut client in sample.clients {
                client.segments.truncate(room);
                room -= client.segments.len();
                report.clients.extend((!client.segments.is_empty()).then_some(client));
            }
            for (own, device) in sample.own {
                let took = *probed.entry(device).or_insert_with(|| probes.next(store, device));
                report.own.push(rpc::OwnLatency { device_us: took.map(micros), ..own });
            }
        }
        probes.0.retain(|device, (_, probe)| probed.contains_key(device) || !probe.is_finished());
        rpc::ServerReport { journal: journal.buckets(), ..report }
    }
}
