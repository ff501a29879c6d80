//! Getting files back: mounts of snapshots and backups, and partitioned images.

use std::{
    fs::{self, File},
    io::{ErrorKind, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
};

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use rustix::{fs::StatVfsMountFlags as Flags, process::Signal};
use serde_json::json;
use tidewater_cli::harness::{ClusterSpec, Daemon};

use crate::{
    golden::pin,
    mounting::{Host, can_hand_over, is_possible, signal, text},
    s3, tool,
};

const MIB: usize = 1 << 20;

fn start() -> Host {
    Host::with(ClusterSpec { chunkservers: 1, ..Host::spec() })
}

fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut data = vec![0; len];
    StdRng::seed_from_u64(seed).fill_bytes(&mut data);
    data
}

/// Leaves the file's metadata only in the journal.
fn write_synced(path: &str, data: &[u8]) {
    let mut file = File::create(path).expect("created");
    file.write_all(data).expect("written");
    file.sync_all().expect("synced");
}

fn assert_holds(path: &str, expected: &[u8]) {
    assert!(fs::read(path).expect(path) == expected, "{path} differs");
}

fn assert_restricted(directory: &str) {
    let flags = rustix::fs::statvfs(directory).expect("mounted").f_flag;
    assert!(flags.contains(Flags::RDONLY | Flags::NOSUID | Flags::NODEV), "{flags:?}");
}

fn assert_refused(host: &Host, line: &str, code: i32, reason: &str) {
    let ran = host.run(line).expect_code(code);
    let printed = ran.stdout + &ran.stderr;
    assert!(printed.contains(reason), "{line}: {printed}");
}

/// Imports the volume `v` with a table in the syntax of sfdisk, and returns its raw device.
fn attach_image(host: &Host, table: &str) -> String {
    fs::write(host.path("table"), table).expect("written");
    host.shell().run("truncate -s 400M image && PATH=$PATH:/usr/sbin sfdisk -q image <table");
    host.ok("volume import ./image v --replicas 1");
    text(&host.ok("volume device attach v --partitions").json()["device"]).to_owned()
}

/// Backs up a mounted volume `v` with the file `a`, unmounts it, and returns the backup's id.
fn back_up(host: &Host, contents: &[u8], volume_flags: &str, repository_flags: &str) -> String {
    host.ok(format!("volume create v --size 64MiB --replicas 1 {volume_flags}").trim());
    host.ok(format!("volume mount v ./live --format {volume_flags}").trim());
    write_synced(&host.path("live/a"), contents);
    let created = host.ok(&format!("backup create v {repository_flags}")).json();
    host.ok("volume unmount ./live");
    text(&created["id"]).to_owned()
}

#[test]
fn each_partition_of_a_running_guest_replays_its_journal() {
    if !is_possible(&["sfdisk", "mkfs.xfs"]) {
        return;
    }
    let host = start();
    // As in cloud images, the root is the first entry, but lies last.
    let table = "label: gpt\nimage14: start=2048, size=2048\nimage16: start=4096, size=65536\n\
                 image1: start=69632, size=655360\n";
    let device = attach_image(&host, table);
    for (number, mkfs) in [(1, "mkfs.xfs"), (16, "mkfs.ext4")] {
        let partition = format!("{device}p{number}");
        let directory = host.path(&format!("p{number}"));
        tool::run(mkfs, &["-q", &partition]);
        fs::create_dir(&directory).expect("created");
        tool::run("mount", &[&partition, &directory]);
        write_synced(&format!("{directory}/a"), &noise(number, MIB));
    }
    host.ok("snapshot create v@live");
    assert_refused(&host, "volume device detach v", 4, "in use by a mount");
    tool::run("umount", &[&host.path("p1"), &host.path("p16")]);
    let opened = File::open(format!("{device}p14")).expect("opens");
    assert_refused(&host, "volume device detach v", 4, "in use by process");
    drop(opened);
    host.ok("volume device detach v");
    host.ok("backup create v@live --repo ./repo");

    for mount in ["snapshot mount v@live", "backup mount v --repo ./repo"] {
        let root = host.ok(&format!("{mount} ./p1"));
        assert_eq!(root.json()["partition"], 1);
        assert!(root.stderr.contains("14 (1MiB), 16 (32MiB)"), "{}", root.stderr);
        host.ok(&format!("{mount} ./p16 --partition 16"));
        for number in [1, 16] {
            assert_restricted(&host.path(&format!("p{number}")));
            assert_holds(&host.path(&format!("p{number}/a")), &noise(number, MIB));
            host.ok(&format!("volume unmount ./p{number}"));
        }
        assert_refused(&host, &format!("{mount} ./m --partition 2"), 3, "no partition 2");
    }
    // Without a replay, the synced file is missing.
    host.ok("backup mount v ./m --repo ./repo --partition 16 --mount-options noload");
    assert_eq!(fs::read(host.path("m/a")).unwrap_err().kind(), ErrorKind::NotFound);
    host.ok("volume unmount ./m");
    host.assert_released();
}

