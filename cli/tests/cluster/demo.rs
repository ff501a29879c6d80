//! The demo, run as its guide describes.

use std::{
    fs,
    io::{BufRead, BufReader, Lines},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tidewater_cli::{
    harness::{
        Cluster, Daemon, ScratchDir,
        contention::{self, Spec, fleet},
        wait_until,
    },
    nbd_client::NbdClient,
};
use tidewater_proto::rpc;

use crate::{binary::tidewater, shell::Shell, tool::finish};

const START_LIMIT: Duration = Duration::from_mins(1);
/// Generous: a killed process ends only when the disk has taken what was on the way to it.
const STOP_LIMIT: Duration = Duration::from_mins(1);
/// Upper bound on the demo's run time, regardless of its flags.
const DEMO_LIMIT: Duration = Duration::from_mins(2);

/// Marks a progress line, which appears once the cluster is up.
const LOAD: &str = " load  ";

/// A running `demo --serve`, killed on drop.
struct Served {
    child: Child,
    uri: String,
    directory: tempfile::TempDir,
}

impl Drop for Served {
    fn drop(&mut self) {
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait()) {
            eprintln!("cannot stop the demo: {error}");
        }
    }
}

fn serve(size: &str) -> Served {
    let directory = tempfile::tempdir().expect("a directory");
    let mut child = Command::new(env!("CARGO_BIN_EXE_tidewater"))
        .args(["demo", "--serve", "--size", size, "--dir"])
        .arg(directory.path())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the binary runs");
    let mut uri = String::new();
    let mut out = BufReader::new(child.stdout.take().expect("piped"));
    out.read_line(&mut uri).expect("a line");
    Served { child, uri: uri.trim_end().to_owned(), directory }
}

fn client(uri: &str) -> NbdClient {
    let rest = uri.strip_prefix("nbd://").expect("an NBD URI");
    let (address, export) = rest.split_once('/').expect("with an export");
    NbdClient::connect(address.parse().expect("an address"), export, START_LIMIT).expect("accepts")
}

/// Processes whose command line names a path below `directory`.
fn processes_of(directory: &Path) -> Vec<String> {
    let directory = directory.to_string_lossy().into_owned();
    let entries = fs::read_dir("/proc").expect("procfs").flatten();
    let lines = entries.filter_map(|e| fs::read(e.path().join("cmdline")).ok());
    let lines = lines.map(|l| String::from_utf8_lossy(&l).replace('\0', " "));
    lines.filter(|l| l.contains(&directory) && l.contains(" run ")).collect()
}

fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).expect("it runs");
}

#[test]
fn serve_prints_a_uri_that_accepts_io_and_a_signal_removes_everything() {
    for stop in [Signal::TERM, Signal::INT] {
        let mut served = serve("8GiB");
        let mut nbd = client(&served.uri);
        assert_eq!(nbd.size_bytes(), 8 << 30);
        let mut back = [0; 4096];
        nbd.write(1 << 30, &[7; 4096], true).expect("written");
        nbd.read(1 << 30, &mut back).expect("read");
        assert_eq!(back, [7; 4096]);
        nbd.disconnect().expect("disconnected");

        signal(&served.child, stop);
        let status = finish(&mut served.child, "the demo to stop", STOP_LIMIT);
        assert!(status.success(), "{stop:?}: {status}");
        let left = fs::read_dir(served.directory.path()).expect("readable").count();
        assert_eq!(left, 0, "its directory is gone");
        assert_eq!(processes_of(served.directory.path()), Vec::<String>::new());
    }
}

#[test]
fn a_killed_harness_leaves_no_process_behind() {
    let mut served = serve("1GiB");
    assert!(!processes_of(served.directory.path()).is_empty(), "the cluster's processes are seen");
    served.child.kill().expect("killed");
    served.child.wait().expect("gone");
    wait_until("its children to be gone", STOP_LIMIT, || {
        let left = processes_of(served.directory.path());
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    })
    .expect("the kernel ends them");
}

/// A demo under load and faults, whose lines are read as they come; killed when dropped.
struct Proving {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    directory: tempfile::TempDir,
}

impl Proving {
    fn start() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let mut child = Command::new(env!("CARGO_BIN_EXE_tidewater"))
            .args(["demo", "--seconds", "10s", "--dir"])
            .arg(directory.path())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the binary runs");
        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        Self { child, lines, directory }
    }

    /// The next line that has `part` in it.
    fn line(&mut self, part: &str) -> String {
        let found = self.lines.by_ref().map_while(Result::ok).find(|line| line.contains(part));
        found.unwrap_or_else(|| panic!("no line with {part:?}"))
    }
}

impl Drop for Proving {
    fn drop(&mut self) {
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait()) {
            eprintln!("cannot stop the demo: {error}");
        }
    }
}

