//! Mounts and raw devices with the FUSE driver: hand-overs, lost mounts, growth and snapshots.
//! `jepsen/tests/jepsen/failover/kernel.rs` tests the NBD driver.

use std::{
    fs::{self, File},
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tidewater_cli::harness::{
    Cluster, ClusterSpec, Daemon, DeviceSpec, isolate_mounts, wait_until,
};
use tidewater_client::{BlockDeviceExt as _, Open};
use tidewater_proto::rpc::Durability;

use crate::{
    binary::{Ran, tidewater},
    cores::await_spread_work,
    golden::pin,
    on_tls::{reran_on_tls, tls_directory},
    operations::section,
    shell::{LIMIT, Shell},
    tool::{self, can_mount, command, file, have},
};

/// The guide sections that this module runs, in order.
pub(crate) const SECTIONS: [&str; 6] = [
    "Mounting a volume",
    "Growing a file system",
    "Snapshots of a mounted volume",
    "Getting a file back",
    "Raw devices",
    "Crashes and upgrades",
];
/// The volume that the certificate `db` is granted.
const VOLUME: &str = "prod/db-01";

/// A cluster, and a mount namespace for the test's thread. Dropping it ends the processes of its mounts and devices.
pub(crate) struct Host {
    pub(crate) cluster: Cluster,
}

/// Whether the test can run here. `tools` are needed besides those for ext4.
pub(crate) fn is_possible(tools: &[&str]) -> bool {
    can_mount() && have(&[&["mkfs.ext4", "mount", "umount", "bash"], tools].concat())
}

impl Host {
    pub(crate) fn spec() -> ClusterSpec {
        ClusterSpec { metas: 1, chunkservers: 3, ..ClusterSpec::for_tests() }
    }

    pub(crate) fn start() -> Self {
        Self::with(Self::spec())
    }

    pub(crate) fn with(spec: ClusterSpec) -> Self {
        let cluster = Cluster::start(spec).expect("the cluster starts");
        isolate_mounts(cluster.directory()).expect("a mount namespace");
        // The record of mounts is the whole machine's otherwise.
        let record = "/run/tidewater-mounts";
        fs::create_dir_all(record).expect("created");
        tool::run("mount", &["-t", "tmpfs", "-o", "size=32m", "tmpfs", record]);
        Self { cluster }
    }

    pub(crate) fn path(&self, name: &str) -> String {
        file(self.cluster.directory(), name)
    }

    /// Runs a command, in which `./NAME` is a path in the cluster's directory.
    pub(crate) fn run(&self, line: &str) -> Ran {
        let word =
            |word: &str| word.strip_prefix("./").map_or(word.to_owned(), |name| self.path(name));
        let words: Vec<_> = line.split(' ').map(word).collect();
        let endpoints = self.cluster.endpoints().join(",");
        let mut args: Vec<_> = words.iter().map(String::as_str).collect();
        args.extend(["-o", "json", "--yes", "--timeout", "1m", "--endpoint", &endpoints]);
        tidewater(&args)
    }

    pub(crate) fn ok(&self, line: &str) -> Ran {
        self.run(line).expect_code(0)
    }

    pub(crate) fn create(&self, name: &str, mib: u64) {
        self.cluster.create_volume(name, mib << 20, 3, Durability::Flush).expect("created");
    }

    fn devices(&self) -> Vec<Value> {
        self.ok("volume device list").json()["items"].as_array().expect("a list").clone()
    }

    /// Waits until the only device satisfies `is_wanted`, and returns it.
    pub(crate) fn await_device(&self, what: &str, is_wanted: impl Fn(&Value) -> bool) -> Value {
        let found = wait_until(what, LIMIT, || match &self.devices()[..] {
            [device] if is_wanted(device) => Ok(device.clone()),
            other => Err(format!("{other:?}")),
        });
        found.unwrap()
    }

    /// Waits until both processes run and the server is serving.
    pub(crate) fn serving(&self) -> Value {
        self.await_device("both processes", |d| d["state"] == "serving" && d["keeperPid"].is_u64())
    }

    /// Kills the process in the field `role`, and waits for its replacement to start.
    pub(crate) fn kill(&self, device: &Value, role: &str) {
        signal(&device[role], Signal::KILL);
        self.await_device("a new process", |new| new[role].is_u64() && new[role] != device[role]);
    }

    pub(crate) fn await_finding(&self, code: &str, is_wanted: bool) {
        let found = wait_until(code, LIMIT, || {
            let printed = self.run("health").stdout;
            if printed.contains(code) == is_wanted { Ok(()) } else { Err(printed) }
        });
        found.unwrap();
    }

    pub(crate) fn shell(&self) -> Shell {
        let mut shell = Shell::new(self.cluster.directory());
        shell.set("TIDEWATER_ENDPOINT", self.cluster.endpoints().join(","));
        shell
    }

    pub(crate) fn assert_released(&self) {
        assert_eq!(self.ok("attach list").json()["items"], Value::Array(Vec::new()));
        assert_eq!(self.devices(), [] as [Value; 0]);
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        for device in self.devices() {
            match device["directory"].as_str() {
                Some(directory) => tidewater(&["volume", "unmount", "--force", directory]),
                None => {
                    self.run(&format!("volume device detach --force {}", text(&device["device"])))
                }
            };
        }
    }
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn signal(pid: &Value, signal: Signal) {
    let pid = Pid::from_raw(pid.as_i64().expect("a pid") as i32).expect("a pid");
    kill_process(pid, signal).expect("signalled");
}

pub(crate) fn size_of_file_system(directory: &str) -> u64 {
    let found = rustix::fs::statvfs(directory).expect("mounted");
    found.f_blocks * found.f_frsize
}

fn await_growth(directory: &str, beyond_mib: u64) {
    let grown =
        wait_until("the file system to grow", LIMIT, || match size_of_file_system(directory) {
            size if size > beyond_mib << 20 => Ok(()),
            size => Err(size.to_string()),
        });
    grown.unwrap();
}

/// Writes and checks a file without the page cache until `stop` is set. Returns its final contents.
fn exercise(path: &str, seed: u64, stop: &AtomicBool, progress: &AtomicU64) -> Vec<u8> {
    #[repr(align(4096))]
    struct Block([u8; 4096]);
    let mut random = StdRng::seed_from_u64(seed);
    let mut model = vec![0; 64 * 4096];
    fs::write(path, &model).expect("written");
    let file = File::options().read(true).write(true).custom_flags(libc::O_DIRECT).open(path);
    let file = file.expect("opens");
    let mut block = Box::new(Block([0; 4096]));
    while !stop.load(Ordering::Relaxed) {
        let at = random.random_range(0..64) * 4096;
        let expected = &mut model[at..at + 4096];
        file.read_exact_at(&mut block.0, at as u64).expect("no read fails");
        assert!(block.0 == *expected, "{path} at {at}");
        random.fill(&mut block.0);
        file.write_all_at(&block.0, at as u64).expect("no write fails");
        expected.copy_from_slice(&block.0);
        if random.random_bool(0.1) {
            file.sync_all().expect("no sync fails");
        }
        progress.fetch_add(1, Ordering::Relaxed);
    }
    model
}

/// Sets the flag when dropped, so that a failing test does not wait for its threads for ever.
pub(crate) struct Stop<'a>(pub(crate) &'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

pub(crate) fn can_hand_over() -> bool {
    tidewater_proto::testing::has_linux(6, 9, "changing the server of a FUSE mount")
}

#[test]
fn io_continues_without_loss_through_kills_a_pause_and_an_upgrade() {
    if reran_on_tls() || !is_possible(&["e2fsck"]) {
        return;
    }
    let mut host = Host::start();
    host.create(VOLUME, 128);
    let as_program = format!("--tls-dir {}", tls_directory("db"));
    host.ok(&format!("volume mount {VOLUME} ./m --format {as_program}"));
    if !can_hand_over() {
        return;
    }
    let paths: Vec<_> = (0..4).map(|index| host.path(&format!("m/{index}"))).collect();
    let stop = &AtomicBool::new(false);
    let progress = &[const { AtomicU64::new(0) }; 4];
    let await_progress = || {
        for count in progress {
            let before = count.load(Ordering::Relaxed);
            let has_moved = || (count.load(Ordering::Relaxed) > before + 5).then_some(());
            wait_until("I/O to continue", LIMIT, || has_moved().ok_or_else(String::new)).unwrap();
        }
    };
    let models: Vec<_> = thread::scope(|scope| {
        let stopping = Stop(stop);
        let start = |(index, path): (usize, &String)| {
            let path = path.clone();
            scope.spawn(move || exercise(&path, index as u64, stop, &progress[index]))
        };
        let writers: Vec<_> = paths.iter().enumerate().map(start).collect();
        for role in ["serverPid", "serverPid", "keeperPid", "serverPid", "keeperPid", "serverPid"] {
            await_progress();
            host.kill(&host.serving(), role);
        }

        await_progress();
        let device = host.serving();
        signal(&device["serverPid"], Signal::STOP);
        host.ok(&format!("snapshot create {VOLUME}@paused"));
        signal(&device["serverPid"], Signal::CONT);

        // Both processes die, one after the other, while no attachment can be resumed.
        await_progress();
        host.cluster.kill(Daemon::Meta(0)).expect("killed");
        host.kill(&device, "serverPid");
        let device = host.await_device("a waiting server", |device| device["state"] == "resuming");
        host.kill(&device, "keeperPid");
        host.cluster.restart(Daemon::Meta(0)).expect("restarted");

        await_progress();
        let old = host.serving();
        let new = host.path("new-version");
        fs::copy(tidewater_cli::harness::binary().expect("built"), &new).expect("copied");
        tool::run(&new, &["volume", "device", "restart", VOLUME, "--timeout", "1m"]);
        for role in ["serverPid", "keeperPid"] {
            let pid = &host.serving()[role];
            assert_ne!(*pid, old[role]);
            assert_eq!(
                fs::read_link(format!("/proc/{pid}/exe")).expect("running").to_str(),
                Some(&*new)
            );
        }
        // The keeper falls back to its own binary, and needs no space.
        tool::run("sh", &["-c", "! cat /dev/zero >/run/tidewater-mounts/filler 2>&-"]);
        fs::remove_file(&new).expect("removed");
        host.kill(&host.serving(), "serverPid");
        await_progress();
        drop(stopping);
        writers.into_iter().map(|writer| writer.join().expect("no I/O fails")).collect()
    });
    host.ok("volume unmount ./m");
    host.assert_released();
    fs::remove_file("/run/tidewater-mounts/filler").expect("removed");

    let attached = host.ok(&format!("volume device attach {VOLUME} --read-only")).json();
    tool::run("e2fsck", &["-fn", text(&attached["device"])]);
    host.ok(&format!("volume device detach {VOLUME}"));
    host.ok(&format!("volume mount {VOLUME} ./m"));
    for (path, model) in paths.iter().zip(models) {
        assert!(fs::read(path).expect("readable") == model, "{path}");
    }
}

#[test]
fn a_mount_spreads_over_threads_and_its_next_server_keeps_their_number() {
    if !is_possible(&[]) {
        return;
    }
    let host = Host::start();
    host.create("v", 64);
    host.ok("volume mount v ./m --format --volume-threads 3");
    if !can_hand_over() {
        return;
    }
    let paths: Vec<_> = (0..4).map(|index| host.path(&format!("m/{index}"))).collect();
    let stop = &AtomicBool::new(false);
    let progress = &AtomicU64::new(0);
    let models: Vec<_> = thread::scope(|scope| {
        let stopping = Stop(stop);
        let writers: Vec<_> = (0..)
            .zip(&paths)
            .map(|(seed, path)| scope.spawn(move || exercise(path, seed, stop, progress)))
            .collect();
        let pid = |device: &Value| device["serverPid"].as_u64().expect("a pid") as u32;
        let first = host.serving();
        await_spread_work(pid(&first), 2);
        host.kill(&first, "serverPid");
        await_spread_work(pid(&host.serving()), 2);
        drop(stopping);
        writers.into_iter().map(|writer| writer.join().expect("no I/O fails")).collect()
    });
    host.ok("volume unmount ./m");
    host.ok("volume mount v ./m");
    for (path, model) in paths.iter().zip(models) {
        assert!(fs::read(path).expect("readable") == model, "{path}");
    }
}

#[test]
fn a_new_server_never_continues_after_another_writer() {
    if !is_possible(&[]) {
        return;
    }
    let host = Host::start();
    host.create("v", 16);
    host.ok("volume device attach v");
    if !can_hand_over() {
        return;
    }
    let device = host.serving();
    let open = File::options().read(true).write(true).open(text(&device["device"])).expect("opens");
    signal(&device["keeperPid"], Signal::STOP);
    signal(&device["serverPid"], Signal::KILL);
    open.write_all_at(&[1; 4096], 0).expect("cached");

    // The other writer is gone again before the new server starts.
    let cluster = &host.cluster;
    let attach =
        |options| cluster.block_on(cluster.control().volume("v").open(options)).expect("opens");
    let other = attach(Open::exclusive().take_over());
    cluster.block_on(other.write_at(0, vec![2; 4096])).expect("written");
    cluster.block_on(other.close()).expect("closed");
    signal(&device["keeperPid"], Signal::CONT);

    assert!(open.sync_all().is_err());
    assert!(open.read_exact_at(&mut [0; 4096], 1 << 20).is_err());
    host.await_device("a lost device", |device| device["state"] == "lost");
    host.await_finding("MOUNT_LOST", true);
    host.run("volume device restart v").expect_code(1);
    host.run("volume device detach v").expect_code(4);
    drop(open);
    let detached = host.run("volume device detach v").expect_code(1);
    assert!(detached.stderr.contains("taken over"), "{}", detached.stderr);
    host.await_finding("MOUNT_LOST", false);
    host.assert_released();
    let reader = attach(Open::read_only());
    assert_eq!(cluster.block_on(reader.read_at(0, 4096)).expect("read"), vec![2; 4096]);
}

#[test]
fn a_lost_mount_is_reported_and_fails_its_unmount() {
    if !is_possible(&[]) {
        return;
    }
    let mut host = Host::start();
    host.create("v", 64);
    host.ok("volume mount v ./first --format");
    tool::run("sh", &["-c", &format!("echo kept >{} && sync -f {0}", host.path("first/file"))]);
    assert!(host.run("volume mount v ./second").expect_code(4).stderr.contains("--take-over"));
    host.ok("volume mount v ./second --take-over");
    host.await_finding("MOUNT_LOST", true);
    assert!(host.run("volume unmount ./first").expect_code(1).stderr.contains("is lost"));
    assert_eq!(fs::read_to_string(host.path("second/file")).expect("readable"), "kept\n");
    if !can_hand_over() {
        return;
    }

    let device = host.serving();
    for signalled in [Signal::STOP, Signal::KILL] {
        signal(&device["keeperPid"], signalled);
        signal(&device["serverPid"], signalled);
    }
    host.await_device("a lost mount", |device| device["state"] == "lost");
    assert!(host.run("volume unmount ./second").expect_code(1).stderr.contains("server had died"));

    // The next mount at the same place takes over, and SIGTERM unmounts it.
    host.ok("volume mount v ./second");
    signal(&host.serving()["serverPid"], Signal::TERM);
    let has_ended = || host.devices().is_empty().then_some(()).ok_or_else(String::new);
    wait_until("the unmount", LIMIT, has_ended).unwrap();
    host.assert_released();

    host.ok("volume mount v ./second");
    for server in 0..3 {
        host.cluster.kill(Daemon::Chunkserver(server)).expect("killed");
    }
    let write = format!("echo waits >{} && sync {0}", host.path("second/file"));
    let mut writer = command("sh", &["-c", &write]).spawn().expect("starts");
    host.ok("volume unmount ./second --force");
    tool::finish(&mut writer, "the waiting I/O to end", LIMIT);
    assert_eq!(host.devices(), [] as [Value; 0]);
}

#[test]
fn a_raw_device_keeps_its_data_grows_and_is_not_detached_while_in_use() {
    if !is_possible(&["blockdev"]) {
        return;
    }
    let host = Host::start();
    host.create("v", 64);
    let attached = host.ok("volume device attach v").json();
    pin("failover", "volume device attach", &attached);
    let device = text(&attached["device"]);
    host.run("volume device attach v").expect_code(4);
    tool::run("mkfs.ext4", &["-q", device]);
    fs::create_dir(host.path("m")).expect("created");
    tool::run("mount", &[device, &host.path("m")]);
    fs::write(host.path("m/file"), "data").expect("written");
    host.run("volume device detach v").expect_code(4);
    host.run("volume unmount ./m").expect_code(3);
    host.ok("volume resize v 256MiB");
    let size = || match tool::run("blockdev", &["--getsize64", device]) {
        size if size.trim() == (256_u64 << 20).to_string() => Ok(()),
        size => Err(size),
    };
    wait_until("the device to grow", LIMIT, size).unwrap();
    tool::run("umount", &[&host.path("m")]);
    pin("failover", "volume device list", &host.ok("volume device list").json());
    let detached = host.ok(&format!("volume device detach {device}")).json();
    pin("failover", "volume device detach", &detached);
    host.run("volume device detach v").expect_code(3);
    host.assert_released();

    host.ok("volume mount v ./m");
    assert!(size_of_file_system(&host.path("m")) > 200 << 20);
    assert_eq!(fs::read_to_string(host.path("m/file")).expect("readable"), "data");
    host.run("volume device detach v").expect_code(4);
    // Without CAP_SYS_RESOURCE, the failure to grow is reported instead.
    host.ok("volume resize v 512MiB");
    let outcome = wait_until("growth or a finding", LIMIT, || {
        let health = host.run("health").stdout;
        let is_reported = health.contains("MOUNT_NOT_GROWN") && health.contains("CAP_SYS_RESOURCE");
        let has_grown = size_of_file_system(&host.path("m")) > 400 << 20;
        if is_reported || has_grown { Ok(()) } else { Err(health) }
    });
    outcome.unwrap();
}

#[test]
fn an_unmount_fails_after_a_write_has_failed_unnoticed() {
    if !is_possible(&[]) {
        return;
    }
    let host = Host::with(ClusterSpec {
        devices: vec![DeviceSpec { capacity_bytes: 64 << 20, ..DeviceSpec::default() }],
        ..Host::spec()
    });
    host.create("v", 512);
    host.ok("volume mount v ./m --format");
    // The page cache takes all of it, or the kernel reports the lack of space early.
    let mut data = vec![0; 128 << 20];
    StdRng::seed_from_u64(1).fill(&mut data[..]);
    drop(fs::write(host.path("m/large"), data));
    let unmounted = host.run("volume unmount ./m").expect_code(1);
    assert!(unmounted.stderr.contains("a write has failed"), "{}", unmounted.stderr);
    host.assert_released();
}

#[test]
fn xfs_grows_while_mounted_and_under_an_agent() {
    if !is_possible(&["mkfs.xfs", "xfs_growfs"]) {
        return;
    }
    let host = Host::start();
    host.create("small", 64);
    assert!(
        host.run("volume mount small ./m --format --fs-type xfs")
            .expect_code(1)
            .stderr
            .contains("300 MiB")
    );
    host.create("v", 320);
    // The tool keeps the file system busy after the new size shows, and the unmount must wait for it.
    let slow_tool = "#!/bin/sh\ncd \"$2\" && PATH=${PATH#*:} xfs_growfs \"$@\" && sleep 2\n";
    fs::write(host.path("xfs_growfs"), slow_tool).expect("written");
    let shell = host.shell();
    shell.run("chmod +x xfs_growfs");
    shell.run("PATH=$PWD:$PATH tidewater volume mount v m --format --fs-type XFS --timeout 1m");
    host.ok("volume resize v 640MiB");
    await_growth(&host.path("m"), 500);
    host.ok("volume unmount ./m");

    fs::write(host.path("app.toml"), "name = \"app\"\nvolumes = [\"v\"]\n").expect("written");
    host.ok("program apply ./app.toml");
    let report =
        "while :; do df -m --output=size m | tail -1 >size.new; mv size.new size; sleep 0.1; done";
    let agent = shell.start(&format!(
        "tidewater agent run app --instance a --mount v=$PWD/m -- sh -c '{report}'"
    ));
    shell.await_code("[ $(cat size) -gt 500 ]", 0);
    host.ok("volume resize v 1GiB");
    shell.await_code("[ $(cat size) -gt 900 ]", 0);
    assert!(agent.stop().success());
}

#[test]
fn snapshots_and_clones_of_a_live_file_system_mount_beside_it() {
    if !is_possible(&["mkfs.xfs"]) {
        return;
    }
    let host = Host::start();
    for kind in ["ext4", "xfs"] {
        host.create(kind, 1024);
        host.ok(&format!("volume mount {kind} ./live --format --fs-type {kind}"));
        // The new directory entry is only in the journal.
        tool::run("sh", &["-c", &format!("echo {kind} >{} && sync {0}", host.path("live/synced"))]);
        host.ok(&format!("snapshot create {kind}@crashed"));
        fs::write(host.path("live/cached"), "cached").expect("written");
        host.ok(&format!("snapshot create {kind}@frozen --freeze"));
        fs::write(host.path("live/later"), "thawed").expect("written");
        host.ok(&format!("snapshot clone {kind}@crashed {kind}-clone"));

        let read = |name: &str| fs::read_to_string(host.path(name)).unwrap_or_default();
        host.ok(&format!("volume mount {kind}@crashed ./crashed"));
        host.ok(&format!("volume mount {kind}@frozen ./frozen"));
        host.ok(&format!("volume mount {kind}-clone ./clone"));
        if can_hand_over() {
            let mut restarted = host.ok("volume device restart --all").json();
            restarted["items"].as_array_mut().expect("a list").truncate(1);
            pin("failover", "volume device restart", &restarted);
        }
        for name in ["crashed", "frozen", "clone"] {
            assert_eq!(read(&format!("{name}/synced")).trim(), kind, "{name}");
        }
        assert_eq!([read("frozen/cached"), read("frozen/later")], ["cached", ""]);
        assert!(fs::write(host.path("crashed/new"), "").is_err());
        let remount = command("mount", &["-o", "remount,rw", &host.path("crashed")]).output();
        assert!(!remount.expect("runs").status.success());
        for name in ["crashed", "frozen", "clone", "live"] {
            host.ok(&format!("volume unmount ./{name}"));
        }
        host.run(&format!("snapshot create {kind}@unmounted --freeze")).expect_code(4);
    }
    host.assert_released();
}

#[test]
fn a_freeze_ends_when_its_command_or_its_helper_is_killed() {
    if !is_possible(&["pgrep"]) {
        return;
    }
    let host = Host::start();
    host.create("v", 64);
    host.ok("volume mount v ./m --format");
    let shell = host.shell();
    let is_frozen = "[ -s /run/tidewater-mounts/*/frozen ]";
    for (name, victims) in [("a", "$!"), ("b", "$(pgrep -P $!) $!")] {
        // Stopping the command as soon as it has a helper keeps it from thawing. If the signal arrives too
        // late, the helper exits and stays a zombie, and the command is repeated.
        let script = format!(
            "stop_while_frozen() {{
                 until pgrep -P $! || ! kill -0 $!; do :; done
                 kill -STOP $! || return 1
                 until {is_frozen}; do pgrep -P $! --runstates D,R,S || return 1; sleep 0.01; done
             }}
             until tidewater snapshot create v@{name}$RANDOM --freeze & stop_while_frozen
             do kill -CONT $! || :; wait; done
             kill -9 {victims}"
        );
        shell.run(&script);
        shell.await_code(is_frozen, 1);
        shell.run(&format!("echo thawed >m/{name} && sync m/{name}"));
    }
    host.ok("volume unmount ./m");
}

