//! Options of `volume device attach`. The tests in `proxmox.rs` cover links, idle devices and handovers.

use std::{
    fs,
    os::unix::fs::FileExt as _,
    sync::atomic::{AtomicU64, Ordering},
    thread,
};

use tidewater_cli::harness::{ClusterSpec, DeviceSpec, wait_until};

use crate::{
    health::await_finding,
    mounting::{Host, is_possible},
    shell::LIMIT,
};

/// Writes one block in each MiB, which fills a cluster with little I/O.
fn write_sparsely(path: &str, mebibytes: u64, written: &AtomicU64) -> std::io::Result<()> {
    let device = fs::File::options().write(true).open(path)?;
    for mebibyte in 0..mebibytes {
        device.write_all_at(&[7; 4096], mebibyte << 20)?;
        device.sync_data()?;
        written.fetch_add(1, Ordering::Relaxed);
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
    let refusal =
        write_sparsely(&host.path("filler"), 1024, &AtomicU64::default()).expect_err("full");
    let detached = host.run("volume device detach ./filler").expect_code(1);
    assert!(detached.stderr.contains("no space left"), "{refusal}: {}", detached.stderr);
    await_finding(&host.cluster, "NODE_FULL");

    let written = AtomicU64::default();
    let path = host.path("guest");
    thread::scope(|scope| {
        let writer = scope.spawn(|| write_sparsely(&path, 64, &written));
        wait_until("the device to stall", LIMIT, || {
            let list = host.run("volume device list").stdout;
            (list.contains("stalled") || writer.is_finished()).then_some(()).ok_or(list)
        })
        .expect("it stalls");
        host.ok("volume device restart guest");
        assert!(written.load(Ordering::Relaxed) < 64 && !writer.is_finished());
        host.ok("volume delete filler --yes");
        host.ok("volume trash purge v1 --confirm filler");
        writer.join().expect("no panic").expect("no write fails");
    });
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
