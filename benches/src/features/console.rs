//! Measures how soon `tidewater up` serves I/O, how fast Chromium loads each page of the console in a large cluster,
//! and what an open page costs the meta leader.

#[expect(dead_code, reason = "the cluster tests use the rest")]
#[path = "../../../cli/tests/cluster/browser.rs"]
mod browser;

use std::{
    io::{BufRead as _, BufReader},
    net::SocketAddr,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tidewater_launcher::{
    Cluster, ClusterSpec, Daemon, DeviceSpec, PARENT_VARIABLE, Ports, ScratchDir, binary,
    nbd_client::NbdClient, stop_at_signal, wait_until,
};
use tidewater_proto::{geometry::CHUNK_BYTES, rpc};

use self::browser::Browser;
use crate::{
    health, idle,
    machine::Probe,
    number::median,
    table::{self, RESULTS, print_row},
};

const LIMIT: Duration = Duration::from_mins(2);
const SETTLE_LIMIT: Duration = Duration::from_secs(12);
const SERVERS: usize = 3;

/// Each page with a text that it shows once it has loaded, and whether its cost is measured too.
const PAGES: [(&str, &str, bool); 12] = [
    ("overview", "Busiest volumes", true),
    ("volumes", "volume-0", true),
    ("volumes?volumes.search=99&volumes.sort=-used", "volume-199", true),
    ("volumes/volume-0", "Snapshots and clones", true),
    ("servers", "s3", false),
    ("servers/s1", "volume-0", false),
    ("programs", "All programs", false),
    ("forecast", "Planned moves", true),
    ("decisions", "All decisions", false),
    ("jobs", "Running jobs", false),
    ("events", "Audit trail", false),
    ("health", "Problems", false),
];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Volumes in the cluster, each with one placed segment
    #[arg(long, default_value_t = 10_000, default_value_if("quick", "true", "1000"))]
    #[arg(value_parser = clap::value_parser!(u32).range(100..=100_000))]
    volumes: u32,
    /// Duration of each CPU measurement
    #[arg(long, default_value_t = 10, default_value_if("quick", "true", "2"))]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Use fewer volumes, load each page once, and measure briefly
    #[arg(long)]
    quick: bool,
}

/// A `tidewater` process that has printed its first line.
struct Started(Child);

impl Started {
    fn new(command: &mut Command) -> Result<Self> {
        command.env(PARENT_VARIABLE, std::process::id().to_string()).stdout(Stdio::piped());
        let mut started = Self(command.spawn()?);
        let printed = started.0.stdout.as_mut().context("no standard output")?;
        ensure!(BufReader::new(printed).read_line(&mut String::new())? > 0, "{command:?} failed");
        Ok(started)
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        if kill_process(Pid::from_child(&self.0), Signal::TERM).is_ok() {
            drop(self.0.wait());
        }
    }
}

fn address(ports: &mut Ports) -> Result<SocketAddr> {
    Ok(([127, 0, 0, 1], ports.take()?).into())
}

pub(super) fn run(args: &Args) -> Result<()> {
    stop_at_signal()?;
    let mut ports = Ports::claim()?;
    println!("{}", table::header(&RESULTS));
    let first_write = format!("{:.2} s", first_write(&mut ports)?.as_secs_f64());
    print_row!["first write after `tidewater up` in a new directory", first_write, "5 s"];

    let capacity_bytes = (8 << 30) + u64::from(args.volumes) * CHUNK_BYTES;
    let mut cluster = Cluster::start(ClusterSpec {
        chunkservers: SERVERS,
        segment_bytes: CHUNK_BYTES,
        devices: vec![DeviceSpec { capacity_bytes, ..DeviceSpec::default() }],
        ..ClusterSpec::default()
    })?;
    cluster.block_on(health::populate(cluster.endpoints(), args.volumes, 1, SERVERS as u32))?;
    let console = address(&mut ports)?;
    let endpoints = format!("--endpoint={}", cluster.endpoints().join(","));
    let arguments = ["console", "run", &endpoints, &format!("--listen={console}")];
    let _console = Started::new(Command::new(binary()?).args(arguments))?;
    let browser = Browser::start();

    await_degraded(&mut cluster, 0)?;
    measure(args, &mut cluster, &browser, console, "healthy", &PAGES)?;
    cluster.kill(Daemon::Chunkserver(SERVERS - 1))?;
    await_degraded(&mut cluster, args.volumes.into())?;
    measure(args, &mut cluster, &browser, console, "degraded", &PAGES[..2])
}

