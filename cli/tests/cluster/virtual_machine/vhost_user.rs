//! Serves disks over vhost-user-blk: to libblkio, and to a guest that keeps 32 requests in flight.

use std::fs;

use blkio::Blkio;

use super::{
    commands::cluster_with,
    hypervisors::{HOSTS, Hypervisors},
};
use crate::{
    binary::tidewater, golden, markdown::page, operations::section, shell::Background, tool::have,
};

pub(super) const GUIDE: &str = "Using vhost-user-blk";
const A: &str = HOSTS[0];
const B: &str = HOSTS[1];
const NOT_FOUND: i32 = 3;

#[test]
fn sockets_are_requested_restored_and_subject_to_admission() {
    let (cluster, shell) = cluster_with(&["prod/web"]);
    let directory = cluster.directory().join("v").display().to_string();
    let start = || -> Background {
        let gateway = shell.start(
            "tidewater gateway run --export-all --unix nbd.sock --vhost-user-dir v --unix-mode 600",
        );
        shell.await_code("tidewater vm socket none --vhost-user-dir v", NOT_FOUND);
        gateway
    };
    let open = |file: &str, read_only: bool| {
        let mut client = Blkio::new("virtio-blk-vhost-user")?;
        client.set_str("path", &format!("{directory}/{file}.sock"))?;
        client.set_bool("read-only", read_only)?;
        client.connect()?;
        client.start().map(|started| (client, started))
    };
    shell.run(&format!(
        r#"mkdir bin; ln -s "$(command -v tidewater)" bin/
           "$REPOSITORY/scripts/install-hook.sh" "$PWD" .
           sed 's|/etc/tidewater/||' etc/libvirt/hooks/qemu.d/tidewater >hook
           echo "vhost-user-dir = 'v'" >gateway.toml
           tidewater snapshot create prod/web@s
           disks=$(tidewater vm disk prod/web prod/web@s --protocol vhost-user --vhost-user-dir {directory})
           echo "<domain><devices>$disks</devices></domain>" >domain.xml"#
    ));
    assert_eq!(shell.code_of("sh hook guest prepare begin - <domain.xml"), Some(1));
    assert!(shell.printed().contains("start this host's gateway"), "{}", shell.printed());
    let gateway = start();
    shell.run(
        "sh hook guest prepare begin - <domain.xml; [ $(stat -c %a v/prod%2Fweb.sock) = 600 ]",
    );
    let args = ["vm", "socket", "prod/web", "--vhost-user-dir", &directory, "-o", "json"];
    golden::pin("vm", "vm socket", &tidewater(&args).expect_code(0).json());
    assert_eq!(
        shell.code_of(&format!("tidewater vm socket {} --vhost-user-dir v", "x".repeat(110))),
        Some(2)
    );
    assert_eq!(
        shell.code_of("tidewater gateway run --export-all --unix other.sock --vhost-user-dir v"),
        Some(2)
    );
    assert!(open("none", false).is_err());

    drop(gateway);
    let gateway = start();
    let (client, _queues) = open("prod%2Fweb", false).expect("the socket was restored");
    shell.run("tidewater volume resize prod/web 2M");
    let has_grown = || {
        (client.get_u64("capacity").expect("read") == 2 << 20).then_some(()).ok_or_else(String::new)
    };
    tidewater_cli::harness::wait_until("the new size", crate::shell::LIMIT, has_grown).unwrap();
    assert_eq!(
        open("prod%2Fweb@s", false).err().map(|error| error.errno()),
        Some(blkio::Errno::ROFS)
    );
    assert!(open("prod%2Fweb@s", true).is_ok());
    shell.run(
        "sh hook guest migrate begin - <domain.xml; tidewater attach list -o json | grep announced",
    );
    shell.run(
        "sh hook guest release end - <domain.xml; ! tidewater attach list -o json | grep announced",
    );
    assert!(gateway.stop().success());

    let options = "tidewater vm disk prod/web --protocol vhost-user --format qemu --qemu";
    shell.run(&format!(
        "{options} 9.1 | grep 'reconnect=1'; {options} 9.2 | grep reconnect-ms=1000"
    ));

    // The first client was cut off. It must get a failing disk instead of waiting for a name that is gone.
    assert_eq!(shell.code_of("tidewater volume rename prod/web other"), Some(4));
    shell.run("tidewater volume rename prod/web other --force");
    let _gateway = start();
    assert!(open("prod%2Fweb", false).is_ok());
}

#[test]
fn sockets_are_created_only_for_exports() {
    let (_cluster, shell) = cluster_with(&["web", "db"]);
    let start = |exports: &str| {
        shell.start(&format!("tidewater gateway run {exports} --unix nbd.sock --vhost-user-dir v"))
    };
    let request = |name: &str| format!("tidewater vm socket {name} --vhost-user-dir v");
    let assert_refused = |name: &str| {
        assert_eq!(shell.code_of(&request(name)), Some(NOT_FOUND), "{name}");
        shell.run(&format!("test ! -e v/{name}.sock"));
    };
    let gateway = start("--export web");
    shell.await_code(&request("web"), 0);
    assert_refused("db");
    assert!(gateway.stop().success());

    let _gateway = start("--export-all");
    shell.run("tidewater snapshot create db@s");
    shell.await_code(&request("db db@s"), 0);
    for name in ["none", "db@none", "none@s", "@s"] {
        assert_refused(name);
    }
}