#[test]
fn btrfs_is_frozen_and_unmounted_despite_its_anonymous_device_number() {
    if !is_possible(&["mkfs.btrfs", "truncate"]) {
        return;
    }
    if !fs::read_to_string("/proc/filesystems").expect("readable").contains("btrfs") {
        eprintln!("skipped: this kernel has not loaded btrfs");
        return;
    }
    let host = Host::start();
    host.shell().run("truncate -s 128M image; mkfs.btrfs -q image");
    host.ok("volume import ./image v");
    host.ok("volume mount v ./mnt");
    fs::write(host.path("mnt/file"), "unsynced").expect("written");
    host.ok("snapshot create v@frozen --freeze");
    host.ok("volume unmount ./mnt");
    host.ok("snapshot mount v@frozen ./mnt");
    assert_eq!(fs::read_to_string(host.path("mnt/file")).expect("readable"), "unsynced");
    host.ok("volume unmount ./mnt");
    host.assert_released();
}

#[test]
fn the_mounting_guide_runs() {
    if reran_on_tls() || !is_possible(&[]) {
        return;
    }
    let host = Host::start();
    let shell = host.shell();
    let directory = host.path("mnt");
    for text in SECTIONS.iter().flat_map(|title| section(title)) {
        if !text.contains(" restart ") || can_hand_over() {
            shell.run(&text.replace("/mnt", &directory));
        }
    }
    crate::transcript::assert_current(&SECTIONS, &shell.printed());
    host.assert_released();
}

#[test]
fn location_flags_label_a_mount_and_keep_its_program_and_instance() {
    if !is_possible(&[]) {
        return;
    }
    let host = Host::start();
    host.create("v", 64);
    let [plain, labelled] = ["--format", "--host h2 --zone z9"].map(|flags| {
        host.ok(&format!("volume mount v ./m {flags}"));
        let attachment = host.ok("attach list").json()["items"][0].clone();
        host.ok("volume unmount ./m");
        attachment
    });
    for field in ["program", "instance", "host"] {
        assert!(plain[field].is_string() && plain[field] == labelled[field], "{plain} {labelled}");
    }
    assert_eq!([&labelled["topology"]["host"], &labelled["topology"]["zone"]], ["h2", "z9"]);
}
