//! Runs the tests of the Proxmox VE plugin, which are in Perl, each on a TLS cluster of its own.

use std::{env, fs, os::unix::fs::PermissionsExt as _};

use tidewater_cli::harness::{Cluster, ScratchDir, binary};

use crate::{
    markdown::{page, root},
    mounting::{Host, is_possible},
    on_tls::reran_on_tls,
    tool::{command, have, run, skip},
};

const TESTS: &str = "packaging/proxmox/t";

/// Returns `None` if the test is skipped, or has run in another process.
fn start(tools: &[&str]) -> Option<Cluster> {
    if !is_possible(&[&["perl", "unshare", "nsenter", "losetup"], tools].concat()) {
        return None;
    }
    if !command("perl", &["-MJSON", "-e", "1"]).status().is_ok_and(|status| status.success()) {
        skip("not installed: libjson-perl");
        return None;
    }
    (!reran_on_tls()).then(|| Cluster::start(Host::spec()).expect("the cluster starts"))
}

/// Runs one test file. `directories` are put on the `PATH`.
fn prove(cluster: &Cluster, name: &str, variables: &[(&str, &str)], directories: &[&str]) {
    let built = binary().expect("built");
    let own = built.parent().and_then(|parent| parent.to_str()).expect("in a directory");
    let inherited = env::var("PATH").unwrap_or_default();
    let path = [&[own, &inherited, "/usr/sbin", "/sbin"], directories].concat().join(":");
    let status = command("perl", &[])
        .arg(root().join(TESTS).join(name))
        .current_dir(cluster.directory())
        .env("PATH", path)
        .env("TIDEWATER_ENDPOINT", cluster.endpoints().join(","))
        .envs(variables.iter().copied())
        .status();
    assert!(status.expect("runs").success(), "{name} failed");
}

fn script(line: &str) -> String {
    run("sh", &["-c", &format!("{}/scripts/{line}", root().display())]).trim().to_owned()
}

#[test]
fn the_plugin_manages_disks_snapshots_and_templates() {
    let Some(cluster) = start(&["fsfreeze", "blockdev"]) else { return };
    prove(&cluster, "disks.t", &[], &[]);
}

#[test]
fn a_path_leads_only_to_the_current_device_of_its_disk() {
    let Some(cluster) = start(&[]) else { return };
    prove(&cluster, "devices.t", &[], &[]);
}

#[test]
fn disks_move_between_hosts_only_in_a_migration_or_after_a_death() {
    let Some(cluster) = start(&[]) else { return };
    prove(&cluster, "hosts.t", &[], &[]);
}

#[test]
fn clusters_with_the_same_storage_name_keep_their_disks_apart() {
    let Some(cluster) = start(&[]) else { return };
    prove(&cluster, "owners.t", &[], &[]);
}

#[test]
#[ignore = "downloads udev and LVM; `make test-proxmox` runs it"]
fn the_host_leaves_the_volume_groups_of_guests_alone() {
    let Some(cluster) = start(&["apt-get"]) else { return };
    let tools = script("unpack-packages.sh lvm lvm2 udev");
    prove(&cluster, "lvm.t", &[("LVM_ROOT", &tools)], &[]);
}

#[test]
#[ignore = "downloads QEMU, swtpm and a kernel; `make test-proxmox` runs it"]
fn a_guest_with_a_tpm_survives_migrations_kills_and_the_death_of_its_host() {
    let Some(cluster) = start(&["apt-get"]) else { return };
    let directory = cluster.directory().display();
    let files = root().join("cli/tests/cluster/virtual_machine");
    let tpm_check = page(&format!("{TESTS}/guest-tpm.sh"));
    let disk_check = fs::read_to_string(files.join("guest.sh")).expect("readable");
    fs::write(format!("{directory}/guest.sh"), tpm_check + &disk_check).expect("written");
    let build = root().join("scripts/nbd-guest.sh").display().to_string();
    run(
        "env",
        &[&format!("GUEST_OUTPUT={directory}"), &build, "-", &format!("{directory}/guest.sh")],
    );

    let qemu = script("unpack-packages.sh qemu qemu-system-x86");
    let swtpm = script("unpack-packages.sh swtpm swtpm");
    let libraries = format!("{swtpm}/usr/lib/x86_64-linux-gnu");
    let libraries = format!("{libraries}:{libraries}/swtpm");
    let libraries =
        env::var("LD_LIBRARY_PATH").map_or(libraries.clone(), |own| format!("{own}:{libraries}"));
    let emulator = files.join("qemu.sh").display().to_string();
    let variables = [("QEMU", &*emulator), ("QEMU_ROOT", &qemu), ("LD_LIBRARY_PATH", &libraries)];
    prove(&cluster, "guest.t", &variables, &[&format!("{swtpm}/usr/bin")]);
}

#[test]
fn the_package_has_the_plugin_and_every_option_is_in_the_guide() {
    if !have(&["dpkg-deb", "perl"]) {
        return;
    }
    let scratch = ScratchDir::create(None).expect("a directory");
    let here = scratch.path().display().to_string();
    let package = script(&format!("deb-proxmox.sh {} {here}", binary().expect("built").display()));
    run("dpkg-deb", &["--raw-extract", &package, &format!("{here}/root")]);
    let filter = fs::metadata(format!("{here}/root/usr/libexec/tidewater-proxmox/lvm-filter"));
    assert_eq!(filter.expect("packaged").permissions().mode() & 0o777, 0o755);

    let fake = format!("-I{}/{TESTS}/fake", root().display());
    let packaged = format!("-I{here}/root/usr/share/perl5");
    let list = "print qq($_\\n) for keys PVE::Storage::Custom::TidewaterPlugin->properties->%*";
    let options = run("perl", &["-T", &fake, &packaged, "-MPVE::Storage", "-e", list]);
    let guide = page("docs/guides/proxmox.md");
    assert!(options.lines().count() > 3, "{options}");
    for option in options.lines() {
        assert!(guide.contains(&format!("| `{option}` |")), "the guide lacks {option}");
    }
}