/// A number of faults, which the environment `variable` can change.
fn count(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

/// Follows the guide to a guest on the first host, which verifies its first disk and leaves its second disk idle.
fn with_guest() -> Option<Hypervisors> {
    let site = Hypervisors::start(1).filter(|_| have(&["cc"]))?;
    let guide = page("docs/guides/virtual-machines.md");
    site.shell.run(
        r#"cc -O2 -static -o verifier "$FILES/verifier.c"
           echo 'verifier || echo "guest exited with $?"' >script
           GUEST_PROGRAM=verifier GUEST_OUTPUT=images "$FILES/../../../../scripts/nbd-guest.sh" - script
           for v in web web-data; do tidewater volume create $v --size 64M; done"#,
    );
    let commands = section(GUIDE);
    site.write_domain(&commands[0]);
    let disks = fs::read_to_string(site.cluster.directory().join("disks.xml")).expect("written");
    assert!(guide.contains(disks.split_inclusive("</disk>").next().expect("a disk")), "{disks}");
    let memory =
        guide.lines().find(|line| line.starts_with("<memoryBacking>")).expect("in the guide");
    site.shell.run(&format!("sed -i \"s|<devices>|<vcpu>2</vcpu>{memory}&|\" web.xml"));
    for host in HOSTS {
        site.on(host, "usermod -aG tidewater-nbd libvirt-qemu");
        site.on(host, "virsh define --validate web.xml");
    }
    site.on(A, "virsh start web");
    site.assert_runs_on(A);
    for command in &commands[1..] {
        site.on(A, command);
    }
    Some(site)
}

#[test]
#[ignore = "downloads QEMU, libvirt and a kernel; `make test-vm` runs it"]
fn a_busy_guest_survives_its_gateway_and_sees_its_disk_grow_until_it_is_fenced() {
    let Some(mut site) = with_guest() else { return };
    for signal in std::iter::repeat_n("KILL", count("TIDEWATER_VM_KILLS", 5)).chain(["TERM"]) {
        site.kill_gateway(A, signal);
        site.start_gateway(A);
        site.assert_progress();
    }
    site.assert_runs_on(A);

    // The disk grows while the guest runs, while it is paused, and while the gateway is down.
    site.shell.run("tidewater volume resize web-data 65M");
    site.wait("grep -m1 ' 65 MiB' images/console");
    site.on(A, "virsh suspend web");
    site.shell.run("tidewater volume resize web-data 66M");
    site.on(A, "virsh resume web");
    site.wait("grep -m1 ' 66 MiB' images/console");
    site.kill_gateway(A, "KILL");
    site.shell.run("tidewater volume resize web-data 67M");
    site.start_gateway(A);
    site.wait("grep -m1 ' 67 MiB' images/console");
    site.assert_runs_on(A);

    // The guest's cache is stale after a forced detach, even if the gateway did not see the detach.
    site.kill_gateway(A, "KILL");
    site.shell.run("tidewater attach detach --yes $(tidewater attach list web -o name)");
    site.start_gateway(A);
    site.wait("grep 'verifier: I/O error' images/console");
}

#[test]
#[ignore = "downloads QEMU, libvirt and a kernel; `make test-vm` runs it"]
fn a_busy_guest_migrates_and_never_runs_twice() {
    let Some(mut site) = with_guest() else { return };
    site.shell.set("MIGRATE_OPTIONS", "--unsafe");
    let assert_start_is_refused = |site: &Hypervisors, host: &str| {
        site.shell.run(&format!(": >{host}/gateway.log; ! {host}/enter virsh start web"));
        site.shell.run(&format!("grep 'client was refused.*vm/web' {host}/gateway.log"));
    };
    assert_start_is_refused(&site, B);
    assert!(!site.migrate(A, B, |site| site.on(A, "virsh domjobabort web")));
    site.assert_runs_on(A);
    let mut hosts = [A, B];
    for migration in 0..count("TIDEWATER_VM_MIGRATIONS", 2) {
        let [from, to] = hosts;
        assert!(site.migrate(from, to, |site| {
            // Only the pages that QEMU has already sent need the log.
            site.on(from, "virsh migrate-setspeed web 20");
            let is_repeating = "grep -E 'Iteration: *([2-9]|[0-9]{2})'";
            site.wait(&format!("{from}/enter virsh domjobinfo web | {is_repeating}"));
            // QEMU reads the log once per iteration, so a kill now loses marks.
            site.on(from, "virsh migrate-setspeed web 1");
            site.assert_progress();
            if migration % 2 == 1 {
                site.kill_gateway(from, "KILL");
                site.start_gateway(from);
                site.assert_progress();
            }
        }));
        site.assert_runs_on(to);
        // The destination's rings did not start at zero.
        site.kill_gateway(to, "KILL");
        site.start_gateway(to);
        site.assert_runs_on(to);
        hosts.reverse();
    }
    assert_start_is_refused(&site, hosts[1]);
    site.assert_runs_on(hosts[0]);
}
