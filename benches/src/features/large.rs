//! Measures a chunkserver that holds terabytes. Its catalog is synthetic and its slot file is sparse, so reads of data
//! reach no disk, but the look-ups of their checksums do.

mod catalog;

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, File},
    io::Read as _,
    os::unix::fs::{MetadataExt as _, symlink},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use rustix::{
    fs::{Advice, FallocateFlags, fadvise, fallocate, major, minor},
    process::{Pid, Signal, kill_process},
};
use tidewater_client::{Open, Volume};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, DeviceSpec, stop_at_signal};
use tidewater_proto::{
    geometry::{CHUNK_BYTES, SEGMENT_BYTES},
    rpc::Durability,
};
use tokio::runtime::Runtime;

use super::scale::touch_all;
use crate::{
    generator::{Mix, saturate_up_to},
    machine::{Probe, memory_mib},
    startup::evict,
    table::{self, Column, print_row},
};

const VOLUME: &str = "large";
const SERVER: Daemon = Daemon::Chunkserver(0);
const SLOTS: &str = "d0/slots";
const DEPTH: usize = 32;
/// The benchmark frees its written blocks after this many writes, to bound its use of disk space.
const WRITES_PER_PASS: u64 = 400_000;
const PASS_LIMIT: Duration = Duration::from_mins(10);
const POLL: Duration = Duration::from_millis(50);
/// Destaging and compaction count as finished once the catalog has not grown for this long.
const QUIET: Duration = Duration::from_secs(2);
/// The destager reads a row twice, and relies on the page cache in between.
const EVICTION_PERIOD_WRITING: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Stored data in GiB; each size gets a new server. The catalog takes 2.5 GiB of disk per TiB
    #[arg(long, value_delimiter = ',', default_value = "410,4096")]
    #[arg(default_value_if("quick", "true", "41"))]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=16_000))]
    gib: Vec<u64>,
    /// Duration of the reads, and of their warm-up
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Number of writes. Compactions are large, so a few million give a steadier figure for the catalog
    #[arg(long, default_value_t = 800_000, value_parser = clap::value_parser!(u64).range(1..))]
    #[arg(default_value_if("quick", "true", "50000"))]
    writes: u64,
    /// Total size of the server's caches, in MiB
    #[arg(long, default_value_t = 2_048, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    cache_mib: u64,
    /// One small server and few writes
    #[arg(long)]
    quick: bool,
    /// Parent directory of the cluster's data
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Parent directory of the sparse slot file, such as /dev/shm with 2 GiB free on Linux 6.6 or later. On a disk,
    /// allocating the scattered blocks takes most of a write's time, which a real slot file does not need
    #[arg(long)]
    slots_dir: Option<PathBuf>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    stop_at_signal()?;
    let runtime = Runtime::new()?;
    let data = Column::Right("data");
    let measurement = Column::Left("measurement");
    let result = Column::Right("result");
    let target = Column::Right("target at 4,096 GiB");
    println!("{}", table::header(&[data, measurement, result, target]));
    args.gib.iter().try_for_each(|&gib| {
        measure(args, &runtime, gib).with_context(|| format!("measuring {gib} GiB"))
    })
}

