//! Mounts and raw devices that must not share, overwrite or drop a disk.

use std::{
    fs::File,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
};

use tidewater_cli::harness::{ClusterSpec, Daemon};
use tidewater_proto::rpc::Durability;

use crate::{
    mounting::{Host, can_hand_over, is_possible, size_of_file_system, text},
    on_tls::{reran_on_tls, with_certificates},
    shell::Shell,
};

#[test]
fn a_matching_holder_name_cannot_take_over_a_live_mount() {
    if !is_possible(&["unshare"]) {
        return;
    }
    let host = Host::start();
    host.create("v", 64);
    let shell = host.shell();
    shell.run("tidewater volume mount v m --format");
    // The clone has the same host name and mount point, but its own mounts.
    let clone =
        "mount -t tmpfs none /run/tidewater-mounts; umount -l m; tidewater volume mount v m";
    assert_eq!(shell.code_of(&format!("unshare --mount sh -ec '{clone}'")), Some(4));
    shell.run("echo kept >m/file; tidewater volume unmount m");

    host.ok("volume device attach v");
    host.ok("volume rename v w --force");
    host.run("volume device attach w").expect_code(4);
    host.ok("volume device detach v");
}

/// Aborts the FUSE connections in the file `connections` if the test fails, which frees any process that waits for them.
struct AbortOnFailure<'a>(&'a Shell);

impl Drop for AbortOnFailure<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.code_of(
                r#"mkdir fusectl; mount -t fusectl none fusectl
                   for id in $(<connections); do echo 1 >"fusectl/$id/abort" || true; done; umount fusectl"#,
            );
        }
    }
}

#[test]
fn a_killed_container_exits_despite_its_mount() {
    if !is_possible(&["unshare"]) {
        return;
    }
    let host = Host::start();
    host.create("v", 64);
    let shell = host.shell();
    shell.run(
        r"cat >init <<'END'
        mount -t tmpfs none /run/tidewater-mounts
        tidewater volume mount v m --format --driver fuse
        cat /proc/[0-9]*/fdinfo/* 2>/dev/null | sed -n 's/^fuse_connection:\s*//p' | sort -u >connections
        echo synced >m/file; sync m/file
        touch ready
        # An unmount must write this file.
        while echo dirty >m/other; do sleep 0.2; done
END",
    );
    let _abort = AbortOnFailure(&shell);
    // Only the second `unshare` enters the mount namespace, so that no process outside the container keeps it.
    let container =
        shell.start("env -u TIDEWATER_PARENT unshare --pid --fork --kill-child unshare --mount --mount-proc sh -e init");
    shell.await_code("test -e ready", 0);
    let pid = container.pid();
    let init = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).expect("listed");
    shell.run(&format!("kill -KILL {init}"));
    shell.await_code(&format!("test -e /proc/{init}"), 1);

    host.ok("volume mount v ./m --take-over");
    shell.run("grep synced m/file");
}

#[test]
fn an_outage_of_the_chunkservers_is_reported_as_such_and_an_interrupted_attach_is_released() {
    if !is_possible(&[]) {
        return;
    }
    let host = Host::start();
    host.create("v", 64);
    host.create("w", 64);
    host.ok("volume mount w ./m --format");
    host.ok("volume unmount ./m");
    host.ok("volume mount v ./m --format");
    let shell = host.shell();
    let servers = 0..Host::spec().chunkservers;
    servers
        .clone()
        .for_each(|index| host.cluster.pause(Daemon::Chunkserver(index)).expect("paused"));
    let _writer = shell.start("sh -c 'echo data >m/file; sync m/file'");
    host.await_device("the stall", |device| device["state"] == "stalled");
    shell.await_code("grep 'the mount is stalled' /run/tidewater-mounts.log", 0);
    shell.await_code("tidewater volume map w --no-headers | grep ' no$'", 0);
    shell.await_code("tidewater device list | grep ' down '", 0);

    let _mount = shell.start("setsid sh -c 'echo $$ >group; exec tidewater volume mount w other'");
    shell.await_code("tidewater attach list w | grep fencing", 0);
    shell.run("kill -TERM -- -$(<group)");
    shell.await_code("tidewater attach list w | grep fencing", 1);
    servers.for_each(|index| host.cluster.resume(Daemon::Chunkserver(index)).expect("resumed"));
    host.serving();
    host.ok("volume unmount ./m");
}

