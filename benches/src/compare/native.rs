//! One turn through the client library. The other stores have native clients, which pay for no gateway.

use std::time::Duration;

use anyhow::Context as _;
use tidewater_client::{Cluster, Open};

use super::usage::Meter;
use crate::{
    fio::Job,
    generator::saturate_up_to,
    library::{MIXES, Place},
    machine::memory_mib,
};

/// Runs a job of `jobs.fio` for `seconds`, or until it has transferred `bytes`.
pub(super) fn measure(
    place: &Place,
    job: &str,
    seconds: u64,
    bytes: Option<u64>,
) -> anyhow::Result<Job> {
    let mix = MIXES.into_iter().find(|mix| mix.name == job);
    let mix = mix.with_context(|| format!("the library has no job {job}"))?;
    let most = bytes.map_or(u64::MAX, |bytes| bytes.div_ceil(mix.block_bytes.into()));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (latency_us, used) = runtime.block_on(async {
        let cluster = Cluster::connect(&place.endpoints).await?;
        let volume = cluster.volume(place.volume).open(Open::shared()).await?;
        let (mut meter, time) = (Meter::start(&place.servers)?, Duration::from_secs(seconds));
        let latency_us =
            saturate_up_to(&volume, mix, place.span_bytes, time, rand::random(), most).await?;
        let used = meter.lap()?;
        volume.close().await?;
        anyhow::Ok((latency_us, used))
    })?;
    let requests = latency_us.len() as f64;
    let (iops, writes) = (requests / used.seconds, requests * (1.0 - mix.read_ratio));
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
        memory_mib: memory_mib(&place.servers)?,
        disk_kib_per_write: (writes > 0.0).then(|| used.written_bytes / 1024.0 / writes),
        ..Job::default()
    })
}
