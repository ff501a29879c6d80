//! One turn without fio: through the client library, or over vhost-user-blk, for which fio has no engine.

use std::time::Duration;

use anyhow::Context as _;
use hdrhistogram::Histogram;
use tidewater_client::{Cluster, Open};

use super::usage::{Meter, Usage};
use crate::{
    fio::{Device, Job},
    frontend::Frontend,
    generator::{Mix, saturate_up_to},
    library::{MIXES, Place},
    machine::{memory_mib, own_cpu_seconds},
};

pub(super) enum Client {
    /// The other stores have native clients, which pay for no gateway.
    Library(Place),
    Gateway(Frontend),
}

fn through_library(
    place: &Place,
    mix: Mix,
    time: Duration,
    most: u64,
) -> anyhow::Result<(Histogram<u64>, Usage)> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let cluster = Cluster::connect(&place.endpoints).await?;
        let volume = cluster.volume(place.volume).open(Open::shared()).await?;
        let mut meter = Meter::start(&place.servers)?;
        let latency_us =
            saturate_up_to(&volume, mix, place.span_bytes, time, rand::random(), most).await?;
        let used = meter.lap()?;
        volume.close().await?;
        Ok((latency_us, used))
    })
}

/// Runs a job of `jobs.fio` for `seconds`, or until it has transferred `bytes`.
pub(super) fn measure(
    client: &Client,
    device: &Device,
    job: &str,
    seconds: u64,
    bytes: Option<u64>,
) -> anyhow::Result<Job> {
    let mix = MIXES.into_iter().find(|mix| mix.name == job);
    let mix = mix.with_context(|| format!("the library has no job {job}"))?;
    let most = bytes.map_or(u64::MAX, |bytes| bytes.div_ceil(mix.block_bytes.into()));
    let time = Duration::from_secs(seconds);
    // The client and the load generator run in this process.
    let cpu_before = own_cpu_seconds();
    let (latency_us, used) = match client {
        Client::Library(place) => through_library(place, mix, time, most)?,
        Client::Gateway(frontend) => {
            let mut meter = Meter::start(&device.servers)?;
            (frontend.saturate(mix, device.bytes, time, most)?, meter.lap()?)
        }
    };
    let client_cpu_seconds = own_cpu_seconds() - cpu_before;
    let requests = latency_us.len() as f64;
    let iops = requests / used.seconds;
    let writes = requests * (1.0 - mix.read_ratio);
    // The generator has one histogram, which stands for both the reads and the writes of a mix.
    let sides = usize::from(mix.read_ratio > 0.0) + usize::from(mix.read_ratio < 1.0);
    let quantiles = [0.5, 0.99, 0.999].map(|share| latency_us.value_at_quantile(share) as f64);
    Ok(Job {
        name: job.to_owned(),
        iops,
        mbps: iops * f64::from(mix.block_bytes) / 1e6,
        requests,
        writes,
        latency_max_us: latency_us.max() as f64,
        latency_us: vec![quantiles; sides],
        cpu_servers: 1e3 * used.cpu_seconds / requests.max(1.0),
        cpu_fio: 1e3 * client_cpu_seconds / requests.max(1.0),
        memory_mib: memory_mib(&device.servers)?,
        disk_kib_per_write: (writes > 0.0).then(|| used.written_bytes / 1024.0 / writes),
        ..Job::default()
    })
}