fn measure(args: &Args, runtime: &Runtime, gib: u64) -> anyhow::Result<()> {
    let print = |measurement: &str, result: String, target: &str| {
        print_row![format!("{gib} GiB"), measurement, result, target];
    };
    let bytes = gib << 30;
    let slots_dir = args
        .slots_dir
        .as_deref()
        .map(tempfile::tempdir_in)
        .transpose()
        .context("cannot use --slots-dir")?;
    let mut cluster = prepare(args, runtime, bytes)?;
    let directory = cluster.directory().join(SERVER.to_string());
    if let Some(slots_dir) = &slots_dir {
        move_slots(&directory, &slots_dir.path().join("slots"))?;
    }
    print("catalog files", format!("{} MiB", evict(&directory.join("catalog"))? >> 20), "");
    let began = Instant::now();
    cluster.restart(SERVER)?;
    print("start-up, cold cache", format!("{:.1} s", began.elapsed().as_secs_f64()), "5 s");
    let pid = cluster.pid(SERVER)?;
    let memory = || anyhow::Ok(format!("{:.0} MiB", memory_mib(&[pid])?));
    print("memory after start-up", memory()?, "");

    let volume = open(&cluster, runtime)?;
    let mut server = Server { runtime, volume, bytes, pid, directory, files: BTreeMap::new() };
    let time = Duration::from_secs(args.seconds);
    server.load(1.0, time, u64::MAX, POLL)?;
    let before = server.counters()?;
    let (reads, took) = server.load(1.0, time, u64::MAX, POLL)?;
    let reads = reads as f64;
    let after = server.counters()?;
    print("4 KiB reads", format!("{:.0} IOPS", reads / took.as_secs_f64()), "");
    print("CPU per read", format!("{:.1} us", 1e6 * before.cpu_seconds(pid)? / reads), "");
    if let Some((after, before)) = after.disk_reads.zip(before.disk_reads) {
        print(
            "catalog disk reads per read",
            format!("{:.2}", (after - before) as f64 / reads),
            "1",
        );
    }

    let before = server.counters()?;
    let took = server.write(args.writes)?;
    let writes = args.writes as f64;
    let after = server.counters()?;
    let each = |bytes: u64| format!("{:.1} KiB", bytes as f64 / 1024.0 / writes);
    print("4 KiB writes", format!("{:.0} IOPS", writes / took.as_secs_f64()), "");
    print("CPU per write", format!("{:.1} us", 1e6 * before.cpu_seconds(pid)? / writes), "");
    print("written per write", each(after.written_bytes - before.written_bytes), "");
    print("written to the catalog", each(after.catalog_bytes - before.catalog_bytes), "4 KiB");
    print("memory after the load", memory()?, "");
    Ok(())
}

/// Returns a cluster whose stopped chunkserver stores every chunk of a volume of `bytes`.
fn prepare(args: &Args, runtime: &Runtime, bytes: u64) -> anyhow::Result<Cluster> {
    let capacity_bytes = bytes + bytes / 8 + (4 << 30);
    let mut cluster = Cluster::start(ClusterSpec {
        metas: 1,
        chunkservers: 1,
        shards: 2,
        segment_bytes: SEGMENT_BYTES,
        journal_bytes: 512 << 20,
        cache_bytes: Some(args.cache_mib << 20),
        devices: vec![DeviceSpec { capacity_bytes, ..DeviceSpec::default() }],
        // Written data is discarded behind the server's back.
        scrub_bytes_per_second: Some(0),
        parent: args.dir.clone(),
        ..ClusterSpec::default()
    })?;
    cluster.create_volume(VOLUME, bytes, 1, Durability::Sync)?;
    let volume = Arc::new(open(&cluster, runtime)?);
    runtime.block_on(touch_all(&volume, bytes / SEGMENT_BYTES, u64::MAX))?;
    runtime.block_on(Volume::clone(&volume).close())?;
    // Otherwise the restart would replay the discards, and leave chunks without slots.
    cluster.destage()?;
    cluster.stop(SERVER)?;
    let directory = cluster.directory().join(SERVER.to_string());
    catalog::fill(&directory.join("catalog"))?;
    // The first chunk of the file is its header.
    slots(&directory)?.set_len(CHUNK_BYTES + bytes)?;
    discard_data(&directory)?;
    Ok(cluster)
}

fn open(cluster: &Cluster, runtime: &Runtime) -> anyhow::Result<Volume> {
    let client = runtime.block_on(tidewater_client::Cluster::connect(cluster.endpoints()))?;
    Ok(runtime.block_on(client.volume(VOLUME).open(Open::exclusive()))?)
}

fn slots(directory: &Path) -> std::io::Result<File> {
    File::options().write(true).open(directory.join(SLOTS))
}

/// Replaces the slot file, which must have no data, with a link to a copy at `to`.
fn move_slots(directory: &Path, to: &Path) -> std::io::Result<()> {
    let old = File::open(directory.join(SLOTS))?;
    let mut new = File::create(to)?;
    new.set_len(old.metadata()?.len())?;
    std::io::copy(&mut old.take(CHUNK_BYTES), &mut new)?;
    fs::remove_file(directory.join(SLOTS))?;
    symlink(to.canonicalize()?, directory.join(SLOTS))
}