fn first_write(ports: &mut Ports) -> Result<Duration> {
    let directory = ScratchDir::create(None)?;
    let binary = binary()?;
    let nbd = address(ports)?;
    let console = address(ports)?;
    let meta = address(ports)?;
    let began = Instant::now();
    let _up = Started::new(
        Command::new(&binary)
            .args(["up", "--capacity", "1G", "--dir"])
            .arg(directory.path())
            .args([format!("--listen={meta}"), format!("--nbd-listen={nbd}")])
            .arg(format!("--console-listen={console}")),
    )?;
    wait_until("the first volume", LIMIT, || {
        let mut command = Command::new(&binary);
        command.args(["volume", "create", "v", "--size", "1G", "--endpoint", &meta.to_string()]);
        let output = command.output().map_err(|error| error.to_string())?;
        output.status.success().then_some(()).ok_or_else(|| format!("{output:?}"))
    })?;
    NbdClient::connect(nbd, "v", LIMIT)?.write(0, &[1; 4096], true)?;
    Ok(began.elapsed())
}

/// Waits until `expected` segments are degraded and none is inactive.
fn await_degraded(cluster: &mut Cluster, expected: u64) -> Result<()> {
    Ok(cluster.await_condition("the expected findings", LIMIT, |cluster| {
        let report = cluster.block_on(cluster.control().get_health(rpc::Empty {}));
        let groups = report.map_err(|error| error.to_string())?.groups;
        let total = |code| groups.iter().find(|g| g.code == code).map_or(0, |group| group.total);
        let totals = [total("SEGMENT_DEGRADED"), total("SEGMENT_INACTIVE")];
        if totals == [expected, 0] { Ok(()) } else { Err(format!("{totals:?}")) }
    })?)
}

fn measure(
    args: &Args,
    cluster: &mut Cluster,
    browser: &Browser,
    console: SocketAddr,
    state: &str,
    pages: &[(&str, &str, bool)],
) -> Result<()> {
    browser.open("about:blank");
    idle::settle(cluster, SETTLE_LIMIT)?;
    let leader = cluster.await_leader()?;
    let leader = cluster.pid(leader)?;
    let leader_percent = || {
        let probe = Probe::now(&[leader])?;
        thread::sleep(Duration::from_secs(args.seconds));
        let used = probe.used()?;
        anyhow::Ok(100.0 * used.servers.values().sum::<f64>() / used.time.as_secs_f64())
    };
    let closed = leader_percent()?;
    let size = format!("{} volumes, {state}", args.volumes);
    print_row![format!("{size}: leader CPU without a console"), format!("{closed:.1} %"), ""];
    for &(page, text, has_cost) in pages {
        let load = |_| {
            browser.open("about:blank");
            let began = Instant::now();
            browser.open(&format!("http://{console}/#{page}"));
            browser.await_text("main[aria-busy=false]", &[text]);
            began.elapsed().as_secs_f64()
        };
        // Only the first load of a page finds no answer in the console's cache.
        let times: Vec<_> = (0..if args.quick { 1 } else { 3 }).map(load).collect();
        let shown = format!("{:.2} s; median {:.2} s", times[0], median(times.iter().copied()));
        print_row![format!("{size}: first load of `{page}`"), shown, "1 s"];
        let failed =
            browser.evaluate("/Unavailable|Nothing can be shown/.test(document.body.innerText)");
        ensure!(failed == false, "a part of the page {page} did not load");
        if has_cost {
            let added = format!("{:+.1} %", leader_percent()? - closed);
            print_row![format!("{size}: leader CPU added by `{page}`"), added, "2 %"];
        }
    }
    Ok(())
}
