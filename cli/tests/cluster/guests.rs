//! What a gateway does for virtual machines: socket permissions, resizes and program names.

use std::fs;

use tidewater_cli::harness::{Cluster, ClusterSpec, binary, wait_until};
use tidewater_proto::rpc::Durability;

use crate::{
    on_tls::{reran_on_tls, with_certificates},
    shell::{Background, LIMIT, Shell},
    tool::have,
};

/// A cluster with the volumes `v`, `w` and `x` of 8 MiB each.
fn site() -> (Cluster, Shell) {
    let spec = ClusterSpec { metas: 1, chunkservers: 1, ..ClusterSpec::for_tests() };
    let cluster = Cluster::start(spec).expect("starts");
    for name in ["v", "w", "x"] {
        cluster.create_volume(name, 8 << 20, 1, Durability::Sync).expect("created");
    }
    let mut shell = Shell::new(cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    (cluster, shell)
}

fn gateway(shell: &Shell, flags: &str) -> Background {
    shell.run("rm -f nbd.sock");
    let gateway =
        shell.start(&format!("tidewater gateway run --unix nbd.sock --export-all {flags}"));
    shell.await_code("qemu-io -r -f raw -c length 'nbd+unix:///x?socket=nbd.sock'", 0);
    gateway
}

fn disk(export: &str, delay: u32) -> String {
    format!(
        "driver=nbd,server.type=unix,server.path=nbd.sock,export={export},reconnect-delay={delay}"
    )
}

/// A `qemu-io` that stays connected between commands.
struct Client<'a> {
    shell: &'a Shell,
    name: &'a str,
    _process: Background,
}

impl<'a> Client<'a> {
    fn start(shell: &'a Shell, name: &'a str, disk: &str) -> Self {
        shell.run(&format!("mkfifo {name}.in"));
        let process =
            shell.start(&format!("qemu-io --image-opts {disk} <>{name}.in >>{name}.out 2>&1"));
        let client = Self { shell, name, _process: process };
        client.expect("write -P 7 0 4k", "wrote 4096");
        client
    }

    fn expect(&self, command: &str, answer: &str) {
        let Self { shell, name, .. } = self;
        shell.run(&format!(": >{name}.out; echo '{command}' >{name}.in"));
        shell.await_code(&format!("cat {name}.out; grep -q '{answer}' {name}.out"), 0);
        shell.run(&format!("! grep failed {name}.out"));
    }

    /// Checks that reads work, and the size that the client then knows.
    fn expect_size(&self, mib: u32) {
        self.expect("read -P 7 0 4k", "read 4096");
        // Like `block_resize`, this compares its argument with the size from the last handshake.
        let Self { shell, name, .. } = self;
        shell.run(&format!(": >{name}.out; echo 'truncate {mib}M' >{name}.in"));
        shell.await_code(&format!("grep -q 'qemu-io>' {name}.out"), 0);
        shell.run(&format!("! grep Cannot {name}.out"));
    }
}

fn await_size(shell: &Shell, export: &str, mib: u32) {
    shell.await_code(
        &format!("qemu-io --image-opts {} -c length | grep '^{mib} MiB'", disk(export, 0)),
        0,
    );
}

#[test]
fn a_resize_reconnects_only_the_clients_that_can_return() {
    if !have(&["qemu-io"]) {
        return;
    }
    let (_cluster, shell) = site();
    let _gateway = gateway(&shell, "--one-client=false");
    let able = Client::start(&shell, "able", &disk("v", 600));
    let unable = Client::start(&shell, "unable", &disk("v", 0));
    for mib in [16, 24] {
        shell.run("tidewater volume resize v +8M");
        await_size(&shell, "v", mib);
        able.expect_size(mib);
        able.expect(&format!("write {}M 4k", mib - 1), "wrote 4096");
        unable.expect_size(8);
    }
    // A new connection would now reach another volume.
    shell.run("tidewater volume resize v 32M");
    await_size(&shell, "v", 32);
    shell.run("tidewater volume rename v old --force; tidewater volume rename w v --force");
    able.expect_size(24);
}

#[test]
fn concurrent_resizes_add_up_and_a_refused_clone_size_leaves_no_volume() {
    if !have(&["qemu-io"]) {
        return;
    }
    let (_cluster, shell) = site();
    let _gateway = gateway(&shell, "");
    shell.run("for _ in 1 2 3 4 5 6; do tidewater volume resize v +1M & done; wait");
    await_size(&shell, "v", 14);
    shell.run(&format!("qemu-io --image-opts {} -c 'write -P 7 13M 1M'", disk("v", 0)));
    shell.run("tidewater snapshot create v@s");
    for refused in ["snapshot clone v@s c --size 13M", "volume resize v +1", "volume resize v +64T"]
    {
        assert_eq!(shell.code_of(&format!("tidewater {refused}")), Some(2), "{refused}");
    }
    shell.run("tidewater snapshot clone v@s c --size 2.2G | grep 'size  *2.2GiB'");
    let checks = "-c 'read -P 7 13M 1M' -c 'read -P 0 14M 1M' -c 'write 2G 4k'";
    shell.run(&format!("qemu-io --image-opts {} {checks}", disk("c", 0)));
}