#[test]
fn a_mount_whose_certificate_expires_is_reported_until_it_is_renewed() {
    if !is_possible(&[]) || reran_on_tls() {
        return;
    }
    let host = Host::start();
    host.create("v", 64);
    let issue =
        "tidewater cert issue host --ca /var/lib/tidewater/ca --role program --volume v --out tls";
    let shell = host.shell();
    let issue = with_certificates(issue).expect("on TLS");
    shell.run(&format!(
        "{issue}; tidewater volume mount v m --format --tls-dir $PWD/tls; {issue} --valid-for 10s"
    ));
    host.await_device("the expiry", |device| device["reason"].to_string().contains("has expired"));
    host.await_finding("CERT_EXPIRED", true);
    shell.run(&issue);
    host.await_finding("CERT_EXPIRED", false);
    host.serving();
    host.ok("volume unmount ./m");
}

#[test]
fn a_read_only_mount_and_a_writer_exclude_each_other() {
    if !is_possible(&[]) {
        return;
    }
    let host = Host::start();
    host.create("v", 64);
    host.ok("volume mount v ./rw --format");
    let refused = host.run("volume mount v ./ro --read-only").expect_code(4);
    assert!(refused.stderr.contains("use a snapshot instead"), "{}", refused.stderr);
    host.ok("volume unmount ./rw");
    host.ok("volume mount v ./ro --read-only");
    host.ok("volume mount v ./other --read-only");
    host.run("volume mount v ./rw").expect_code(4);
    host.ok("volume mount v ./rw --take-over");
    host.await_finding("MOUNT_LOST", true);
}

#[test]
fn a_file_system_that_was_made_smaller_than_its_volume_keeps_its_size() {
    if !is_possible(&[]) {
        return;
    }
    let host = Host::start();
    host.create("v", 128);
    let on_device = |script: &str| {
        let attached = host.ok("volume device attach v").json();
        host.shell().run(&format!("device={}; {script}", text(&attached["device"])));
        host.ok("volume device detach v");
    };
    on_device(
        "mkfs.ext4 -q -b 4096 $device 32M; head -c 8M /dev/urandom >tail
         dd if=tail of=$device bs=1M seek=32 oflag=direct",
    );
    for size in ["128MiB", "256MiB"] {
        host.ok(&format!("volume resize v {size}"));
        host.ok("volume mount v ./m");
        assert!(size_of_file_system(&host.path("m")) < 32 << 20);
        host.ok("volume unmount ./m");
    }
    on_device("dd if=$device bs=1M skip=32 count=8 iflag=direct | cmp - tail");
}

#[test]
fn a_device_that_is_open_under_another_path_is_not_detached() {
    if !is_possible(&["unshare"]) {
        return;
    }
    let host = Host::start();
    host.create("v", 16);
    let attached = host.ok("volume device attach v").json();
    let shell = host.shell();
    let user = shell.start(&format!(
        "unshare --mount sh -ec 'mkdir nodes; mount -t tmpfs none nodes; cp -a {} nodes/disk
         exec 7<>nodes/disk; touch opened; exec sleep 600'",
        text(&attached["device"])
    ));
    shell.await_code("[ -e opened ]", 0);
    let refused = host.run("volume device detach v").expect_code(4);
    assert!(refused.stderr.contains(&format!("process {}", user.pid())), "{}", refused.stderr);
    drop(user);
    host.ok("volume device detach v");
}

#[test]
fn a_foreground_mount_keeps_its_main_process_through_a_restart() {
    if !is_possible(&[]) {
        return;
    }
    let host = Host::start();
    host.create("v", 64);
    host.ok("volume mount v ./m --format");
    if !can_hand_over() {
        return;
    }
    host.ok("volume unmount ./m");
    let shell = host.shell();
    let main = shell.start("tidewater volume mount v m --foreground");
    shell.await_code("grep -q ^formatted log", 0);
    host.serving();
    host.ok("volume device restart v");
    host.kill(&host.serving(), "serverPid");
    shell.run("echo served >m/file; sync m/file");
    assert!(main.stop().success(), "{}", shell.printed());
    host.assert_released();
}

