//! `/etc/fstab`, and the order of the systemd units.

use std::{fs, os::unix::fs::symlink, process::Command};

use tidewater_cli::harness::{Daemon, ScratchDir, binary};
use tidewater_proto::rpc::Durability;

use crate::{
    markdown::{page, root},
    mounting::{Host, is_possible},
    on_tls::{reran_on_tls, tls_directory},
    operations::section,
    tool::{have, run},
};

pub(crate) const SECTION: &str = "Mounting at boot";

fn guide_line() -> String {
    let guide = page("docs/guides/mounting.md");
    guide
        .lines()
        .find(|line| line.contains(" tidewater ") && line.contains("_netdev"))
        .expect("a line")
        .to_owned()
}

#[test]
fn the_guides_fstab_line_mounts_once_waits_for_the_cluster_and_unmounts() {
    if reran_on_tls() || !is_possible(&["findmnt"]) {
        return;
    }
    let mut host = Host::start();
    host.cluster.create_volume("prod/db-01", 64 << 20, 3, Durability::Sync).expect("created");
    // mount(8) looks for helpers only in /sbin, and keeps the userspace options in /run/mount.
    for directory in ["sbin", "work", "prod/db-01", "srv/db"] {
        fs::create_dir_all(host.path(directory)).expect("created");
    }
    for name in ["mount.tidewater", "umount.tidewater"] {
        symlink(binary().expect("built"), host.path(&format!("sbin/{name}"))).expect("linked");
    }
    let config = host.path("db.env");
    let point = host.path("srv/db");
    let line = guide_line().replace("/etc/tidewater/db.env", &config).replace("/srv/db", &point);
    fs::write(host.path("fstab"), line + "\n").expect("written");
    let endpoints = host.cluster.endpoints().join(",");
    let tls = tls_directory("db");
    fs::write(config, format!("TIDEWATER_ENDPOINT={endpoints}\nTIDEWATER_TLS_DIR={tls}\n"))
        .expect("written");
    let mut shell = crate::shell::Shell::new(host.cluster.directory());
    shell.set("TIDEWATER_TLS_DIR", "");
    shell.run(
        "mount -t tmpfs tmpfs work && cp -a /sbin/. work/ && cp -a sbin/. work/ && mount --bind work /sbin/
         mount --bind fstab /etc/fstab && mkdir -p /run/mount && mount -t tmpfs tmpfs /run/mount",
    );

    host.cluster.kill(Daemon::Meta(0)).expect("killed");
    assert_eq!(shell.code_of("mount -o wait=1s srv/db"), Some(32));
    let _waiting = shell.start("env -u TIDEWATER_PARENT sh -c 'mount -a && touch mounted'");
    host.cluster.restart(Daemon::Meta(0)).expect("restarted");
    shell.await_code("[ -e mounted ]", 0);
    shell.run(
        "mount -a && [ $(findmnt srv/db -n | wc -l) = 1 ] && findmnt srv/db | grep noatime
         echo kept >srv/db/file
         mount -o remount,ro srv/db && if touch srv/db/new; then exit 1; fi
         mount -o remount,rw srv/db && touch srv/db/new
         umount srv/db",
    );
    host.assert_released();
    for text in section(SECTION) {
        shell.run(&text.replace("/srv/db", &point));
    }
    host.assert_released();
    shell.run("mount -r srv/db && grep kept srv/db/file && umount srv/db && ! grep srv/db /run/mount/utab");
    assert_eq!(shell.code_of("mount -o wait=soon srv/db"), Some(1));
    shell.run("mount -o wait=soon srv/db 2>error || grep 'volume .prod/db-01.*/etc/fstab' error");
    assert_eq!(shell.code_of("mount -t tidewater -o config=db.env missing srv/db"), Some(32));
    host.assert_released();
}

#[test]
fn systemd_accepts_the_units_and_orders_mounts_after_the_local_servers() {
    const GENERATOR: &str = "/lib/systemd/system-generators/systemd-fstab-generator";
    if !have(&["systemd-analyze"]) {
        return;
    }
    let scratch = ScratchDir::create(None).expect("a directory");
    let directory = scratch.path();
    let built = binary().expect("built");
    let mut units = vec!["srv-db.mount".to_owned(), "multi-user.target".to_owned()];
    for unit in fs::read_dir(root().join("packaging/systemd")).expect("readable").flatten() {
        let text = fs::read_to_string(unit.path()).expect("readable");
        let text = text.replace("/usr/bin/tidewater", built.to_str().expect("UTF-8"));
        fs::write(directory.join(unit.file_name()), text).expect("written");
        units.push(unit.file_name().to_string_lossy().replace("@.", "@pg."));
    }
    let libvirt = "[Unit]\nAfter=remote-fs.target\n[Service]\nExecStart=/bin/true\n";
    fs::write(directory.join("libvirtd.service"), libvirt).expect("written");
    units.push("libvirtd.service".to_owned());
    // A cycle shows only in a transaction that starts all of them.
    let all = format!("[Unit]\nWants={}\n", units.join(" "));
    fs::write(directory.join("all.target"), all).expect("written");
    fs::write(directory.join("fstab"), guide_line() + "\n").expect("written");
    let generated = Command::new(GENERATOR)
        .args([directory; 3])
        .env("SYSTEMD_FSTAB", directory.join("fstab"))
        .status();
    assert!(generated.expect("runs").success());

    let search = format!("SYSTEMD_UNIT_PATH={}:", directory.display());
    let verify = |level: &str, units: &[String], redirection: &str| {
        let script = format!(
            "{search} SYSTEMD_LOG_LEVEL={level} systemd-analyze verify --man=no {} {redirection}",
            units.join(" ")
        );
        run("sh", &["-c", &script])
    };
    units.push("all.target".to_owned());
    let printed = verify("warning", &units, "2>&1");
    let is_ours =
        |line: &&str| ["tidewater", "srv-db", "cycle"].iter().any(|word| line.contains(word));
    assert_eq!(printed.lines().filter(is_ours).collect::<Vec<_>>(), [""; 0]);

    // At this level, the command prints the dependencies of each unit. Its log would cut into those lines.
    let printed = verify("debug", &units, "");
    let is_after = |unit: &str, earlier: &str| {
        let description =
            printed.split("-> Unit ").find(|text| text.starts_with(&format!("{unit}:")));
        description.expect(unit).contains(&format!("\tAfter: {earlier} "))
    };
    for server in ["tidewater.service", "tidewater-meta.service", "tidewater-chunkserver.service"] {
        let description =
            printed.split("-> Unit ").find(|text| text.starts_with(&format!("{server}:")));
        assert!(description.expect(server).contains("\tBefore: remote-fs-pre.target "), "{server}");
        assert!(is_after("tidewater-agent@pg.service", server), "{server}");
        assert!(is_after("tidewater-redirector@pg.service", server), "{server}");
    }
    assert!(is_after("tidewater-chunkserver.service", "tidewater-meta.service"));
    for gateway in ["tidewater.service", "tidewater-gateway.service"] {
        assert!(is_after("libvirtd.service", gateway), "{gateway}");
    }
    assert!(is_after("srv-db.mount", "remote-fs-pre.target"));
    assert!(is_after("srv-db.mount", "network-online.target"));
}
