//! Measures 4+2 erasure coding on seven chunkservers: space, encoding and rebuild rates, memory and read latency.

use std::{
    collections::BTreeMap,
    fs, thread,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use tidewater_client::{BlockDeviceExt as _, Open, Volume};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon};
use tidewater_proto::{
    erasure::Base,
    numeric::{Rank, percentile},
    record::SegmentRecord,
    rpc,
};

use crate::table::{self, RESULTS, print_row};

const MIB: u64 = 1 << 20;
const BLOCK: u64 = 4096;
const VOLUME: &str = "v";
const SERVERS: usize = 7;
const SEGMENTS: u64 = 8;
const LIMIT: Duration = Duration::from_mins(10);
/// Long enough to time degraded reads before the rebuild starts.
const REPAIR_DELAY: Duration = Duration::from_secs(5);
/// A latency is the median of at most this many reads, issued within this time.
const READS: (usize, Duration) = (2_000, Duration::from_millis(1_500));
/// Space use counts as settled once it has not changed for this long.
const SETTLED: Duration = Duration::from_secs(2);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Use a volume of 512 MiB instead of 4 GiB
    #[arg(long)]
    quick: bool,
    /// Size of a segment in MiB. The volume has eight
    #[arg(long, conflicts_with = "quick", value_parser = clap::value_parser!(u64).range(4..=1024))]
    segment_mib: Option<u64>,
}

struct Bench {
    cluster: Cluster,
    volume: Volume,
    id: u64,
    segment_mib: u64,
    /// Offsets of the blocks that have not been read, in random order. No read can therefore hit a cache.
    unread: Vec<u64>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let mut bench = Bench::start(args.segment_mib.unwrap_or(if args.quick { 64 } else { 512 }))?;
    let mib = bench.mib() as f64;
    println!("{}", table::header(&RESULTS));
    let before = bench.settled_mib(3.0 * mib..f64::MAX)? / mib;
    let replicated = bench.read_latency_us(|_| true)?;
    let replica_rate = bench.rebuild_replicas()?;
    print_row!["replica rebuild", format!("{replica_rate:.0} MiB/s"), ""];
    let print_rate = |what: &str, rate: f64| {
        let share = 100.0 * rate / replica_rate;
        print_row![what, format!("{rate:.0} MiB/s ({share:.0} %)"), "at least 50 %"];
    };
    let print_latency = |what: &str, us: f64, most: u32| {
        let times = us / replicated;
        print_row![
            format!("4 KiB read, {what}"),
            format!("{us:.0} us ({times:.2}x)"),
            format!("at most {most}x")
        ];
    };

    // New processes hold no free memory from the earlier phases, which would hide the growth.
    bench.cluster.kill_all()?;
    bench.cluster.start_all()?;
    bench.cluster.await_full_redundancy(bench.id, LIMIT)?;
    let idle = bench.memory_mib("VmRSS:")?;
    let growth = |bench: &Bench| {
        let peaks = bench.memory_mib("VmHWM:")?;
        anyhow::Ok(peaks.iter().map(|(daemon, peak)| peak - idle[daemon]).fold(0.0, f64::max))
    };
    print_rate("encoding", bench.encode()?);
    print_row![
        "extra memory of a server, encoding",
        format!("{:.0} MiB", growth(&bench)?),
        "at most 64 MiB"
    ];
    let after = bench.settled_mib(mib..3.0 * mib)? / mib;
    print_row![
        format!("space for {mib} MiB"),
        format!("{after:.3}x, from {before:.3}x"),
        "at most 1.55x"
    ];

    print_row!["4 KiB read, replicated and uncached", format!("{replicated:.0} us"), ""];
    print_latency("coded", bench.read_latency_us(|_| true)?, 2);
    let (degraded, rate) = bench.lose_fragments()?;
    print_latency("degraded", degraded, 4);
    print_rate("fragment rebuild", rate);
    let grown = growth(&bench)?;
    print_row![
        "extra memory of a server, including the rebuild",
        format!("{grown:.0} MiB"),
        "at most 64 MiB"
    ];
    bench.read_latency_us(|_| true).map(drop)
}

/// The contents of a block, which neither compress nor repeat.
fn block(offset: u64) -> [u8; BLOCK as usize] {
    let mut data = [0; BLOCK as usize];
    StdRng::seed_from_u64(offset).fill(&mut data[..]);
    data
}

fn records(cluster: &Cluster, volume: u64) -> anyhow::Result<Vec<SegmentRecord>> {
    cluster.segments(volume)?.iter().map(|segment| Ok(segment.try_into()?)).collect()
}

fn bases(records: &[SegmentRecord]) -> impl Iterator<Item = &Base> {
    records.iter().flat_map(|record| &record.coding.bases)
}

