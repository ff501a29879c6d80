//! `tidewater demo`: runs a scenario on a local cluster and verifies every read. With `--serve` it only exports a
//! volume.

pub mod contention;
pub mod counter;
mod deadline;
mod failover;
mod faults;
mod fleet;
mod links;
mod load;
mod observer;
mod pattern;
mod predict;
mod reads;
mod report;
mod script;
pub mod slow_tier;
mod tiering;
mod trace;
mod verifier;
mod zones;

use std::{
    any::Any,
    path::PathBuf,
    process,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use tidewater_base::{
    failure::{Code, Failure},
    file_system::check_free_space,
    process::{runtime, stop_signal},
};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, DeviceSpec, ExportSpec};
use tidewater_proto::{
    rpc,
    units::{ByteSize, Span, counted},
};

use deadline::{Deadline, Watchdog};
use report::Screen;

/// Name of the volume, and so of the export.
const VOLUME: &str = "demo";
/// Replicas of each segment.
const REPLICAS: u32 = 3;
/// Default volume sizes: enough for many segments under load, or for a file system with `--serve`.
const LOAD_BYTES: u64 = 1 << 30;
const SERVE_BYTES: u64 = 8 << 30;
/// Segment size of a demo: a 1 GiB volume then has 16, spread over all servers.
const SEGMENT_BYTES: u64 = 64 << 20;
/// How long a slow server must perform normally to receive replicas again. The default could outlast the recovery timeout.
const SLOW_HOLD: Duration = Duration::from_secs(3);
/// Default and upper bound of `--seconds`.
const SECONDS_DEFAULT: Duration = Duration::from_secs(30);
const SECONDS_MAX: Duration = Duration::from_mins(1);
/// Deadline for the last recovery, leaving time for the final verification.
const FAULTS_LIMIT: Duration = Duration::from_secs(85);
/// The fault scenario reaches its verdict within two minutes.
const DEMO_LIMIT: Duration = Duration::from_secs(115);
/// Interval between progress lines.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// Starts a console for the meta nodes at the given endpoints. Returns its URL, and a value that serves it until dropped.
pub type StartConsole = fn(&[String]) -> Result<(String, Box<dyn Any>), Failure>;

/// The inputs of a demo. Each scenario has defaults for those that it uses.
#[derive(Debug)]
pub struct Options {
    /// A series CSV or a block trace to take the load from.
    pub trace: Option<PathBuf>,
    /// Size of the volume.
    pub size: Option<ByteSize>,
    /// Parent of the cluster's directory.
    pub dir: Option<PathBuf>,
    /// Minimum duration of the fault scenario's workload.
    pub seconds: Option<Span>,
    /// Seed of the workload.
    pub seed: Option<u64>,
    /// Supplied by the caller, because the console runs CLI commands.
    pub start_console: StartConsole,
}

/// The subject of a demo.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Scenario {
    /// Learn the rhythms of ten volumes on equal servers, and separate the segments whose peaks collide
    Fleet,
    /// Learn the daily rhythm of two programs and move a replica to a fast server ahead of each peak
    Predict,
    /// Kill and pause servers under load, and check every read
    Faults,
    /// Hang a thread of a service and kill its instance, and check that its clients continue
    Failover,
    /// Move a hot range from a throttled HDD to NVMe, and then compare read latency without and with prediction
    Tiering,
    /// Move a program to another zone over delayed links, and watch its data follow and its latency fall
    Zones,
}

/// Runs the `chosen` scenario, or the default for `args`.
pub fn run(chosen: Option<Scenario>, args: &Options) -> Result<(), Failure> {
    run_with_link_delay(chosen, args, None)
}