/// lvm2 2.03.16 has put the group `guest` into partitions 2 and 3 of the fixture. Its volume `root` has been extended twice,
/// `home` has one segment, and `fast` is striped.
#[test]
fn files_in_a_guests_logical_volumes_are_recovered_without_lvm() {
    if !is_possible(&["tar", "debugfs"]) {
        return;
    }
    let host = start();
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/lvm-guest.tar.gz");
    tool::run("tar", &["-xzf", fixture, "-C", &host.path("")]);
    let image = File::options().write(true).open(host.path("guest.img")).expect("opens");
    let contents =
        |name: &str| noise(name.len() as u64, if name == "root" { 14 * MIB } else { MIB });
    // The ranges of each file system in the image, in MiB.
    for (name, ranges) in [
        ("boot-files", &[(1, 8)][..]),
        ("root", &[(10, 3), (17, 9), (34, 8)]),
        ("home1", &[(13, 4)]),
    ] {
        let files = host.path(name);
        let file_system = host.path(&format!("{name}.ext4"));
        fs::create_dir(&files).expect("created");
        fs::write(format!("{files}/a"), contents(name)).expect("written");
        let size = format!("{}M", ranges.iter().map(|(_, len)| len).sum::<usize>());
        tool::run("mkfs.ext4", &["-q", "-d", &files, &file_system, &size]);
        // As in a running guest, the journal needs a replay.
        tool::run("debugfs", &["-w", "-R", "feature needs_recovery", &file_system]);
        let mut rest = &fs::read(file_system).expect("read")[..];
        for &(start, len) in ranges {
            let piece = rest.split_off(..len * MIB).expect("long enough");
            image.write_all_at(piece, (start * MIB) as u64).expect("written");
        }
    }
    host.ok("volume import ./guest.img v --replicas 1");
    host.ok("snapshot create v@s");
    host.ok("backup create v@s --repo ./repo");

    for mount in ["snapshot mount v@s ./m", "backup mount v ./m --repo ./repo"] {
        for (flag, name) in [
            ("", "root"),
            (" --partition 3", "root"),
            (" --logical-volume home", "home1"),
            (" --partition 1", "boot-files"),
        ] {
            let mounted = host.ok(&format!("{mount}{flag}"));
            assert_holds(&host.path("m/a"), &contents(name));
            assert_restricted(&host.path("m"));
            if name == "root" {
                assert_eq!(mounted.json()["logicalVolume"], "guest/root");
                for other in ["guest/home (4MiB)", "skipped logical volume guest/fast"] {
                    assert!(mounted.stderr.contains(other), "{}", mounted.stderr);
                }
            }
            host.ok("volume unmount ./m");
        }
        assert_refused(
            &host,
            &format!("{mount} --logical-volume guest/fast"),
            3,
            "instead of linear",
        );
    }
    let writable = host.ok("volume mount v ./m");
    assert!(
        writable.stderr.contains("guest/root (20MiB), which needs --read-only"),
        "{}",
        writable.stderr
    );
    host.ok("volume unmount ./m");
    host.assert_released();
}

#[test]
fn writes_to_a_logical_partition_stay_inside_it_through_a_resize_and_a_kill() {
    if !is_possible(&["sfdisk", "e2fsck"]) {
        return;
    }
    let host = start();
    let table = "label: dos\nstart=63, size=1985\nstart=2048, size=90000, type=5\n\
                 start=4099, size=32768\nstart=40960, size=40960\n";
    let device = attach_image(&host, table);
    tool::run("mkfs.ext4", &["-q", &format!("{device}p5")]);
    let neighbours = [1, 6];
    for number in neighbours {
        write_synced(&format!("{device}p{number}"), &noise(number, MIB / 2));
    }
    host.ok("volume device detach v");

    let mounted = host.ok("volume mount v ./m --format");
    assert_eq!(mounted.json()["partition"], 5);
    host.ok("volume resize v 500MiB");
    if can_hand_over() {
        host.kill(&host.serving(), "serverPid");
    }
    write_synced(&host.path("m/a"), &noise(0, MIB));
    tool::run("fstrim", &[&host.path("m")]);
    host.ok("volume unmount ./m");

    let attached = host.ok("volume device attach v --partitions").json();
    let device = text(&attached["device"]);
    tool::run("e2fsck", &["-fn", &format!("{device}p5")]);
    for number in neighbours {
        let mut found = vec![0; MIB / 2];
        let partition = File::open(format!("{device}p{number}")).expect("opens");
        partition.read_exact_at(&mut found, 0).expect("read");
        assert!(found == noise(number, MIB / 2), "partition {number} has changed");
    }
    host.ok("volume device detach v");
    for attach in ["volume device attach v", "volume device attach v --no-partitions"] {
        let attached = host.ok(attach).json();
        assert!(!Path::new(&format!("{}p5", text(&attached["device"]))).exists(), "{attach}");
        host.ok("volume device detach v");
    }
    host.ok("volume mount v ./m --partition 5 --read-only");
    assert_holds(&host.path("m/a"), &noise(0, MIB));
    host.ok("volume unmount ./m");
}