impl Bench {
    fn start(segment_mib: u64) -> anyhow::Result<Self> {
        let cluster = Cluster::start(ClusterSpec {
            metas: 1,
            chunkservers: SERVERS,
            segment_bytes: segment_mib * MIB,
            journal_bytes: 64 * MIB,
            repair_delay: REPAIR_DELAY,
            ..ClusterSpec::default()
        })?;
        let size = SEGMENTS * segment_mib * MIB;
        let id = cluster.create_volume(VOLUME, size, 3, rpc::Durability::Sync)?.id;
        let volume = cluster.block_on(cluster.control().volume(VOLUME).open(Open::exclusive()))?;
        let writes = stream::iter((0..size).step_by(MIB as usize)).map(|offset| {
            let blocks: Vec<_> =
                (offset..offset + MIB).step_by(BLOCK as usize).map(block).collect();
            volume.write_at(offset, blocks.into_flattened())
        });
        cluster.block_on(writes.buffered(8).try_collect::<()>())?;
        let mut unread: Vec<_> = (0..size).step_by(BLOCK as usize).collect();
        unread.shuffle(&mut StdRng::seed_from_u64(1));
        Ok(Self { cluster, volume, id, segment_mib, unread })
    }

    fn mib(&self) -> u64 {
        SEGMENTS * self.segment_mib
    }

    /// Waits until the space used on all devices has settled within `expected`, and returns it.
    fn settled_mib(&mut self, expected: std::ops::Range<f64>) -> anyhow::Result<f64> {
        let mut last = (0, Instant::now());
        Ok(self.cluster.await_condition("space use to settle", LIMIT, |cluster| {
            let servers = cluster.servers().map_err(|error| error.to_string())?;
            let used = servers.iter().flat_map(|s| &s.devices).map(|d| d.used_bytes).sum::<u64>();
            if used != last.0 {
                last = (used, Instant::now());
            }
            let mib = used as f64 / MIB as f64;
            let is_settled = expected.contains(&mib) && last.1.elapsed() > SETTLED;
            is_settled.then_some(mib).ok_or(format!("{mib} MiB"))
        })?)
    }

    /// Reads a field of `/proc/PID/status` for each running chunkserver.
    fn memory_mib(&self, field: &str) -> anyhow::Result<BTreeMap<Daemon, f64>> {
        let running = (0..SERVERS).map(Daemon::Chunkserver).filter(|s| self.cluster.is_running(*s));
        let read = |daemon| {
            let status = fs::read_to_string(format!("/proc/{}/status", self.cluster.pid(daemon)?))?;
            let line = status.lines().find_map(|line| line.strip_prefix(field));
            let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
            Ok((daemon, kib.with_context(|| format!("{daemon} has no {field}"))? / 1024.0))
        };
        running.map(read).collect()
    }

    /// Reads and checks one block at a time from the chunks that `wanted` accepts. Returns the median latency.
    fn read_latency_us(&mut self, wanted: impl Fn(u64) -> bool) -> anyhow::Result<f64> {
        let offsets = self.unread.extract_if(.., |offset| wanted(*offset / MIB));
        let offsets: Vec<_> = offsets.take(READS.0).collect();
        let began = Instant::now();
        let mut times = Vec::new();
        self.cluster.block_on(async {
            for offset in offsets.into_iter().take_while(|_| began.elapsed() < READS.1) {
                let asked = Instant::now();
                let data = self.volume.read_at(offset, BLOCK as u32).await?;
                times.push(asked.elapsed());
                ensure!(data[..] == block(offset), "wrong data at offset {offset}");
            }
            Ok(())
        })?;
        let median = percentile(&mut times, 50.0, Rank::Exceeding);
        Ok(median.context("no block was read")?.as_secs_f64() * 1e6)
    }

    /// Waits for a condition on the segment records, and returns the time at which it was met.
    fn await_records(
        &mut self,
        what: &str,
        reached: impl Fn(&[SegmentRecord]) -> bool,
    ) -> anyhow::Result<Instant> {
        Ok(self.cluster.await_condition(what, LIMIT, |cluster| {
            let records = records(cluster, self.id).map_err(|error| error.to_string())?;
            reached(&records).then(Instant::now).ok_or_else(|| format!("{records:?}"))
        })?)
    }

    /// Kills the server that occurs most often in `servers`. Returns its id and daemon.
    fn kill_busiest(&mut self, servers: &[u64]) -> anyhow::Result<(u64, Daemon)> {
        let count = |server: &u64| servers.iter().filter(|other| *other == server).count();
        let victim = servers.iter().copied().max_by_key(count).context("nothing is stored")?;
        let daemon = self.cluster.daemon_of(victim)?.context("unknown server")?;
        self.cluster.kill(daemon)?;
        Ok((victim, daemon))
    }