#[test]
fn the_demo_fails_when_it_reads_a_wrong_byte() {
    const MIB: usize = 1 << 20;
    let mut demo = Proving::start();
    let line = demo.line("nbd://");
    let uri = line.split_whitespace().find(|word| word.starts_with("nbd://")).expect("an URI");
    let mut behind_its_back = client(uri);
    demo.line(LOAD);
    // The demo may detect the corruption and exit before all these writes complete.
    let written = (0..64_u64)
        .take_while(|piece| {
            behind_its_back.write(piece * MIB as u64, &vec![0xa5; MIB], false).is_ok()
        })
        .count();
    assert!(written > 0, "nothing was written behind its back");
    let verdict = demo.line("data check");
    assert!(verdict.contains("data check FAIL: block "), "{verdict}");
    let status = finish(&mut demo.child, "the demo to end", STOP_LIMIT);
    assert_eq!(status.code(), Some(6), "{verdict}");
}

#[test]
fn an_interrupted_demo_leaves_nothing_behind() {
    let mut demo = Proving::start();
    demo.line(LOAD);
    signal(&demo.child, Signal::INT);
    let status = finish(&mut demo.child, "the demo to stop", STOP_LIMIT);
    assert_eq!(status.code(), Some(130));
    let left = fs::read_dir(demo.directory.path()).expect("readable").count();
    assert_eq!(left, 0, "its directory is gone");
    assert_eq!(processes_of(demo.directory.path()), Vec::<String>::new());
}

#[test]
fn the_demo_ends_in_time_with_an_error_when_no_chunkserver_answers() {
    let mut demo = Proving::start();
    demo.line(LOAD);
    let pids = chunkservers_of(demo.child.id());
    assert_eq!(pids.len(), 4);
    for &pid in &pids {
        kill_process(pid, Signal::STOP).expect("it runs");
    }
    let verdict = demo.line("data check");
    let status = finish(&mut demo.child, "the demo to end", DEMO_LIMIT);
    assert!(verdict.contains("data check FAIL"), "{verdict}");
    assert!(!status.success(), "{status}");
}

/// Chunkservers that a process started.
fn chunkservers_of(parent: u32) -> Vec<Pid> {
    let parent = format!("PPid:\t{parent}");
    let entries = fs::read_dir("/proc").expect("procfs").flatten().map(|entry| entry.path());
    let ours = entries.filter(|path| {
        let read = |name| fs::read_to_string(path.join(name)).unwrap_or_default();
        read("status").lines().any(|line| line == parent)
            && read("cmdline").contains("chunkserver\0")
    });
    let pid = |path: PathBuf| path.file_name()?.to_str()?.parse().ok().and_then(Pid::from_raw);
    ours.filter_map(pid).collect()
}

/// The demo's own watchdog fails it if it is late.
#[test]
fn the_demo_passes_its_checks_within_two_minutes() {
    let directory = tempfile::tempdir().expect("a directory");
    let output = Command::new(env!("CARGO_BIN_EXE_tidewater"))
        .args(["demo", "--seconds", "10s", "--dir"])
        .arg(directory.path())
        .stdin(Stdio::null())
        .output()
        .expect("the binary runs");
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}\n{text}{errors}", output.status);
    for part in
        ["kill -9    chunkserver", "kill -9    meta", "data check PASS", "I/O resumed after"]
    {
        assert!(text.contains(part), "{part:?} is not in\n{text}");
    }
    let (_, from_kill) = text.split_once("kill -9    chunkserver").expect("a kill");
    let (healing, _) = from_kill.split_once("healed ").expect("it heals");
    assert!(healing.contains("load  "), "nothing is said while it heals:\n{text}");
    let slowest = text.split(" slowest ").skip(1).filter_map(|rest| rest.split_whitespace().next());
    let slowest: Vec<f64> = slowest.map(|ms| ms.parse().expect("milliseconds")).collect();
    assert!(slowest.iter().any(|ms| *ms > 0.0), "no operation took any time:\n{text}");
}

/// The primary of each volume's hot segment.
fn hot_primaries(cluster: &Cluster) -> Vec<Daemon> {
    let listed = cluster.control().list_volumes(rpc::ListVolumesRequest::default());
    let primary = |volume: &rpc::Volume| {
        let mut led = cluster.led(volume.id).expect("listed").into_iter();
        led.find(|(_, segments)| segments.contains(&fleet::HOT_SEGMENT)).expect("placed").0
    };
    cluster.block_on(listed).expect("listed").volumes.iter().map(primary).collect()
}