#[test]
fn simultaneous_restarts_take_turns() {
    if !is_possible(&[]) {
        return;
    }
    let host = Host::start();
    host.create("v", 64);
    host.ok("volume mount v ./m --format");
    if !can_hand_over() {
        return;
    }
    host.shell().run(
        "for round in 1 2 3 4; do
           echo $round >>m/file
           tidewater volume device restart v & other=$!
           tidewater volume device restart v
           wait $other
         done
         sync m/file; seq 4 | cmp - m/file",
    );
    host.ok("volume unmount ./m");
}

#[test]
fn a_restart_with_a_segment_down_serves_the_other_segments() {
    #[repr(align(4096))]
    struct Block([u8; 4096]);
    const SEGMENT_BYTES: u64 = 16 << 20;
    if !is_possible(&[]) {
        return;
    }
    let spec = ClusterSpec { chunkservers: 2, segment_bytes: SEGMENT_BYTES, ..Host::spec() };
    let mut host = Host::with(spec);
    let volume = host.cluster.create_volume("v", 4 * SEGMENT_BYTES, 1, Durability::Sync).unwrap();
    let attached = host.ok("volume device attach v");
    if !can_hand_over() {
        return;
    }
    let mut options = File::options();
    options.read(true).write(true).custom_flags(libc::O_DIRECT);
    let device = options.open(text(&attached.json()["device"])).expect("opens");
    let mut block = Box::new(Block([7; 4096]));
    for segment in 0..4 {
        device.write_all_at(&block.0, segment * SEGMENT_BYTES).expect("written");
    }
    let down = host.cluster.server_run(Daemon::Chunkserver(1)).expect("registered").server;
    let segments = host.cluster.segments(volume.id).expect("listed");
    let (lost, healthy): (Vec<_>, Vec<_>) =
        segments.iter().partition(|s| s.members[0].server == down);
    host.cluster.kill(Daemon::Chunkserver(1)).expect("killed");
    host.ok("volume device restart v");
    let mut read = |index: u32| {
        block.0.fill(0);
        device.read_exact_at(&mut block.0, u64::from(index) * SEGMENT_BYTES).expect("read");
        assert_eq!(block.0, [7; 4096]);
    };
    read(healthy[0].index);
    host.cluster.restart(Daemon::Chunkserver(1)).expect("restarted");
    read(lost[0].index);
}

#[test]
fn errors_name_the_operation_the_volume_the_cause_and_the_remedy() {
    if !is_possible(&[]) {
        return;
    }
    let host = Host::start();
    host.create("v", 64);
    let fails = |line: &str, code: i32, cause: &str, remedy: &str| {
        let stderr = host.run(&format!("volume {line}")).expect_code(code).stderr;
        let verb = line.split(' ').next().expect("a verb");
        // The error is JSON, so its quotes are escaped.
        for part in [format!(r#"cannot {verb} volume \"v\": "#).as_str(), cause, remedy] {
            assert!(stderr.contains(part), "{line}: no {part:?} in {stderr}");
        }
    };
    File::create(host.path("file")).expect("created");
    fails("mount v ./file/m", 1, "Not a directory", "check the path");
    fails("mount v ./m", 1, "is empty", "--format");
    fails("mount v ./m --format --fs-type xfs", 1, "300 MiB", "volume resize");
    // This error arises in a helper process.
    fails("mount v ./m --format --mount-options nonsense", 1, "mount failed", "the mount options");
    host.ok("volume mount v ./m");
    fails("mount v ./m", 4, "already a mount point", "another directory");
    fails("mount v ./other", 4, "attached", "--take-over");
    let open = File::open(host.path("m")).expect("opened");
    fails("unmount ./m", 4, "busy", "stop the processes");
    drop(open);
    host.ok("volume unmount ./m");
}
