//! Options of `volume device attach`. The tests in `proxmox.rs` cover links, idle devices and handovers.

use std::{fs, os::unix::fs::FileExt as _, thread};

use rustix::fs::StatVfsMountFlags as Flags;
use serde_json::Value;
use tidewater_cli::harness::{ClusterSpec, DeviceSpec};

use crate::{
    health::await_finding,
    mounting::{Host, is_possible},
};

/// Writes one block in each MiB, which fills a cluster with little I/O.
fn write_sparsely(path: &str, mebibytes: u64) -> std::io::Result<()> {
    let device = fs::File::options().write(true).open(path)?;
    for mebibyte in 0..mebibytes {
        device.write_all_at(&[7; 4096], mebibyte << 20)?;
        device.sync_data()?;
    }
    Ok(())
}

#[test]
fn writes_wait_for_space_also_after_a_restart_of_the_server() {
    if !is_possible(&[]) {
        return;
    }
    let host = Host::with(ClusterSpec {
        chunkservers: 1,
        segment_bytes: 64 << 20,
        devices: vec![DeviceSpec { capacity_bytes: 512 << 20, ..DeviceSpec::default() }],
        ..Host::spec()
    });
    for name in ["filler", "guest"] {
        host.ok(&format!("volume create {name} --size 1GiB --replicas 1"));
    }
    host.ok("volume device attach filler --link ./filler");
    host.ok("volume device attach guest --link ./guest --wait-for-space");
    let refusal = write_sparsely(&host.path("filler"), 1024).expect_err("full");
    let detached = host.run("volume device detach ./filler").expect_code(1);
    assert!(detached.stderr.contains("no space left"), "{refusal}: {}", detached.stderr);
    await_finding(&host.cluster, "NODE_FULL");

    let path = host.path("guest");
    // A scoped thread would keep a failed test waiting for space.
    let writer = thread::spawn(move || write_sparsely(&path, 64));
    let is_waiting = |device: &Value| {
        assert!(!writer.is_finished(), "the writer did not wait");
        device["state"] == "stalled"
    };
    host.await_device("a stall", is_waiting);
    host.ok("volume device restart guest");
    host.await_device("another stall", is_waiting);
    host.ok("volume delete filler");
    host.ok("volume trash purge v1 --confirm filler");
    writer.join().expect("no panic").expect("no write fails");
    host.ok("volume device detach ./guest");
}

#[test]
fn a_link_replaces_no_file_and_no_link_of_another_device() {
    if !is_possible(&[]) {
        return;
    }
    let host = Host::start();
    for name in ["a", "b"] {
        host.ok(&format!("volume create {name} --size 1MiB"));
    }
    fs::write(host.path("file"), "kept").expect("written");
    host.run("volume device attach a --link ./file").expect_code(4);
    assert_eq!(fs::read_to_string(host.path("file")).expect("readable"), "kept");

    host.ok("volume device attach a --link ./links/disk");
    let device = fs::canonicalize(host.path("links/disk")).expect("it resolves");
    for other in ["b", "a --read-only"] {
        host.run(&format!("volume device attach {other} --link ./links/disk")).expect_code(4);
    }
    assert_eq!(fs::canonicalize(host.path("links/disk")).expect("it resolves"), device);
    host.ok("volume device detach --force ./links/disk");
    assert!(fs::canonicalize(host.path("links/disk")).is_err());
    host.ok("volume device attach b --link ./links/disk");

    for flags in ["--take-over-after 1s", "--detach-idle 0s", "--own-scope --stop-after guests"] {
        host.run(&format!("volume device attach a {flags}")).expect_code(2);
    }
}

#[test]
fn a_read_only_device_excludes_writers_unless_it_shows_a_snapshot() {
    if !is_possible(&[]) {
        return;
    }
    let host = Host::start();
    host.create("v", 16);
    host.ok("volume device attach v");
    let refused = host.run("volume device attach v --read-only").expect_code(4);
    assert!(refused.stderr.contains("use a snapshot"), "{}", refused.stderr);
    host.ok("snapshot create v@s");
    host.ok("volume device attach v@s --read-only");
    host.ok("volume device detach v@s");
    host.ok("volume device detach v");
    host.ok("volume device attach v --read-only");
    host.run("volume device attach v").expect_code(4);
}

#[test]
fn a_snapshot_runs_no_set_user_id_program_unless_its_options_allow_that() {
    if !is_possible(&[]) {
        return;
    }
    let host = Host::start();
    host.create("v", 64);
    host.ok("volume mount v ./live --format");
    host.ok("snapshot create v@s --freeze");
    host.ok("volume mount v@s ./default");
    host.ok("volume mount v@s ./trusted --mount-options suid,dev");
    let restrictions = |name| {
        let flags = rustix::fs::statvfs(host.path(name)).expect("mounted").f_flag;
        flags & (Flags::NOSUID | Flags::NODEV)
    };
    assert_eq!(restrictions("default"), Flags::NOSUID | Flags::NODEV);
    assert_eq!(["live", "trusted"].map(restrictions), [Flags::empty(); 2]);
}
