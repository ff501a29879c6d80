//! Plays block requests against real chunkservers whose fast tier holds a tenth of the data. The demo and the
//! tiering benchmark share it.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tidewater_base::block_trace::Request;
use tidewater_client::{BlockDeviceExt as _, Open, Volume};
use tidewater_launcher::{Cluster, ClusterSpec, DeviceSpec};
use tidewater_proto::rpc;

const MIB: u64 = 1 << 20;
const SECTOR_BYTES: u32 = 512;
const REQUEST_BYTES_MAX: u32 = 8 << 20;
const VOLUME: &str = "v";
const FILL_TIMEOUT: Duration = Duration::from_mins(20);
/// The seek time of the slow tier, which is a disk with one arm.
pub const HDD_LATENCY: Duration = Duration::from_millis(8);
const HDD_BYTES_PER_SECOND: u64 = 150_000_000;
/// Time for a policy to reach the chunkserver.
const POLICY_DELAY: Duration = Duration::from_millis(1_200);

/// An emulated hard disk with the timing that `predict replay` assumes.
pub(crate) fn hard_disk() -> DeviceSpec {
    DeviceSpec {
        name: "hdd".to_owned(),
        tier: rpc::Tier::Hdd,
        bytes_per_second: Some(HDD_BYTES_PER_SECOND),
        seek_time: Some(HDD_LATENCY),
        ..DeviceSpec::default()
    }
}

/// How a server places its chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Tiering {
    /// Nothing moves.
    Off,
    /// The default policy, without prediction.
    Reacting,
    /// The default policy.
    Predicting,
}

/// Requests on one volume, every chunk of which they touch.
#[derive(Debug)]
#[non_exhaustive]
pub struct Excerpt {
    /// The requests, in order.
    pub requests: Vec<Request>,
    /// The size of the volume in MiB.
    pub chunks: u64,
}

impl Excerpt {
    /// Takes up to `count` requests from the trace's middle read on, and ends early beyond `chunks_max` chunks.
    /// Requests are aligned to sectors, gaps are shortened to `gap_max`, and untouched chunks are cut out.
    pub fn new(trace: &[Request], count: usize, chunks_max: usize, gap_max: Duration) -> Self {
        let reads: Vec<_> = (0..trace.len()).filter(|&at| trace[at].is_read).collect();
        let middle = reads.get(reads.len() / 2).copied().unwrap_or(0);
        let rest = &trace[middle.min(trace.len().saturating_sub(count))..];
        let mut requests = Vec::new();
        let mut chunks = BTreeMap::new();
        let mut time_us = 0;
        for (number, &request) in rest.iter().take(count).enumerate() {
            if chunks.len() >= chunks_max {
                break;
            }
            let gap_us = request.time_us.saturating_sub(rest[number.saturating_sub(1)].time_us);
            time_us += gap_us.min(gap_max.as_micros() as u64);
            let offset = request.offset - request.offset % u64::from(SECTOR_BYTES);
            let bytes = request.bytes.clamp(1, REQUEST_BYTES_MAX).next_multiple_of(SECTOR_BYTES);
            let touched = offset / MIB..offset.saturating_add(bytes.into()).div_ceil(MIB);
            chunks.extend(touched.map(|chunk| ((request.volume, chunk), 0)));
            requests.push(Request { time_us, offset, bytes, ..request });
        }
        chunks.values_mut().zip(0..).for_each(|(position, next)| *position = next);
        for request in &mut requests {
            request.offset =
                chunks[&(request.volume, request.offset / MIB)] * MIB + request.offset % MIB;
        }
        Self { requests, chunks: chunks.len() as u64 }
    }
}

/// A cluster, and its only volume, which has a replica on every chunkserver.
#[non_exhaustive]
pub struct Rig {
    /// The open volume. It is dropped before the cluster's runtime.
    pub volume: Volume,
    /// The processes.
    pub cluster: Cluster,
}

impl Rig {
    /// Starts a server with `devices`, and fills a volume of `chunks` MiB.
    ///
    /// # Errors
    ///
    /// Fails if the cluster does not start, or cannot store the data.
    pub fn start(
        devices: Vec<DeviceSpec>,
        chunks: u64,
        parent: Option<PathBuf>,
    ) -> anyhow::Result<Self> {
        Self::replicated(1, devices, chunks, parent)
    }

