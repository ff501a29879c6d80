//! The disks of `setup`, `join` and `device add`, on loop devices.

use std::process::Command;

use serde_json::Value;

use super::{CONFLICT, DISKS_GUIDE, Hosts, UNREACHABLE, USAGE};
use crate::{
    golden::pin,
    markdown::root,
    operations::section,
    shell::Background,
    tool::{can_mount, have},
};

const NOT_FOUND: i32 = 3;
const TOOLS: [&str; 8] =
    ["losetup", "mkfs.xfs", "mkfs.ext4", "mkswap", "sfdisk", "setpriv", "wipefs", "lsblk"];

/// A host whose `/srv` and `/var/lib` are directories of the test, in a mount namespace of this thread.
struct Machine {
    hosts: Hosts,
    /// Commands search for a UUID among the devices of one size, so each test has its own.
    disk_bytes: u64,
    disks: Vec<String>,
}

impl Machine {
    fn new() -> Option<Self> {
        if !can_mount() || !have(&TOOLS) {
            return None;
        }
        tidewater_mount::unshare_mounts().expect("a mount namespace");
        let hosts = Hosts::new();
        hosts.shell.run(
            "mount --make-rprivate /; chmod 755 .; mkdir -m 755 srv lib
             mount --bind srv /srv; mount --bind lib /var/lib",
        );
        let disk_bytes = (1 << 30) + (u64::from(hosts.console) << 12);
        Some(Self { hosts, disk_bytes, disks: Vec::new() })
    }

    /// Creates a blank disk with the backing file `NAME.img`, and sets the shell variable `name` to it.
    fn disk(&mut self, name: &'static str) {
        self.run(&format!("truncate -s {} {name}.img", self.disk_bytes));
        self.attach(name, &format!("{name}.img"));
    }

    fn attach(&mut self, name: &'static str, image: &str) {
        self.run(&format!("losetup --find --show {image} > device"));
        let device = self.hosts.read("device").trim().to_owned();
        self.hosts.shell.set(name, &device);
        self.disks.push(device);
    }

    fn run(&self, text: &str) {
        self.hosts.shell.run(text);
    }

    /// A `setup` without `--data-dir`.
    fn setup(&mut self) -> String {
        self.hosts.command("node1", "tidewater setup").replace("--data-dir node1/data", "")
    }

    fn start(&self, command: &str) -> Background {
        let running = self.hosts.start("node1", command);
        self.hosts.await_ready("node1");
        running
    }