fn discard_data(directory: &Path) -> anyhow::Result<()> {
    let file = slots(directory)?;
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(fallocate(&file, hole, CHUNK_BYTES, file.metadata()?.len() - CHUNK_BYTES)?)
}

/// The chunkserver under test, and the open volume through which the benchmark sends requests.
struct Server<'a> {
    runtime: &'a Runtime,
    volume: Volume,
    bytes: u64,
    pid: u32,
    directory: PathBuf,
    /// The last known size of every file that the catalog has had. RocksDB only appends, and reuses no name.
    files: BTreeMap<OsString, u64>,
}

struct Counters {
    probe: Probe,
    written_bytes: u64,
    catalog_bytes: u64,
    /// Reads of the entire block device, if the file system has one.
    disk_reads: Option<u64>,
}

impl Counters {
    /// The server's CPU time since these counters were read.
    fn cpu_seconds(&self, pid: u32) -> anyhow::Result<f64> {
        Ok(self.probe.used()?.servers[&pid])
    }
}

impl Server<'_> {
    fn counters(&mut self) -> anyhow::Result<Counters> {
        let io = fs::read_to_string(format!("/proc/{}/io", self.pid))?;
        let written = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
        let disk = fs::metadata(&self.directory)?.dev();
        let stat =
            fs::read_to_string(format!("/sys/dev/block/{}:{}/stat", major(disk), minor(disk)));
        Ok(Counters {
            probe: Probe::now(&[self.pid])?,
            written_bytes: written.context("the kernel does not count a process's I/O")?.parse()?,
            catalog_bytes: self.watch_catalog(false)?,
            disk_reads: stat.ok().and_then(|stat| stat.split_whitespace().next()?.parse().ok()),
        })
    }

    /// Returns the bytes written to the catalog's files. With `evicts`, also drops the files from the page cache.
    fn watch_catalog(&mut self, evicts: bool) -> anyhow::Result<u64> {
        for entry in fs::read_dir(self.directory.join("catalog"))?.flatten() {
            // A compaction may have deleted the file.
            let Ok(file) = File::open(entry.path()) else { continue };
            self.files.insert(entry.file_name(), file.metadata()?.len());
            if evicts {
                fadvise(&file, 0, None, Advice::DontNeed)?;
            }
        }
        Ok(self.files.values().sum())
    }

    /// Runs random requests for `time`, and at most `requests`. Returns their number and duration.
    fn load(
        &mut self,
        read_ratio: f64,
        time: Duration,
        requests: u64,
        eviction_period: Duration,
    ) -> anyhow::Result<(u64, Duration)> {
        let volume = self.volume.clone();
        let bytes = self.bytes;
        let mix = Mix::blocks(DEPTH, read_ratio);
        self.watch_catalog(true)?;
        let load = self.runtime.spawn(async move {
            let began = Instant::now();
            let done = saturate_up_to(&volume, mix, bytes, time, rand::random(), requests).await?;
            anyhow::Ok((done.len(), began.elapsed()))
        });
        let mut evicted = Instant::now();
        while !load.is_finished() {
            thread::sleep(POLL);
            let evicts = evicted.elapsed() >= eviction_period;
            self.watch_catalog(evicts)?;
            if evicts {
                evicted = Instant::now();
            }
        }
        self.runtime.block_on(load)?
    }

    /// Writes random blocks, and waits for their destaging and compactions. Returns the duration of the writes alone.
    fn write(&mut self, mut writes: u64) -> anyhow::Result<Duration> {
        let mut total = Duration::ZERO;
        while writes > 0 {
            let wanted = writes.min(WRITES_PER_PASS);
            let (done, took) = self.load(0.0, PASS_LIMIT, wanted, EVICTION_PERIOD_WRITING)?;
            ensure!(done == wanted, "only {done} of {wanted} writes finished in {PASS_LIMIT:?}");
            writes -= done;
            total += took;
            kill_process(Pid::from_raw(self.pid.cast_signed()).context("no pid")?, Signal::USR1)?;
            let mut written = 0;
            let mut grown = Instant::now();
            while grown.elapsed() < QUIET {
                thread::sleep(POLL);
                let now = self.watch_catalog(false)?;
                if now != written {
                    written = now;
                    grown = Instant::now();
                }
            }
            discard_data(&self.directory)?;
        }
        Ok(total)
    }
}
