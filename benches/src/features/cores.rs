//! Shows how the CPU time of one volume divides among threads, in the gateway and in the library.

use std::{collections::BTreeMap, fs, num::NonZeroUsize, time::Duration};

use anyhow::Context as _;
use tidewater_client::Open;
use tidewater_launcher::{Cluster, ClusterSpec, ExportSpec};
use tidewater_proto::rpc::Durability;

use crate::{
    fio::Device,
    generator::{iops, prefill},
    library::MIXES,
    number::median,
    table::{
        self,
        Column::{Left, Right},
        print_row,
    },
};

const SPAN_BYTES: u64 = 256 << 20;
/// Reads come first, so that they do not compete with destaging.
const JOBS: [&str; 4] =
    ["randread-4k-qd32", "seqread-1m-qd8", "seqwrite-1m-qd8", "randwrite-4k-qd32"];
const LIBRARY_VOLUME: &str = "library";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// One short run of each job
    #[arg(long)]
    quick: bool,
    /// The number of threads to compare with one
    #[arg(long, default_value = "4")]
    threads: NonZeroUsize,
}

/// One run of a job.
struct Run {
    iops: f64,
    session_seconds: f64,
    /// The CPU time of each I/O thread.
    io_seconds: Vec<f64>,
}

/// The name and CPU seconds of a process's threads, by id.
struct Threads(BTreeMap<u32, (String, f64)>);

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let (rounds, seconds) = if args.quick { (1, 2) } else { (5, 4) };
    let settings = [NonZeroUsize::MIN, args.threads];
    let spec = ClusterSpec { metas: 1, chunkservers: 3, ..ClusterSpec::default() };
    let mut cluster = Cluster::start(spec)?;
    let gateways =
        [export(&mut cluster, "one", settings[0])?, export(&mut cluster, "many", settings[1])?];
    cluster.create_volume(LIBRARY_VOLUME, SPAN_BYTES, 3, Durability::Sync)?;
    let open = |options| cluster.control().volume(LIBRARY_VOLUME).open(options);
    cluster.block_on(async {
        let volume = open(Open::exclusive()).await?;
        prefill(&volume, SPAN_BYTES).await?;
        anyhow::Ok(volume.close().await?)
    })?;

    let through_gateway = |job: &str, side: usize| {
        let (device, pid) = &gateways[side];
        let before = Threads::of(*pid)?;
        let iops = device.measure("cores", job, seconds)?.iops;
        // A gateway's first export runs on its main thread.
        Ok(Threads::of(*pid)?.since(&before, iops, |id, _| id == *pid))
    };
    let through_library = |job: &str, side: usize| {
        let mix = *MIXES.iter().find(|mix| mix.name == job).context("unknown job")?;
        cluster.block_on(async {
            let volume = open(Open::exclusive().threads(settings[side])).await?;
            let pid = std::process::id();
            let session = format!("tw-{LIBRARY_VOLUME}");
            let before = Threads::of(pid)?;
            let iops = iops(&volume, mix, SPAN_BYTES, Duration::from_secs(seconds)).await?;
            let run = Threads::of(pid)?.since(&before, iops, |_, name| name == session);
            volume.close().await?;
            Ok(run)
        })
    };
    println!(
        "{}",
        table::header(&[
            Left("client"),
            Left("job"),
            Right("threads"),
            Right("IOPS"),
            Right("session thread, us per request"),
            Right("I/O threads, us per request"),
        ])
    );
    for job in JOBS {
        compare(("gateway", job), settings, rounds, seconds, through_gateway)?;
        compare(("library", job), settings, rounds, seconds, through_library)?;
    }
    Ok(())
}

/// Creates and prefills a volume, and exports it from a dedicated gateway. The result includes the gateway's pid.
fn export(
    cluster: &mut Cluster,
    volume: &str,
    threads: NonZeroUsize,
) -> anyhow::Result<(Device, u32)> {
    cluster.create_volume(volume, SPAN_BYTES, 3, Durability::Sync)?;
    let gateway = cluster.add_gateway(&[ExportSpec::exclusive(volume)])?;
    cluster.stop(gateway)?;
    let file = cluster.directory().join(format!("{gateway}.toml"));
    fs::write(&file, format!("volume-threads = {threads}\n{}", fs::read_to_string(&file)?))?;
    cluster.restart(gateway)?;
    let uri = cluster.nbd_unix_uri(gateway, volume).context("the socket's path is too long")?;
    let device = Device {
        engine: vec!["--ioengine=nbd".to_owned(), format!("--uri={uri}")],
        variables: Vec::new(),
        bytes: SPAN_BYTES,
        servers: cluster.pids(),
        scratch: cluster.directory().to_path_buf(),
    };
    device.fill()?;
    Ok((device, cluster.pid(gateway)?))
}

/// Runs a job with both settings in turn, and prints a row for each.
fn compare(
    (client, job): (&str, &str),
    settings: [NonZeroUsize; 2],
    rounds: usize,
    seconds: u64,
    measure: impl Fn(&str, usize) -> anyhow::Result<Run>,
) -> anyhow::Result<()> {
    let mut runs = [Vec::new(), Vec::new()];
    for round in 0..rounds {
        for side in [round % 2, 1 - round % 2] {
            runs[side].push(measure(job, side)?);
        }
    }
    for (threads, runs) in settings.into_iter().zip(runs) {
        let micros = |cpu: &dyn Fn(&Run) -> f64| {
            let each = runs.iter().map(|run| 1e6 * cpu(run) / (run.iops * seconds as f64));
            format!("{:.1}", median(each))
        };
        let io: Vec<_> = (0..threads.get() - 1)
            .map(|rank| micros(&|run| run.io_seconds.get(rank).copied().unwrap_or(0.0)))
            .collect();
        let iops = format!("{:.0}", median(runs.iter().map(|run| run.iops)));
        print_row![client, job, threads, iops, micros(&|run| run.session_seconds), io.join(" + ")];
    }
    Ok(())
}

impl Threads {
    fn of(pid: u32) -> anyhow::Result<Self> {
        let thread = |entry: fs::DirEntry| {
            let read = |file| fs::read_to_string(entry.path().join(file)).ok();
            let nanos: f64 = read("schedstat")?.split(' ').next()?.parse().ok()?;
            let id = entry.file_name().to_str()?.parse().ok()?;
            Some((id, (read("comm")?.trim().to_owned(), nanos / 1e9)))
        };
        let tasks = format!("/proc/{pid}/task");
        let threads: BTreeMap<_, _> = fs::read_dir(&tasks)?.flatten().filter_map(thread).collect();
        anyhow::ensure!(!threads.is_empty(), "the kernel has no schedstat files in {tasks}");
        Ok(Self(threads))
    }

    /// Describes a run, with the busiest I/O thread first.
    fn since(self, before: &Self, iops: f64, is_session: impl Fn(u32, &str) -> bool) -> Run {
        let mut run = Run { iops, session_seconds: 0.0, io_seconds: Vec::new() };
        for (id, (name, seconds)) in self.0 {
            let used = seconds - before.0.get(&id).map_or(0.0, |(_, seconds)| *seconds);
            if is_session(id, &name) {
                run.session_seconds += used;
            } else if name == "tw-io" {
                run.io_seconds.push(used);
            }
        }
        run.io_seconds.sort_by(|a, b| b.total_cmp(a));
        run
    }
}