#[test]
fn colliding_fleet_volumes_miss_their_slo_until_a_handover_separates_them() {
    let programs = ["shop", "search"].map(|name| fleet::daily(name, 1, 0..1)).into();
    let spec = Spec { metas: 1, parent: None, step: Duration::from_millis(500), programs, seed: 1 };
    let (mut cluster, mut load) = fleet::start(&spec).expect("started");
    wait_until("both volumes to miss their SLO", DEMO_LIMIT, || {
        let misses = load.with_report(|report| report.misses(fleet::SLO));
        let has_missed = |program| misses.iter().any(|miss| miss.1 == program);
        if has_missed(0) && has_missed(1) { Ok(()) } else { Err(format!("{misses:?}")) }
    })
    .expect("one server cannot sustain both");
    assert_eq!(hot_primaries(&cluster), [Daemon::Chunkserver(3); 2]);

    contention::set_mode(&cluster, "auto", false).expect("set");
    let separated = cluster.await_condition("a handover", DEMO_LIMIT, |cluster| {
        let primaries = hot_primaries(cluster);
        if primaries[0] == primaries[1] { Err(format!("{primaries:?}")) } else { Ok(()) }
    });
    separated.expect("the planner acts");
    let decisions = cluster.block_on(cluster.control().list_decisions(rpc::Empty {}));
    let first = &decisions.expect("listed").decisions[0];
    assert_eq!((first.action.as_str(), first.bytes), ("handover", 0), "{first:?}");
    let report = load.finish();
    assert_eq!(report.wrong, None);
    assert!(report.bytes_verified > 2 * contention::VOLUME_BYTES);
}

#[test]
fn a_trace_is_refused_if_it_is_missing_or_the_scenario_takes_none() {
    for (scenario, cause) in
        [("fleet", "missing.csv"), ("tiering", "missing.csv"), ("failover", "take --trace")]
    {
        let ran = tidewater(&["demo", "--scenario", scenario, "--trace", "missing.csv"]);
        let errors = ran.expect_code(2).stderr;
        assert!(errors.contains(cause), "{errors}");
    }
}

/// Runs the shortest demo with the shell word `program`, and returns the commands that it prints at the end.
fn suggested_commands(shell: &Shell, program: &str) -> Vec<String> {
    shell.run("echo timestamp_us,program,volume,op,offset_bytes,length_bytes >reads.csv");
    shell.run("seq -f %g,p,v,R,0,4096 100 >>reads.csv");
    shell.run(&format!("{program} demo --scenario tiering --trace reads.csv"));
    let printed = shell.printed();
    let (_, ending) = printed.rsplit_once("\nNext, ").expect("the demo suggests commands");
    ending.lines().filter_map(|line| line.strip_prefix("    ")).map(str::to_owned).collect()
}

#[test]
fn the_printed_commands_start_a_cluster_and_use_a_volume() {
    let directory = ScratchDir::create(None).expect("a directory");
    let mut shell = Shell::new(directory.path());
    assert_eq!(suggested_commands(&shell, "tidewater")[0], "tidewater up --dir tidewater-data");

    // This path needs quoting, and `PATH` resolves to another executable.
    shell.run(r#"mkdir "it's here"; cp "$(command -v tidewater)" "it's here""#);
    let commands = suggested_commands(&shell, r#""./it's here/tidewater""#);
    let has_path = |command: &String| command.contains(r#"/it'"'"'s here/tidewater' "#);
    assert!(commands.iter().all(has_path), "{commands:?}");

    let nbd = shell.port();
    let console = shell.port();
    let meta = shell.port();
    shell.set("TIDEWATER_ENDPOINT", format!("127.0.0.1:{meta}"));
    let running = shell.start(&format!(
        "{} --listen 127.0.0.1:{meta} --nbd-listen 127.0.0.1:{nbd} --console-listen 127.0.0.1:{console}",
        commands[0]
    ));
    shell.await_code("grep -q 'The cluster is ready' log", 0);
    let before = shell.printed().len();
    for command in &commands[1..] {
        shell.run(command);
    }
    let printed = shell.printed();
    assert!(printed[before..].contains("Hello, Tidewater\n"), "{printed}");
    assert!(running.stop().success(), "{}", shell.printed());
}

/// Runs a whole scenario, which fails by itself if it cannot show all that it should.
fn expect_lines(args: &[&str], parts: &[&str]) {
    let mut demo = Command::new(env!("CARGO_BIN_EXE_tidewater"));
    let output = demo.arg("demo").args(args).stdin(Stdio::null()).output().expect("it runs");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    let faults = ["the meta leader", "the destination", "rolled-back", "data check PASS"];
    for part in parts.iter().chain(&faults) {
        assert!(text.contains(part), "{part:?} is not in\n{text}");
    }
}

#[test]
#[ignore = "long; `make jepsen` runs it"]
fn the_default_demo_balances_a_fleet_through_two_faults() {
    expect_lines(
        &[],
        &[
            "ms without prediction",
            "period 28s",
            "handover   decision",
            "moved      migration",
            "s before the peak",
            " up --dir ",
        ],
    );
}

#[test]
#[ignore = "long; `make jepsen` runs it"]
fn the_predict_demo_moves_replicas_ahead_of_their_peaks() {
    expect_lines(&["--scenario", "predict"], &["needs the room", "s before the peak"]);
}