#[test]
fn the_socket_has_the_configured_mode_and_group() {
    if !have(&["qemu-io"]) {
        return;
    }
    let (_cluster, shell) = site();
    let group = if rustix::process::getuid().is_root() { "daemon" } else { "$(id -gn)" };
    for (flag, mode) in [("", 660), ("--unix-mode 0620", 620)] {
        let gateway = gateway(&shell, &format!("--unix-group {group} {flag}"));
        shell.run(&format!("[ $(stat -c %a:%G nbd.sock) = {mode}:{group} ]"));
        assert!(gateway.stop().success());
    }
    for flags in ["--unix s --unix-mode 668", "--unix s --unix-group no-such", "--unix-mode 660"] {
        let code = shell.code_of(&format!("tidewater gateway run --export-all {flags}"));
        assert_eq!(code, Some(2), "{flags}");
    }
}

/// Stands in for a virtual machine, given `-name NAME EXPORT...`: it keeps writing to each export.
const MACHINE: &str = r#"
import socket, struct, sys, time
disks = []
for export in sys.argv[3:]:
    disk = socket.socket(socket.AF_UNIX)
    disk.connect("nbd.sock")
    disk.sendall(struct.pack(">I8sII", 3, b"IHAVEOPT", 1, len(export)) + export.encode())
    disk.recv(28, socket.MSG_WAITALL)
    disks.append(disk)
while True:
    for disk in disks:
        disk.sendall(struct.pack(">IHHQQI", 0x25609513, 0, 1, 0, 0, 4096) + b"x" * 4096)
        assert disk.recv(16, socket.MSG_WAITALL)[4:8] == bytes(4)
    time.sleep(0.05)
"#;

#[test]
fn a_virtual_machine_is_its_own_program_where_the_certificate_allows() {
    if reran_on_tls() || !have(&["qemu-io", "python3"]) {
        return;
    }
    let (cluster, shell) = site();
    fs::write(cluster.directory().join("machine.py"), MACHINE).expect("written");
    let issue = "tidewater cert issue host --ca /var/lib/tidewater/ca --role program --out host \
                 --volume v --volume w --volume x --program vm/web --program fixed";
    shell.run(&with_certificates(issue).expect("on TLS"));
    shell.run("ln -s \"$(python3 -c 'import sys; print(sys.executable)')\" qemu-system-test");
    let boot =
        |arguments: &str| shell.start(&format!("./qemu-system-test machine.py -name {arguments}"));
    let await_holder = |volume: &str, holder: &str| {
        shell.await_code(&format!("tidewater attach list {volume} | grep \" {holder} \""), 0);
    };
    let flags = "--tls-dir host --export v --export x,program=fixed";
    let first = gateway(&shell, flags);
    let web = boot("guest=web,debug-threads=on x v w");
    await_holder("v", "vm/web/$(uname -n)");
    await_holder("w", "vm/web/$(uname -n)");
    await_holder("x", "fixed/1");
    shell.run("tidewater program show vm/web | grep $(uname -n)");
    let is_measured = || {
        let top = crate::migration::run(&cluster, "top programs").json();
        let mut programs = top["items"].as_array().into_iter().flatten();
        let web = programs.find(|row| row["name"] == "vm/web");
        let has = |field: &str| web.is_some_and(|row| row[field].as_f64() > Some(0.0));
        (has("writeIops") && has("memoryBytes")).then_some(()).ok_or_else(|| top.to_string())
    };
    wait_until("the profile", LIMIT, is_measured).unwrap();

    // A killed gateway still recognises its attachments.
    drop((first, web));
    let _second = gateway(&shell, flags);
    await_holder("v", "host/1");
    let _other = boot("not-granted w");
    shell.await_code("grep -q 'cannot name a virtual machine' log", 0);
    await_holder("w", "host/1");
    let web = boot("web v");
    await_holder("v", "vm/web/$(uname -n)");
    drop(web);
    await_holder("v", "host/1");
    shell.await_code("tidewater program show vm/web", 3);
}

/// The guest's script. It writes and verifies data until the disk grows, and then does so once in the added space.
const GUEST: &str = r#"
set +x
check() {
  head -c 1048576 /dev/urandom >/tmp/data
  dd if=/tmp/data of=/dev/vda bs=64k seek=$1 oflag=direct 2>/dev/null
  dd if=/dev/vda bs=64k skip=$1 count=16 iflag=direct 2>/dev/null | cmp - /tmp/data
  echo "checked $1"
}
while [ "$(cat /sys/block/vda/size)" = 16384 ]; do check 0; done
if dmesg | grep 'I/O error'; then false; fi
check 200
"#;

#[test]
#[ignore = "downloads QEMU and a kernel; `make test-vm` runs it"]
fn a_busy_guest_has_its_name_and_sees_its_disk_grow() {
    if !have(&["apt-get", "qemu-io"]) {
        return;
    }
    let (cluster, shell) = site();
    let _gateway = gateway(&shell, "");
    fs::write(cluster.directory().join("guest.sh"), GUEST).expect("written");
    shell.run("mkfifo monitor.in; touch monitor.out console");
    let _guest = shell.start(&format!(
        "{} {} guest.sh -name web -monitor pipe:monitor -drive if=virtio,id=d,{} >console",
        crate::markdown::root().join("scripts/nbd-guest.sh").display(),
        binary().expect("built").display(),
        disk("v", 600)
    ));
    let has_booted = || shell.code_of("grep -q '^checked 0' console") == Some(0);
    wait_until("the guest", 10 * LIMIT, || {
        has_booted().then_some(()).ok_or_else(|| shell.printed())
    })
    .unwrap();
    shell.await_code("tidewater top programs | grep vm/web", 0);
    shell.run("tidewater volume resize v +8M");
    shell.await_code("echo 'block_resize d 16M' 1<>monitor.in; grep '^checked 200' console", 0);
}
