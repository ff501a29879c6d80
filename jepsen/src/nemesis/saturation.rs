//! Heavy writes on a second volume, and a record of the replicas that the cluster gave up meanwhile.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use tidewater_client::{Open, blocking, rpc};
use tidewater_launcher::Cluster;

use crate::{history::Op, recorder::Recorder};

const VOLUME: &str = "heavy";
const WRITERS: u64 = 16;
const WRITE_BYTES: u64 = 1 << 20;
/// Together the writers offer 16 MiB/s. That is more than the limited links carry, and spares the disks in between.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// A higher rate would get sound servers marked as slow.
const UNREPLICATED_INTERVAL: Duration = Duration::from_secs(8);
/// An unreplicated volume is stuck until its disk returns.
const IO_TIMEOUT: Duration = Duration::from_mins(2);

/// Creates the volume for [`write_heavily`].
pub(crate) fn create_heavy_volume(cluster: &Cluster, replicas: u32) -> anyhow::Result<()> {
    cluster.create_volume(VOLUME, WRITERS * WRITE_BYTES, replicas, rpc::Durability::Sync)?;
    Ok(())
}

/// Writes to an unreplicated volume until `stop` is set, and waits while it is stuck.
pub(crate) fn write_unreplicated(endpoints: &[String], stop: &AtomicBool) -> anyhow::Result<()> {
    write_heavily(endpoints, Open::exclusive().io_timeout(IO_TIMEOUT), UNREPLICATED_INTERVAL, stop)
}

fn write_heavily(
    endpoints: &[String],
    options: Open,
    interval: Duration,
    stop: &AtomicBool,
) -> anyhow::Result<()> {
    let disk = blocking::Cluster::connect(endpoints)?.open(VOLUME, options)?;
    let write = |writer: u64| {
        let mut random = StdRng::seed_from_u64(writer);
        while !stop.load(Ordering::Relaxed) {
            let began = Instant::now();
            let mut data = vec![0; WRITE_BYTES as usize];
            random.fill_bytes(&mut data);
            disk.write_at(writer * WRITE_BYTES, data)?;
            thread::sleep(interval.saturating_sub(began.elapsed()));
        }
        anyhow::Ok(())
    };
    thread::scope(|scope| {
        let writers: Vec<_> =
            (0..WRITERS).map(|writer| scope.spawn(move || write(writer))).collect();
        writers.into_iter().try_for_each(|writer| writer.join().expect("a writer does not panic"))
    })
}

/// Writes until `stop` is set, then records every server that was taken for silent, dead or slow.
pub(crate) fn saturate(
    recorder: &Recorder,
    endpoints: &[String],
    stop: &AtomicBool,
) -> anyhow::Result<()> {
    let control = tidewater_client::Cluster::builder().endpoints(endpoints).build()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let written = write_heavily(endpoints, Open::exclusive(), WRITE_INTERVAL, stop);
    let mut request = rpc::ListEventsRequest::default();
    loop {
        let events = runtime.block_on(control.list_events(request))?.events;
        let Some(last) = events.last() else { return written };
        request.after_revision = last.revision;
        for rpc::Event { kind, reason, subject, detail, .. } in events {
            if reason == "silent" || matches!(kind.as_str(), "primary-replaced" | "server-slow") {
                recorder.nemesis(Op::Evict, format!("{kind} {subject} ({reason}): {detail}"));
            }
        }
    }
}