    /// Returns the MiB/s restored after the loss of a server, from the placement of the first spare on.
    fn rebuild_replicas(&mut self) -> anyhow::Result<f64> {
        let records = records(&self.cluster, self.id)?;
        let servers: Vec<_> = records.iter().flat_map(|r| &r.members).map(|m| m.server.0).collect();
        let (victim, daemon) = self.kill_busiest(&servers)?;
        let lost = servers.iter().filter(|server| **server == victim).count() as u64;
        let is_whole = |record: &SegmentRecord| {
            record.members.iter().filter(|member| member.server.0 != victim).count() == 3
        };
        let began = self.await_records("a replica rebuild to start", |records| {
            // The victim itself may become a learner before it is found dead.
            let mut learners = records.iter().flat_map(|record| &record.learners);
            learners.any(|learner| learner.server.0 != victim) || records.iter().all(is_whole)
        })?;
        let ended = self.await_records("the replicas", |records| records.iter().all(is_whole))?;
        self.cluster.restart(daemon)?;
        self.await_records("the old replicas to be deleted", |records| {
            records.iter().all(|record| record.retired.is_empty())
        })?;
        Ok((lost * self.segment_mib) as f64 / (ended - began).as_secs_f64())
    }

    /// Returns the MiB/s of volume data that is coded.
    fn encode(&mut self) -> anyhow::Result<f64> {
        let control = self.cluster.control();
        let volume = VOLUME.to_owned();
        let scheme = Some(rpc::ErasureScheme { data: 4, parity: 2 });
        let policy = Some(rpc::ErasurePolicy { scheme, cold_after_ms: None });
        let request = rpc::SetErasurePolicyRequest { volume: volume.clone(), policy };
        self.cluster.block_on(control.set_erasure_policy(request))?;
        let began = Instant::now();
        let bytes = self.mib() * MIB;
        self.cluster.block_on(control.encode_volume(rpc::EncodeVolumeRequest { volume }))?;
        self.cluster.await_condition("the volume to be coded", LIMIT, |cluster| {
            let request = rpc::ListCodingStatusRequest { volume: VOLUME.to_owned() };
            let listed = cluster.block_on(cluster.control().list_coding_status(request));
            let volumes = listed.map_err(|error| error.to_string())?.volumes;
            let is_coded = volumes.iter().any(|status| status.coded_bytes == bytes);
            is_coded.then_some(()).ok_or(format!("{volumes:?}"))
        })?;
        Ok(self.mib() as f64 / began.elapsed().as_secs_f64())
    }

    /// Kills a server. Returns the latency of reads that must decode, and the MiB/s of fragments restored.
    fn lose_fragments(&mut self) -> anyhow::Result<(f64, f64)> {
        let placed = records(&self.cluster, self.id)?;
        let data = bases(&placed).flat_map(|base| &base.fragments[..base.scheme.data.into()]);
        let (victim, _) = self.kill_busiest(&data.map(|f| f.server.0).collect::<Vec<_>>())?;
        let is_hit = |base: &&Base| base.fragments.iter().any(|f| f.server.0 == victim);
        let lost_mib: u32 = bases(&placed).filter(is_hit).map(Base::stripes).sum();
        let is_rebuilding = |records: &[SegmentRecord]| {
            let replaces = |base: &Base| base.fragments.iter().any(|f| f.replacement.is_some());
            bases(records).any(replaces) || !bases(records).any(|base| is_hit(&base))
        };
        self.await_records("the failover", |records| {
            let has_left = |r: &SegmentRecord| r.members.iter().all(|m| m.server.0 != victim);
            records.iter().all(|record| record.is_active() && has_left(record))
        })?;
        // Clients look up the new primaries meanwhile.
        thread::sleep(Duration::from_millis(200));
        let segment_mib = self.segment_mib;
        let latency = self.read_latency_us(|chunk| {
            placed[(chunk / segment_mib) as usize].coding.bases.iter().any(|base| {
                let found = base.locate((chunk % segment_mib) as u32);
                found.is_some_and(|(_, column)| base.fragments[column].server.0 == victim)
            })
        })?;
        let is_late = is_rebuilding(&records(&self.cluster, self.id)?);
        ensure!(!is_late, "the rebuild started before the degraded reads ended");
        let began = self.await_records("a fragment rebuild to start", is_rebuilding)?;
        let ended = self.await_records("the fragments", |r| !bases(r).any(|base| is_hit(&base)))?;
        Ok((latency, f64::from(lost_mib) / (ended - began).as_secs_f64()))
    }
}