    fn replicated(
        replicas: u8,
        devices: Vec<DeviceSpec>,
        chunks: u64,
        parent: Option<PathBuf>,
    ) -> anyhow::Result<Self> {
        let chunkservers = replicas.into();
        let spec = ClusterSpec { metas: 1, chunkservers, devices, ..ClusterSpec::default() };
        let mut cluster = Cluster::start(ClusterSpec { segment_bytes: 1 << 30, parent, ..spec })?;
        cluster.create_volume(VOLUME, chunks * MIB, replicas.into(), rpc::Durability::Sync)?;
        let volume = cluster.block_on(cluster.control().volume(VOLUME).open(Open::exclusive()))?;
        // Every run starts with the same arbitrary chunks on the fast tier.
        let mut order: Vec<_> = (0..chunks).collect();
        order.sort_by_key(|chunk| chunk.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let write = |chunk: u64| volume.write_at(chunk * MIB, content(chunk * MIB, MIB as u32));
        cluster.block_on(stream::iter(order).map(write).buffered(8).try_collect::<()>())?;
        cluster.await_condition("the data to be destaged", FILL_TIMEOUT, |cluster| {
            let status = cluster.block_on(cluster.control().get_tier_status(rpc::Empty {}));
            let volumes = status.map_err(|error| error.to_string())?.volumes;
            let stored: u64 =
                volumes.iter().flat_map(|v| &v.heat).flat_map(|h| &h.tier_chunks).sum();
            (stored == chunks * u64::from(replicas)).then_some(()).ok_or(format!("{stored} chunks"))
        })?;
        Ok(Self { volume, cluster })
    }

    /// Starts three servers, each with an emulated hard disk and with NVMe for a tenth of the `chunks`.
    ///
    /// # Errors
    ///
    /// As for [`start`](Self::start).
    pub fn tiered(chunks: u64, tiering: Tiering, parent: Option<PathBuf>) -> anyhow::Result<Self> {
        // The device also needs its reserve for new writes.
        let fast = chunks.div_ceil(10);
        let capacity_bytes = (fast + 4 + 1 + 3 * (fast / 60).max(1)) * MIB;
        let hdd = DeviceSpec { capacity_bytes: (2 * chunks + 256) * MIB, ..hard_disk() };
        let nvme = DeviceSpec { capacity_bytes, ..DeviceSpec::default() };
        let rig = Self::replicated(3, vec![nvme, hdd], chunks, parent)?;
        rig.set(tiering)?;
        Ok(rig)
    }

    /// Sets the policy, and waits until the chunkservers have it.
    ///
    /// # Errors
    ///
    /// Fails if the meta node refuses the policy.
    pub fn set(&self, tiering: Tiering) -> anyhow::Result<()> {
        let policy = Some(rpc::TierPolicy {
            off: tiering == Tiering::Off,
            no_prediction: tiering == Tiering::Reacting,
            ..Default::default()
        });
        let request = rpc::SetTierPolicyRequest { policy, ..Default::default() };
        self.cluster.block_on(self.cluster.control().set_tier_policy(request))?;
        thread::sleep(POLICY_DELAY);
        Ok(())
    }

    /// Issues one request at a time, each no sooner after the last than its timestamp says, and checks the data.
    /// Returns the latency of each read.
    ///
    /// # Errors
    ///
    /// Fails if a request fails or returns wrong data, or if the process is interrupted.
    pub fn play(&self, requests: &[Request]) -> anyhow::Result<Vec<Duration>> {
        let mut latencies = Vec::new();
        for (number, &Request { time_us, offset, bytes, is_read, .. }) in (1..).zip(requests) {
            ensure!(!tidewater_launcher::is_interrupted(), "interrupted");
            let expected = content(offset, bytes);
            let began = Instant::now();
            if is_read {
                let found = self.cluster.block_on(self.volume.read_at(offset, bytes))?;
                latencies.push(began.elapsed());
                ensure!(found == expected, "wrong data at offset {offset}");
            } else {
                self.cluster.block_on(self.volume.write_at(offset, expected)).context("write")?;
            }
            let gap = requests.get(number).map_or(0, |next| next.time_us - time_us);
            thread::sleep(Duration::from_micros(gap).saturating_sub(began.elapsed()));
        }
        Ok(latencies)
    }
}

/// Runs `work` for all `inputs` at once. Rigs mostly wait for their throttles, so they can share the machine.
///
/// # Errors
///
/// Returns the first error.
pub fn side_by_side<I: Send, T: Send>(
    inputs: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> anyhow::Result<T> + Sync,
) -> anyhow::Result<Vec<T>> {
    thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = inputs.into_iter().map(|i| scope.spawn(move || work(i))).collect();
        let join = |thread: thread::ScopedJoinHandle<'_, _>| {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        };
        threads.into_iter().map(join).collect()
    })
}

/// The mean of `latencies` in milliseconds.
pub fn mean_ms(latencies: &[Duration]) -> f64 {
    latencies.iter().sum::<Duration>().as_secs_f64() * 1e3 / latencies.len().max(1) as f64
}

/// The volume's data, which writes never change. Each chunk repeats its own number.
fn content(offset: u64, bytes: u32) -> Vec<u8> {
    let mut data = Vec::with_capacity(bytes as usize);
    let end = offset + u64::from(bytes);
    for chunk in offset / MIB..end.div_ceil(MIB) {
        let length = end.min((chunk + 1) * MIB) - offset.max(chunk * MIB);
        data.extend_from_slice(&(!chunk).to_le_bytes().repeat(length as usize / 8));
    }
    data
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_excerpt_is_dense_and_bounded() {
        let read =
            |time_us, offset| Request { time_us, volume: 0, offset, bytes: 1, is_read: true };
        let trace = [read(5, 90 * MIB + 513), read(9_000, 7 * MIB), read(9_010, 50 * MIB)];
        let excerpt = |chunks_max| {
            let found = Excerpt::new(&trace, 3, chunks_max, Duration::from_millis(1)).requests;
            found.iter().map(|r| (r.time_us, r.offset, r.bytes)).collect::<Vec<_>>()
        };
        assert_eq!(excerpt(9), [(0, 2 * MIB + 512, 512), (1_000, 0, 512), (1_010, MIB, 512)]);
        assert_eq!(excerpt(2), [(0, MIB + 512, 512), (1_000, 0, 512)]);
    }
}