/// Like [`run`], with the round-trip time that the zones scenario adds between zones.
pub fn run_with_link_delay(
    chosen: Option<Scenario>,
    args: &Options,
    link_delay: Option<Span>,
) -> Result<(), Failure> {
    let has_fault_flags = args.size.is_some() || args.seconds.is_some();
    let default = if has_fault_flags { Scenario::Faults } else { Scenario::Fleet };
    let scenario = chosen.unwrap_or(default);
    if scenario != Scenario::Faults && has_fault_flags {
        return Err(Failure::new(
            Code::Usage,
            "only the faults scenario takes --size or --seconds",
        ));
    }
    if matches!(scenario, Scenario::Faults | Scenario::Failover | Scenario::Zones)
        && args.trace.is_some()
    {
        let cause = "only the fleet, predict and tiering scenarios take --trace";
        return Err(Failure::new(Code::Usage, cause));
    }
    if args.seconds.is_some_and(|span| span.0 > SECONDS_MAX) {
        return Err(Failure::new(
            Code::Usage,
            format!("--seconds is at most {}", Span(SECONDS_MAX)),
        ));
    }
    let link_delay = links::checked_delay(link_delay, scenario == Scenario::Zones)?;
    let directory = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    check_free_space(&directory, space_needed(scenario, args), "the demo")?;
    let screen = Screen::lines();
    match scenario {
        Scenario::Fleet if chosen.is_none() && args.trace.is_none() => {
            reads::run(args, &screen).and_then(|()| fleet::run(args, &screen))
        }
        Scenario::Fleet => fleet::run(args, &screen),
        Scenario::Predict => predict::run(args),
        Scenario::Failover => failover::run(args),
        Scenario::Zones => zones::run(args, link_delay, &screen),
        Scenario::Faults => run_with_faults(args, args.size.map_or(LOAD_BYTES, |size| size.0)),
        Scenario::Tiering if args.trace.is_some() => reads::run(args, &screen),
        Scenario::Tiering => tiering::run(args, &screen).and_then(|()| reads::run(args, &screen)),
    }
}

/// The disk space without which a scenario would fail midway. A short run fills only part of a large volume.
fn space_needed(scenario: Scenario, args: &Options) -> u64 {
    const CLUSTER_BYTES: u64 = 1536 << 20;
    match scenario {
        Scenario::Fleet if args.trace.is_some() => 3 * CLUSTER_BYTES,
        Scenario::Fleet | Scenario::Tiering => 2 * CLUSTER_BYTES,
        Scenario::Faults => {
            let written = args.size.map_or(LOAD_BYTES, |size| size.0.min(LOAD_BYTES));
            CLUSTER_BYTES + u64::from(REPLICAS) * written
        }
        Scenario::Predict | Scenario::Failover | Scenario::Zones => CLUSTER_BYTES,
    }
}

fn start(
    args: &Options,
    size_bytes: u64,
    one_client: bool,
    screen: &Screen,
) -> Result<(Cluster, u64, Daemon), Failure> {
    let spec = ClusterSpec {
        segment_bytes: SEGMENT_BYTES,
        parent: args.dir.clone(),
        devices: vec![DeviceSpec { capacity_bytes: size_bytes * 2, ..DeviceSpec::default() }],
        repair_delay: Duration::from_mins(1),
        slow_hold: Some(SLOW_HOLD),
        one_client: Some(one_client),
        ..ClusterSpec::default()
    };
    let metas = spec.metas;
    let chunkservers = spec.chunkservers;
    let begun = Instant::now();
    let mut cluster = Cluster::start_named(spec)?;
    let leader = cluster.await_leader()?.name();
    screen.print_line(&format!(
        "started    {} (leader {leader}), {chunkservers} chunkservers in {:.1} s",
        counted(metas, "meta node"),
        begun.elapsed().as_secs_f64()
    ));
    let volume = cluster.create_volume(VOLUME, size_bytes, REPLICAS, rpc::Durability::Sync)?;
    let gateway = cluster.add_gateway(&[ExportSpec::exclusive(VOLUME)])?;
    Ok((cluster, volume.id, gateway))
}

/// Prints the cluster's directory and the URL of a console, which is served until the result is dropped.
fn announce(args: &Options, cluster: &Cluster, screen: &Screen) -> Result<Box<dyn Any>, Failure> {
    screen.print_line(&format!("directory  {}", cluster.directory().display()));
    let (url, console) = (args.start_console)(cluster.endpoints())?;
    screen.print_line(&format!("console    {url}"));
    Ok(console)
}