#[test]
fn an_encrypted_backup_mounts_without_a_cluster_and_is_spared_through_kills() {
    if !is_possible(&[]) {
        return;
    }
    let mut host = start();
    for (seed, name) in (0..).zip(["old.key", "new.key", "repo.key"]) {
        fs::write(host.path(name), noise(seed, 32)).expect("written");
    }
    let contents = noise(9, 3 * MIB);
    let repo = "--repo ./repo --key-file ./repo.key";
    let id = back_up(&host, &contents, "--key-file ./old.key", repo);
    host.ok("volume key add v --key-file ./old.key --new-key-file ./new.key");
    host.ok(&format!("backup create v {repo}"));
    for daemon in [Daemon::Meta(0), Daemon::Chunkserver(0)] {
        host.cluster.kill(daemon).expect("killed");
    }

    let mount = format!("backup mount {id} ./m {repo}");
    assert_refused(&host, &mount, 2, "--volume-key-file");
    let mount = format!("{mount} --volume-key-file ./new.key");
    assert_refused(&host, &format!("{mount} --original-keys"), 2, "wrong key file");
    let mounted = host.ok(&mount);
    pin("file_recovery", "backup mount", &mounted.json());
    assert_restricted(&host.path("m"));
    let prune = || host.ok(&format!("backup prune --backup {id} {repo}")).json();
    assert_eq!(prune()["sparedBackups"], json!([id]));
    if can_hand_over() {
        fs::remove_file(host.path("new.key")).expect("removed");
        // The paused keeper leaves the mount without a server during the prune.
        let device = host.serving();
        signal(&device["keeperPid"], Signal::STOP);
        signal(&device["serverPid"], Signal::KILL);
        host.await_device("the server's death", |device| device["serverPid"].is_null());
        assert_eq!(prune()["sparedBackups"], json!([id]));
        signal(&device["keeperPid"], Signal::CONT);
        host.serving();
        host.ok("volume device restart ./m");
        assert_eq!(prune()["sparedBackups"], json!([id]));
    }
    assert_holds(&host.path("m/a"), &contents);
    host.ok("volume unmount ./m");
    assert_eq!(prune()["removedBackups"], json!([id]));
    assert_refused(&host, &format!("backup mount {id} ./m {repo}"), 3, "has no backup");
}

#[test]
fn damage_fails_only_the_reads_that_need_the_chunk() {
    if !is_possible(&[]) {
        return;
    }
    let host = start();
    back_up(&host, &noise(1, 16 * MIB), "", "--repo ./repo");
    host.ok("snapshot create v@s");
    pin("file_recovery", "snapshot mount", &host.ok("snapshot mount v@s ./m").json());
    assert_restricted(&host.path("m"));
    host.ok("volume unmount ./m");

    // A relative location must survive the server's change of directory.
    let shell = host.shell();
    shell.run("tidewater backup mount v m --repo repo");
    let file = File::open(host.path("m/a")).expect("opens");
    file.read_exact_at(&mut [0; 512], 7 * MIB as u64).expect("read");
    drop(file);
    shell.run("find repo/objects -type f -size +1000k -exec truncate -s 1000k {} +");
    assert_eq!(fs::read(host.path("m/a")).unwrap_err().raw_os_error(), Some(libc::EIO));
    assert_eq!(fs::read_dir(host.path("m/lost+found")).expect("readable").count(), 0);
    host.ok("volume unmount ./m");

    shell.run("find repo/objects -type f -delete");
    assert_refused(&host, "backup mount v ./m --repo ./repo", 6, "is missing");
    host.ok("volume create blank --size 1MiB --replicas 1");
    host.ok("backup create blank --repo ./repo");
    assert_refused(&host, "backup mount blank ./m --repo ./repo", 1, "no known file system");
    shell.run("! ls repo/locks/*.restore");
    host.assert_released();
}

#[test]
fn a_backup_mounts_from_a_bucket_that_it_may_only_read() {
    let Some(weed) = s3::binary().filter(|_| is_possible(&[])) else { return };
    let host = start();
    let contents = noise(1, 8 * MIB);
    back_up(&host, &contents, "", "--repo ./repo");
    let mut shell = host.shell();
    let (_server, port) = s3::start(&weed, &mut shell, host.cluster.directory());
    shell.set("TIDEWATER_BACKUP_REPO", format!("s3://{}/files", s3::BUCKET));
    shell.run("tidewater backup create v");
    s3::connect(&mut shell, port, s3::READER);
    let command = shell.start("tidewater backup mount v m --foreground");
    shell.await_code("test -e m/a", 0);
    assert_holds(&host.path("m/a"), &contents);
    assert!(command.stop().success());
    assert!(shell.printed().contains("a prune could remove the backup"), "{}", shell.printed());
    host.assert_released();
}
