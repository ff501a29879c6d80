//! A program gets its volume back after a crash, and never displaces a holder that still runs (INV-SUCCESSOR).

use std::{
    env, fs,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    process::{Child, ChildStdout, Command, Stdio},
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tidewater_cli::harness::{Cluster, ClusterSpec, wait_until};
use tidewater_client::{Error, Kind, Open, OpenError, Reason, Volume, blocking};
use tidewater_proto::rpc::Durability;

use crate::{scene::three_servers, tool::can_mount};

const LIMIT: Duration = Duration::from_mins(2);
/// Set in a [`Holder`], to the name of its volume.
const VOLUME_VARIABLE: &str = "TIDEWATER_TEST_HOLDER";
const DONE: &str = "the holder is done";

type Disk = blocking::Disk<Volume>;

fn start(volumes: &[&str]) -> Cluster {
    let cluster =
        Cluster::start(ClusterSpec { chunkservers: 1, ..three_servers(1 << 20) }).unwrap();
    for name in volumes {
        cluster.create_volume(name, 1 << 20, 1, Durability::Sync).unwrap();
    }
    cluster
}

fn open(cluster: &Cluster, name: &str) -> Result<Disk, OpenError> {
    let cluster = blocking::Cluster::connect(cluster.endpoints()).unwrap();
    cluster.open(name, Open::exclusive().io_timeout(LIMIT))
}

fn refusal(cluster: &Cluster, name: &str) -> String {
    let error = Error::from(open(cluster, name).expect_err("the volume has a holder"));
    assert_eq!(error.reason(), Some(Reason::Attached), "{error}");
    error.to_string()
}

/// Another process that runs the calling test, and so calls [`ran_as_holder`].
struct Holder {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl Holder {
    /// Returns once the process, started under `wrapper`, has written to `volume`.
    fn start(cluster: &Cluster, volume: &str, wrapper: &[&str]) -> Self {
        let mut process = Command::new("env")
            .args(wrapper)
            .arg(env::current_exe().unwrap())
            .args(["--exact", thread::current().name().unwrap(), "--nocapture"])
            .env(VOLUME_VARIABLE, volume)
            .env("TIDEWATER_ENDPOINT", cluster.endpoints().join(","))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(process.stdout.take().unwrap());
        let mut holder = Self { process, output };
        holder.order("write");
        holder
    }

    fn order(&mut self, order: &str) {
        writeln!(self.process.stdin.as_mut().unwrap(), "{order}").unwrap();
        let is_done = (&mut self.output).lines().any(|line| line.unwrap().ends_with(DONE));
        assert!(is_done, "the holder has failed to {order}");
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        drop(self.process.kill().and_then(|()| self.process.wait()));
    }
}

/// In the process of a [`Holder`], opens the volume and follows the orders.
fn ran_as_holder() -> bool {
    let Ok(name) = env::var(VOLUME_VARIABLE) else { return false };
    let volume = blocking::Cluster::from_env().unwrap().volume(name);
    let disk = volume.open(Open::exclusive().io_timeout(LIMIT)).unwrap();
    for order in io::stdin().lines() {
        match order.unwrap().as_str() {
            "write" => disk.write_at(0, vec![7; 512]).unwrap(),
            "fork" => fork(&volume, &disk),
            other => panic!("unknown order {other:?}"),
        }
        println!("{DONE}");
    }
    true
}

/// Leaves a child that has tried to use the library, and that runs until its standard input is closed.
#[allow(unsafe_code, reason = "forks")]
fn fork(volume: &blocking::VolumeRef, disk: &Disk) {
    let (mut verdict, mut report) = io::pipe().unwrap();
    // SAFETY: the child only allocates, which glibc allows, and makes system calls. It never returns.
    if unsafe { libc::fork() } == 0 {
        let refusals = [
            disk.write_at(0, vec![9; 512]).is_err_and(|error| error.kind == Kind::Forked),
            matches!(volume.open(Open::read_only()), Err(OpenError::Forked)),
            disk.clone().close().is_err(),
        ];
        drop(report.write_all(&refusals.map(u8::from)));
        let mut hangup = libc::pollfd { fd: 0, events: 0, revents: 0 };
        // SAFETY: `hangup` is one valid entry.
        unsafe {
            libc::poll(&raw mut hangup, 1, -1);
            libc::_exit(0);
        }
    }
    drop(report);
    let mut refusals = [0; 3];
    verdict.read_exact(&mut refusals).unwrap();
    assert_eq!(refusals, [1; 3]);
}

#[test]
fn a_program_gets_its_volume_back_only_from_a_process_that_has_exited() {
    if ran_as_holder() {
        return;
    }
    let cluster = &start(&["v"]);
    let mut holder = Holder::start(cluster, "v", &[]);
    let message = refusal(cluster, "v");
    let names_holder = message.contains(&format!("by process {} (", holder.process.id()));
    assert!(names_holder && message.contains("still running; stop it"), "{message}");
    holder.signal(Signal::STOP);
    refusal(cluster, "v");
    holder.signal(Signal::CONT);
    holder.order("fork");
    holder.order("write");

    // The forked child outlives its parent.
    let _keeps_child = holder.process.stdin.take();
    drop(holder);
    let disk = open(cluster, "v").unwrap();
    assert_eq!(disk.read_at(0, 512).unwrap(), vec![7; 512]);

    let message = refusal(cluster, "v");
    assert!(message.contains("this process already has the volume open"), "{message}");
    disk.write_at(0, vec![8; 512]).unwrap();
    // As after an error, the handle is dropped without being closed.
    drop(disk);
    assert_eq!(open(cluster, "v").unwrap().read_at(0, 512).unwrap(), vec![8; 512]);
}

#[test]
fn a_holder_in_a_container_or_on_a_host_of_the_same_name_keeps_its_volume() {
    if ran_as_holder() || !can_mount() {
        return;
    }
    let cluster = &start(&["contained", "cloned"]);
    let container = ["unshare", "--pid", "--mount-proc", "--kill-child"];
    let mut contained = Holder::start(cluster, "contained", &container);
    refusal(cluster, "contained");
    contained.order("write");
    drop(contained);
    wait_until("the exit", LIMIT, || open(cluster, "contained").map_err(|e| e.to_string()))
        .unwrap();

    // A cloned machine differs from its original only in the boot id.
    let boot_id = cluster.directory().join("boot_id");
    fs::write(&boot_id, "another boot\n").unwrap();
    let script = r#"mount --bind "$0" /proc/sys/kernel/random/boot_id; exec "$@""#;
    let clone = ["unshare", "--mount", "sh", "-ec", script, boot_id.to_str().unwrap()];
    let mut cloned = Holder::start(cluster, "cloned", &clone);
    cloned.signal(Signal::STOP);
    let message = refusal(cluster, "cloned");
    assert!(message.contains("tidewater attach detach"), "{message}");
    cloned.signal(Signal::CONT);
    cloned.order("write");
}