    /// Runs `command` until it calls `program`, and kills it `when` (before or after) that runs.
    fn kill_at(&self, command: &str, when: &str, program: &str) {
        self.run(&format!(
            "rm -rf bin; mkdir bin; real=$(command -v {program})
             cat > bin/{program} <<END
#!/bin/sh
[ \"\\$1\" != -V ] || exit 0
[ {when} = before ] || $real \"\\$@\"
kill -KILL \\$PPID
END
             chmod +x bin/{program}"
        ));
        let code = self.hosts.shell.code_of(&format!("PATH=$PWD/bin:$PATH exec {command}"));
        assert_eq!(code, None, "{when} {program}\n{}", self.hosts.shell.printed());
        self.await_no_servers();
    }

    fn await_no_servers(&self) {
        self.hosts.shell.await_code("! grep -qsa \"$PWD/node1/etc/\" /proc/[0-9]*/cmdline", 0);
    }

    /// Checks that the `running` servers have exactly these devices, given as `NAME:TIER`.
    fn await_devices(&self, devices: &[&str]) {
        let list = "tidewater device list -o jsonl --timeout 1m > devices";
        let mut script = format!("{list}; test $(wc -l < devices) = {}", devices.len());
        for (name, tier) in devices.iter().filter_map(|device| device.split_once(':')) {
            script = format!("{script}; grep '\"name\":\"{name}\"' devices | grep '\"{tier}\"'");
        }
        self.hosts.shell.await_code(&script, 0);
    }

    #[track_caller]
    fn refuses(&self, command: &str, code: i32, reason: &str) {
        self.hosts.assert_refused(command, code, reason);
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.hosts.shell.code_of("umount --lazy /srv /var/lib");
        for disk in &self.disks {
            self.hosts.shell.code_of(&format!("losetup --detach {disk}"));
        }
    }
}

#[test]
fn disks_that_may_hold_data_are_refused_and_no_disk_changes() {
    let Some(mut machine) = Machine::new() else { return };
    machine.disk("BLANK");
    machine.disk("USED");
    let setup = machine.setup();
    let both = format!("{setup} --disk $BLANK --disk $USED");
    let write = |bytes: &str, offset: u64| {
        format!("printf '{bytes}' | dd of=$USED oflag=seek_bytes seek={offset} conv=fsync")
    };
    let checksums = "sync $USED $BLANK; stat -c '%y %b' *.img
                     for image in *.img; do head -c 1M $image; tail -c 1M $image; done | cksum";
    // LVM, LUKS and RAID are their magic numbers, because their tools need drivers that a test machine may lack.
    for (fill, reason) in [
        ("mkfs.ext4 -q $USED".to_owned(), "signature of ext4"),
        ("mkfs.xfs -q $USED".to_owned(), "signature of xfs"),
        ("mkswap $USED".to_owned(), "signature of swap"),
        (
            "echo label:gpt | sfdisk --no-reread --no-tell-kernel $USED".to_owned(),
            "signature of gpt",
        ),
        (write(r"LUKS\xba\xbe\x00\x01", 0), "signature of crypto_LUKS"),
        (write("LABELONE", 512), "it has"),
        (write(r"\xfc\x4e\x2b\xa9\x01", 4096), "it has"),
        (write("x", (1 << 20) - 1), "data in its first MiB"),
        (write("x", machine.disk_bytes - (1 << 20)), "data in its last MiB"),
    ] {
        machine.run(&format!("{fill}; ({checksums}) > before"));
        machine.refuses(&both, CONFLICT, reason);
        machine.run(&format!("({checksums}) | diff before -"));
        // The printed commands must make the disk blank, or the next reason would be wrong.
        machine.run("grep -E '^ +(wipefs|dd) ' refusal > clear; grep -c \"$USED\\b\" clear | grep -x 3; sh -e clear");
    }
    machine.run("addpart $USED 1 4096 4096 || touch no-partitions");
    if !machine.hosts.directory.path().join("no-partitions").exists() {
        machine.refuses(&both, CONFLICT, "has the partition");
        machine.run("delpart $USED 1");
    }

    machine.attach("ALIAS", "BLANK.img");
    machine.run("ln -s $BLANK link");
    for other in ["link", "$ALIAS"] {
        machine.refuses(&format!("{setup} --disk $BLANK --disk {other}"), USAGE, "twice");
    }
    machine.refuses(&format!("{setup} --disk $BLANK --journal $USED"), USAGE, "names no --disk");
    machine.refuses(&format!("{both} 9< $USED"), CONFLICT, "has opened it");
    machine.run("mkfs.ext4 -q $USED; mkdir /srv/used; mount $USED /srv/used");
    machine.refuses(&both, CONFLICT, "is mounted");
    assert!(!machine.hosts.read("refusal").contains("wipefs"));
    machine.run("test $(stat -c %b BLANK.img) = 0; test $(ls node1/etc) = chunkserver.toml");
}

#[test]
fn blank_disks_survive_kills_and_are_added_and_replaced() {
    let Some(mut machine) = Machine::new() else { return };
    for name in ["SLOW", "FAST", "ADDED", "NEW", "LAST"] {
        machine.disk(name);
    }
    let bare = machine.setup();
    let setup = format!("{bare} --disk $SLOW:hdd --disk $FAST");
    machine.kill_at(&setup, "before", "mkfs.xfs");
    machine.kill_at(&setup, "after", "mkfs.xfs");
    machine.run("blkid -p -o value -s UUID $SLOW > uuid");
    machine.kill_at(&setup, "before", "mount");
    machine.kill_at(&setup, "after", "mount");
    machine.run("echo kept > /srv/tidewater/$(cat uuid)/file");
    machine.kill_at(&setup, "before", "xfs_io");
    let running = machine.start(&setup);
    machine.await_devices(&["d0:hdd", "d1:nvme"]);
    machine.run(
        "grep kept /srv/tidewater/$(cat uuid)/file; test -z \"$(grep /dev/ node1/etc/{disks.json,*.toml})\"
         ln -s $(findmnt -n -o TARGET $SLOW) slow; ln -s $(findmnt -n -o TARGET $FAST) fast
         test -d fast/tidewater/chunkserver/journal; test -d /var/lib/tidewater/meta/db
         grep -qF \"UUID=$(cat uuid) /srv/tidewater/$(cat uuid) xfs noatime,nofail\" log",
    );

    let [adding, replacing] = DISKS_GUIDE.map(section);
    let add = adding[0].replace("/dev/nvme1n1", "$ADDED");
    let replace = replacing[0].replace("/dev/nvme2n1", "$NEW").replace("d1", "d2");
    assert!(!add.contains("/dev/") && !replace.contains("/dev/"));
    machine.run(
        "tidewater cluster set --default-replicas 1 --timeout 1m; tidewater volume create v --size 1G --timeout 1m
         tidewater volume device attach v -o name --timeout 1m > volume",
    );
    let exit = machine.hosts.shell.code_of("tidewater device add $(cat volume) 2> refusal");
    machine.run("tidewater volume device detach $(cat volume) --timeout 1m; grep 'Tidewater volume \"v\"' refusal");
    assert_eq!(exit, Some(USAGE));
    machine.run(&format!(
        "{add} -o json > added; grep 'changed.: true' added
         {add} -o json > again; grep 'changed.: false' again; grep -w d2 again
         ln -s $(findmnt -n -o TARGET $ADDED) dying"
    ));
    pin(
        "join",
        "device add",
        &serde_json::from_str::<Value>(&machine.hosts.read("added")).expect("JSON"),
    );
    machine.refuses(&format!("{add}:ssd"), CONFLICT, "with the tier nvme");
    machine.refuses(&replace.replace("d2", "d7"), NOT_FOUND, "d0, d1, d2");
    machine.refuses(&replace.replace("d2", "d1"), CONFLICT, "holds the journal");

    // After a reboot without the lines in /etc/fstab, the server must not look new.
    running.stop();
    machine.run("umount slow/ fast/ dying/; test $(stat -L -c %U%a fast) = root755");
    let running = machine.start(&bare);
    machine.await_devices(&["d0:hdd", "d1:nvme", "d2:nvme"]);
    machine.refuses(&format!("{setup} --journal system"), CONFLICT, "journal is already");
    machine.run(
        "for device in d0 d1; do tidewater device drain node1 $device --wait --timeout 1m; done
         head -c 2M /dev/urandom > image; tidewater volume import image lost --timeout 1m",
    );
    machine.refuses(&format!("{replace} < /dev/null"), 1, "still works");
    running.stop();

    // Another host gets one disk, and this one sees a copy of it.
    machine.run("umount slow/; cp --sparse=always SLOW.img COPY.img");
    let other = bare.replace("node1/etc", "etc2") + " --data-dir data2 --disk $SLOW";
    machine.refuses(&other, CONFLICT, "Tidewater server of the cluster");
    machine.run("grep -F $(awk '/^cluster / { print substr($2, 1, 8) }' node1/out) refusal");
    machine.attach("COPY", "COPY.img");
    machine.refuses(&bare, CONFLICT, "both have the file system");
    machine.run("dd if=/dev/zero of=$COPY bs=4K count=1 conv=fsync");

    machine.run("umount dying/; dd if=/dev/zero of=$ADDED bs=4K count=1 conv=fsync");
    machine.refuses(&bare, CONFLICT, "--replace d2");
    machine.refuses(&format!("{replace} --timeout 1s < /dev/null"), 1, "health is unknown");
    machine.run(&format!("for run in 1 2; do {replace} --timeout 1s --yes | grep -w d3; done"));
    let running = machine.start(&bare);
    machine.await_devices(&["d0:hdd", "d1:nvme", "d3:nvme"]);
    running.stop();

    // The journal's disk dies, and the host gets a new chunkserver.
    machine.run("xfs_io -x -c shutdown fast/");
    let last = "tidewater device add $LAST --replace d1 --timeout 1s --yes";
    machine.refuses(last, CONFLICT, "held the catalog");
    machine.run(&format!("$(grep -o 'rm /srv[^`]*' refusal); {last}"));
    let _running = machine.start(&bare);
    machine.hosts.shell.await_code("tidewater node list | grep '^s2 .* up .*d4:nvme'", 0);
}

#[test]
fn directories_must_be_mounted_and_usable_and_the_fastest_gets_the_journal() {
    let Some(mut machine) = Machine::new() else { return };
    machine.disk("SSD");
    let setup = machine.setup() + " --start none";
    machine.run(
        "mkfs.ext4 -q $SSD; mkdir -p /srv/{ssd,listed,hdd/tidewater,closed/disk/tidewater}; chmod 700 /srv/closed
         mount $SSD /srv/ssd; mkdir /srv/ssd/other",
    );
    let disks = |flags: &str| format!("{setup} {flags}");
    if machine.hosts.shell.code_of("mkdir empty; test $(findmnt -n -o TARGET -T empty) = /")
        == Some(0)
    {
        machine.refuses(&disks("--disk empty:hdd"), USAGE, "no disk is mounted");
    }
    if machine.hosts.shell.code_of("test -e /etc/fstab") == Some(0) {
        machine.run("echo 'LABEL=x /srv/listed xfs nofail' > fstab; mount --bind fstab /etc/fstab");
        machine.refuses(&disks("--disk /srv/listed"), USAGE, "it is not mounted");
    }
    machine.refuses(&disks("--disk /srv/ssd --disk /srv/ssd/other:hdd"), USAGE, "different tiers");
    machine.refuses(
        &disks("--disk /srv/closed/disk --user nobody"),
        USAGE,
        "chmod o+x /srv/closed",
    );

    machine.run(
        "mkdir -p /srv/linked/tidewater /srv/secret; ln -s /srv/secret /srv/linked/tidewater/chunkserver
         chown -h nobody /srv/linked/tidewater{,/chunkserver}",
    );
    let linked = "--disk /srv/linked:ssd --user nobody --config-dir linked-etc";
    let linked = disks(linked).replace("--config-dir node1/etc", "");
    machine.refuses(&linked, 1, "has linked it to another user's directory");
    machine.run("test $(stat -c %U%a /srv/secret) = root755; rm -rf /var/lib/tidewater");

    // Each run corrects the one before, because the chunkserver has not started.
    let system = "/var/lib/tidewater/chunkserver";
    for (flags, data) in [
        ("--disk /srv/hdd:hdd", system),
        ("--disk /srv/hdd:hdd --disk /srv/ssd:ssd --journal system", system),
        (
            "--disk /srv/hdd:hdd --disk /srv/ssd:ssd --journal /srv/hdd",
            "/srv/hdd/tidewater/chunkserver",
        ),
        ("--disk /srv/hdd:hdd --disk /srv/ssd:ssd --data-dir /srv/own", "/srv/own/chunkserver"),
    ] {
        machine.refuses(&disks(flags), UNREACHABLE, "no meta node");
        machine.run(&format!("grep -Fx 'data-dir = \"{data}\"' node1/etc/chunkserver.toml"));
    }
    machine.run(&format!("sed -i s,/srv/own/chunkserver,{system}, node1/etc/chunkserver.toml"));
    let both = disks("--disk /srv/hdd:hdd --disk /srv/ssd:ssd");
    machine.refuses(&both, UNREACHABLE, "go to /srv/ssd; losing that disk");
    machine.run("umount /srv/ssd");
    machine.refuses(&disks("--disk /srv/hdd:hdd"), CONFLICT, "mount its disk");
}

#[test]
fn a_join_as_the_wrong_user_changes_nothing_and_an_added_disk_keeps_the_implicit_device() {
    let Some(mut machine) = Machine::new() else { return };
    let _first = machine.hosts.add("node1", "tidewater setup");
    let join = machine.hosts.command("node2", "tidewater join");
    machine.run("install -d -o nobody /srv/home");
    // That user must be able to read the binary and its libraries.
    let nobody =
        "setpriv --reuid nobody --inh-caps +dac_read_search --ambient-caps +dac_read_search";
    let wrong = format!("env HOME=/srv/home {nobody} {}", join.replace("node2/etc", "/srv/home"));
    machine.refuses(&wrong, USAGE, "run this command as root");
    let second = machine.hosts.start("node2", &join);
    machine.hosts.await_ready("node2");
    machine.hosts.kill("node2", second);

    // As on a server that was configured by hand, without TLS.
    machine.run(
        "mkdir -p etc /srv/disk/tidewater; chown nobody node2/data/chunkserver
         echo \"data-dir = '$PWD/node2/data/chunkserver'\" > etc/chunkserver.toml
         tidewater device add /srv/disk:hdd --config-dir etc
         test $(stat -c %U /srv/disk/tidewater) = nobody",
    );
    let written: toml::Table = machine.hosts.read("etc/chunkserver.toml").parse().expect("TOML");
    assert_eq!(written.keys().collect::<Vec<_>>(), ["data-dir", "device"]);
    assert_eq!(written["device"][0].to_string(), r#"{ name = "d0" }"#);
    assert_eq!(written["device"][1]["name"].as_str(), Some("d1"));
}

#[test]
#[ignore = "downloads Debian and QEMU; `make jepsen` runs it"]
fn a_guest_with_two_blank_disks_serves_after_they_are_swapped_and_boots_without_one() {
    if !can_mount() || !have(&["apt-get"]) {
        return;
    }
    let binary = tidewater_cli::harness::binary().expect("built");
    let status = Command::new(root().join("scripts/disks-guest.sh")).arg(binary).status();
    assert!(status.expect("starts").success());
}