/// Exports a volume until SIGINT or SIGTERM, and passes its NBD URI to `on_ready`. Writes nothing to standard output.
pub fn serve(
    args: &Options,
    on_ready: impl FnOnce(&str) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let size_bytes = args.size.map_or(SERVE_BYTES, |size| size.0);
    let runtime = runtime()?;
    // Install the handlers first, so that a signal during start-up still leads to a clean shutdown.
    let stop = {
        let _entered = runtime.enter();
        stop_signal()?
    };
    let screen = Screen::messages();
    screen.print_line("tidewater demo: a temporary cluster; its data is deleted on exit");
    let (mut cluster, _, gateway) = start(args, size_bytes, true, &screen)?;
    let _console = announce(args, &cluster, &screen)?;
    on_ready(&cluster.nbd_uri(gateway, VOLUME))?;
    let ended = runtime.block_on(async {
        tokio::select! {
            () = stop => Ok(()),
            ended = watch(&mut cluster) => ended,
        }
    });
    screen.print_line("stopping");
    drop(cluster);
    ended
}

/// Resolves when a process of the cluster ends by itself.
async fn watch(cluster: &mut Cluster) -> Result<(), Failure> {
    let mut look = tokio::time::interval(Duration::from_secs(1));
    loop {
        look.tick().await;
        cluster.check_alive()?;
    }
}

/// Runs the workload, injects faults and prints the verdict.
fn run_with_faults(args: &Options, size_bytes: u64) -> Result<(), Failure> {
    let seed = args.seed.unwrap_or_else(rand::random);
    tidewater_launcher::stop_at_signal()?;
    let screen = Screen::lines();
    let deadline = Deadline::after(FAULTS_LIMIT);
    let watchdog = Watchdog::start(DEMO_LIMIT, overdue).map_err(anyhow::Error::from)?;
    screen.print_line(
        "tidewater demo: a temporary cluster under load and faults; every read is checked",
    );
    // The volume holds only generated data. A second client may change that data, to show that the check notices.
    let (mut cluster, volume, gateway) = start(args, size_bytes, false, &screen)?;
    let _console = announce(args, &cluster, &screen)?;
    screen.print_line(&format!(
        "volume     {} {}, {REPLICAS} replicas per segment, at {}   seed {seed}",
        VOLUME,
        ByteSize(size_bytes),
        cluster.nbd_uri(gateway, VOLUME)
    ));
    let load = load::Load::start(cluster.address(gateway), VOLUME, size_bytes, seed)?;
    let mut faults = Vec::new();
    let result = reporting(&load, &screen, || {
        let cluster = &mut cluster;
        let load = &load;
        let screen = &screen;
        let mut stage = faults::FaultInjector { cluster, volume, load, screen, deadline };
        stage.run(args.seconds.map_or(SECONDS_DEFAULT, |span| span.0), &mut faults)
    });
    let tally = load.finish();
    // A signal also cuts the final verification short.
    let result = match result {
        Ok(()) if tidewater_launcher::is_interrupted() => {
            Err(Failure::new(Code::Interrupted, "interrupted"))
        }
        result => result,
    };
    // The verdict is known. Deleting the data can be slow, and must not fail the demo.
    drop(watchdog);
    let interrupted = |failure: &Failure| failure.code == Code::Interrupted;
    if result.as_ref().is_err_and(interrupted) && tally.wrong.is_none() {
        screen.print_line("stopping");
        return result;
    }
    let summary = report::Summary::new(faults, tally, result.is_ok());
    summary.print(&screen);
    let Err(wrong) = summary.verdict() else { return Ok(()) };
    cluster.keep_directory();
    Err(result
        .err()
        .filter(|failure| !interrupted(failure))
        .unwrap_or_else(|| Failure::new(Code::Unhealthy, wrong))
        .hint(format!("logs of every process are in {}", cluster.directory().display())))
}

/// Runs `work` while another thread prints the workload's progress.
fn reporting<T>(load: &load::Load, screen: &Screen, work: impl FnOnce() -> T) -> T {
    thread::scope(|scope| {
        let (working, done) = mpsc::channel::<()>();
        scope.spawn(move || {
            while done.recv_timeout(REPORT_EVERY) == Err(RecvTimeoutError::Timeout) {
                screen.progress(&load.tally(), load.slowest());
            }
        });
        let result = work();
        drop(working);
        result
    })
}

/// Exits a hung demo. The kernel then kills the child processes.
fn overdue() {
    eprintln!("error: the demo did not end within {} s", DEMO_LIMIT.as_secs());
    process::exit(Code::TimedOut.exit().into());
}
