//! The descriptors and threads of a process with many open volumes, and what sharing a thread costs a busy volume.

use std::{
    fs::{self, File},
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tidewater_client::{BlockDeviceExt as _, CreateOptions, Open, Volume};
use tidewater_launcher::{Cluster, ClusterSpec};
use tokio::time::sleep;

use crate::{
    generator::{Mix, iops, prefill},
    number::median,
    table::{
        self,
        Column::{Left, Right},
        print_row,
    },
    targets::at_most,
};

const DESCRIPTORS_MAX: u64 = 1_024;
const THREADS_MAX: usize = 32;
/// Small segments make a small volume connect to many shards, as a large one does.
const SEGMENT_BYTES: u64 = 1 << 20;
const SPAN_BYTES: u64 = 6 * SEGMENT_BYTES;
/// Volumes that are opened, visited or closed at once.
const CONCURRENCY: usize = 32;
const SAMPLE_PERIOD: Duration = Duration::from_millis(20);
/// Longer than a volume keeps an idle connection.
const IDLE_TIME: Duration = Duration::from_secs(21);
const JOBS: [Mix; 3] = [
    Mix::random("randread-4k-qd1", 4096, 1, 1.0),
    Mix::random("randread-4k-qd32", 4096, 32, 1.0),
    Mix::random("randwrite-4k-qd32", 4096, 32, 0.0),
];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Shorter runs, without the wait for idle connections to close
    #[arg(long)]
    quick: bool,
    /// Open volumes
    #[arg(long, default_value_t = 1_000)]
    volumes: usize,
    /// How many of them are busy
    #[arg(long, default_value_t = 50)]
    busy: usize,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    anyhow::ensure!(args.busy <= args.volumes, "--busy exceeds --volumes");
    let cluster = Cluster::start(ClusterSpec {
        metas: 1,
        chunkservers: 3,
        shards: 2,
        segment_bytes: SEGMENT_BYTES,
        ..ClusterSpec::default()
    })?;
    // The servers have started, and keep their own limit.
    let limit = Rlimit { current: Some(DESCRIPTORS_MAX), ..getrlimit(Resource::Nofile) };
    setrlimit(Resource::Nofile, limit)?;
    cluster.block_on(async {
        let volumes = measure_resources(&cluster, args).await?;
        println!();
        compare_speed(&cluster, args).await?;
        let closes = stream::iter(volumes).map(Volume::close).buffer_unordered(CONCURRENCY);
        Ok(closes.try_collect().await?)
    })
}

/// Returns the volumes, still open.
async fn measure_resources(cluster: &Cluster, args: &Args) -> anyhow::Result<Vec<Volume>> {
    let columns =
        [Left("phase"), Right("seconds"), Right("descriptors"), Right("threads"), Left("target")];
    println!("{}", table::header(&columns));
    let open = async |number: usize| {
        let volume = cluster.control().volume(format!("v{number}"));
        // The replicas of the idle volumes would only use up the servers' space.
        let replicas = if number < args.busy { 3 } else { 1 };
        volume.create_with(SPAN_BYTES, CreateOptions::default().replicas(replicas)).await?;
        anyhow::Ok(volume.open(Open::exclusive()).await?)
    };
    let opens = stream::iter(0..args.volumes).map(open).buffered(CONCURRENCY);
    let volumes: Vec<_> = phase("create and open all", opens.try_collect()).await?;
    let (busy, idle) = volumes.split_at(args.busy);

    let write_idle = || {
        let writes = stream::iter(idle).map(|volume| volume.write_at(0, vec![1; 4096]));
        writes.buffer_unordered(CONCURRENCY).map_err(anyhow::Error::from).try_collect::<()>()
    };
    phase("write once to each", async {
        write_idle().await?;
        try_join_all(busy.iter().map(|volume| prefill(volume, SPAN_BYTES))).await
    })
    .await?;
    let time = Duration::from_secs(if args.quick { 2 } else { 5 });
    let load = |read_ratio| {
        let mix = Mix::blocks(4, read_ratio);
        try_join_all(busy.iter().map(move |volume| iops(volume, mix, SPAN_BYTES, time)))
    };
    phase("the busy volumes read", load(1.0)).await?;
    phase("the busy volumes write", load(0.0)).await?;
    let both = async { futures::try_join!(load(1.0), write_idle()) };
    phase("the busy volumes read, and each other one writes once", both).await?;
    if !args.quick {
        sleep(IDLE_TIME).await;
        phase("all are idle", async { Ok(()) }).await?;
    }
    Ok(volumes)
}

/// Runs `work`, and prints the most descriptors and threads that this process had meanwhile.
async fn phase<T>(name: &str, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let count = |directory| anyhow::Ok(fs::read_dir(directory)?.count());
    let began = Instant::now();
    let mut descriptors = 0;
    let mut threads = 0;
    let mut work = Box::pin(work);
    let output = loop {
        descriptors = descriptors.max(count("/proc/self/fd")?);
        threads = threads.max(count("/proc/self/task")?);
        tokio::select! {
            output = &mut work => break output?,
            () = sleep(SAMPLE_PERIOD) => {}
        }
    };
    let share =
        (descriptors as f64 / DESCRIPTORS_MAX as f64).max(threads as f64 / THREADS_MAX as f64);
    let seconds = format!("{:.1}", began.elapsed().as_secs_f64());
    print_row![name, seconds, descriptors, threads, at_most(share, 1.0)];
    Ok(output)
}

/// Runs each job on one further volume, with a shared thread and with a thread of its own in turn.
async fn compare_speed(cluster: &Cluster, args: &Args) -> anyhow::Result<()> {
    let (rounds, millis) = if args.quick { (3, 500) } else { (7, 700) };
    let volume = cluster.control().volume("one");
    volume.create(SPAN_BYTES).await?;
    let filled = volume.clone().open(Open::exclusive()).await?;
    prefill(&filled, SPAN_BYTES).await?;
    filled.close().await?;
    let columns =
        [Left("job"), Right("IOPS, shared thread"), Right("IOPS, own thread"), Right("ratio")];
    println!("{}", table::header(&columns));
    for job in JOBS {
        let mut rates = [Vec::new(), Vec::new()];
        for round in 0..rounds {
            for side in [round % 2, 1 - round % 2] {
                let options = if side == 0 { Open::exclusive() } else { with_own_thread(cluster)? };
                let open = volume.clone().open(options).await?;
                rates[side]
                    .push(iops(&open, job, SPAN_BYTES, Duration::from_millis(millis)).await?);
                open.close().await?;
            }
        }
        let ratio = median(rates[0].iter().zip(&rates[1]).map(|(shared, own)| shared / own));
        let [shared, own] = rates.map(|rates| format!("{:.0}", median(rates)));
        print_row![job.name, shared, own, format!("{ratio:.2}")];
    }
    Ok(())
}

/// A resumable volume has its own thread. Unlike with `Open::threads`, its I/O threads still follow the load. With
/// durability `sync`, its requests do not use the file.
fn with_own_thread(cluster: &Cluster) -> anyhow::Result<Open> {
    let path = cluster.directory().join("resume");
    let file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
    Ok(Open::exclusive().resumable(Arc::new(file)))
}
