//! `volume import --live` and `--resume`.

use std::{fs, os::unix::fs::FileExt as _};

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon, isolate_mounts, wait_until};
use tidewater_client::{Open, Volume, blocking::Disk};

use crate::{
    disk_images::LoopDevice,
    shell::{Background, LIMIT, Shell},
    tool::{can_mount, have},
};

const MIB: u64 = 1 << 20;
const SERVER: Daemon = Daemon::Chunkserver(0);

struct Site {
    shell: Shell,
    cluster: Cluster,
    /// The contents of `disk.raw`.
    image: Vec<u8>,
}

impl Site {
    /// Creates a sparse `disk.raw`, which has more chunks of data than a job reads at a time.
    fn start(size_bytes: u64) -> Self {
        let spec = ClusterSpec {
            metas: 1,
            chunkservers: 1,
            segment_bytes: 8 * MIB,
            server_dead_after: Some(LIMIT),
            ..ClusterSpec::for_tests()
        };
        let cluster = Cluster::start(spec).unwrap();
        let mut shell = Shell::new(cluster.directory());
        shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
        let file = fs::File::create(cluster.directory().join("disk.raw")).unwrap();
        let mut image = vec![0; size_bytes as usize];
        let chunks = (0..size_bytes / MIB).filter(|chunk| chunk / 8 != 1 && chunk % 5 != 4);
        for offset in chunks.map(|chunk| chunk * MIB + 7_777).chain([size_bytes - 5_001]) {
            let data = &mut image[offset as usize..][..5_001];
            StdRng::seed_from_u64(offset).fill_bytes(data);
            file.write_all_at(data, offset).unwrap();
        }
        Self { shell, cluster, image }
    }

    fn assert_refused(&self, arguments: &str, reason: &str) {
        let code = self.shell.code_of(&format!("tidewater volume import {arguments} 2>out"));
        let error = fs::read_to_string(self.cluster.directory().join("out")).unwrap();
        assert!(code != Some(0) && error.contains(reason), "{arguments}: {code:?}: {error}");
    }

    /// Starts an import of `v` that cannot finish, because the chunkserver is paused.
    fn start_stalled(&self, source: &str) -> Background {
        self.cluster.pause(SERVER).unwrap();
        let job = self
            .shell
            .start(&format!("tidewater volume import --live {source} v --replicas 1 >shown 2>job"));
        self.shell.await_code("tidewater volume list -o name | grep -x v", 0);
        job
    }

    /// Lets the stalled job continue, and waits until it stops.
    fn assert_stops_at_change(&self, mut job: Background) {
        self.cluster.resume(SERVER).unwrap();
        let status = wait_until("the job to stop", LIMIT, || job.status().ok_or_else(String::new));
        self.shell.run("cat job; grep -q 'has changed' job");
        assert!(!status.unwrap().success());
    }

    fn open(&self) -> Disk<Volume> {
        let opening = self.cluster.control().volume("v").open(Open::exclusive().io_timeout(LIMIT));
        Disk::new(self.cluster.block_on(opening).unwrap()).unwrap()
    }

    fn assert_holds_image(&self) {
        self.shell.run("tidewater volume export v - >copy");
        let mut expected = self.image.clone();
        expected.resize(expected.len().next_multiple_of(4096), 0);
        assert!(
            fs::read(self.cluster.directory().join("copy")).unwrap() == expected,
            "the volume differs"
        );
    }
}

#[test]
fn a_changed_file_stops_the_import_and_only_the_original_resumes_it() {
    let mut site = Site::start(48 * MIB + 1);
    site.shell.run("cp --preserve=timestamps disk.raw original.raw");
    let job = site.start_stalled("disk.raw");
    site.shell.run("echo changed | dd of=disk.raw bs=1M seek=47 conv=notrunc");
    site.assert_stops_at_change(job);

    // The volume outlives its job, and accepts whole blocks without it.
    let disk = site.open();
    let written = 46 * MIB as usize + 8192;
    site.image[written..][..4096].fill(7);
    disk.write_at(written as u64, vec![7; 4096]).unwrap();
    disk.close().unwrap();

    site.assert_refused("--resume disk.raw v", "modified at");
    site.shell.run("truncate -r original.raw other.raw; touch -r original.raw other.raw");
    site.assert_refused("--resume other.raw v", "fingerprint");
    site.shell.run("tidewater volume import --resume original.raw v; rm original.raw disk.raw");
    site.assert_holds_image();
}

#[test]
fn keys_streams_and_other_formats_are_refused_and_a_larger_volume_ends_in_zeroes() {
    if !have(&["gzip", "qemu-img"]) {
        return;
    }
    let mut site = Site::start(2 * MIB);
    site.shell.run(
        "head -c 32 /dev/urandom >key; gzip -k disk.raw; qemu-img create -f qcow2 disk.qcow2 1M",
    );
    site.assert_refused("--live disk.raw v --key-file key", "plaintext");
    for source in ["disk.raw.gz", "disk.qcow2", "<(cat disk.raw)", "- <disk.raw"] {
        site.assert_refused(&format!("--live {source} v"), "not a block device or a raw file");
    }
    site.assert_refused("--live disk.raw v --size 1MiB", "larger than the volume");
    site.shell.run(r#"names=$(tidewater volume list -o name); test -z "$names""#);

    site.shell
        .run("tidewater volume import --live disk.raw v --size 20MiB --replicas 1 --no-reserve");
    site.image.resize(20 * MIB as usize, 0);
    site.assert_holds_image();
    site.assert_refused("--live disk.raw v", "already exists");
}

#[test]
fn a_device_is_held_exclusively_and_a_write_to_it_stops_the_import() {
    if !have(&["losetup", "mkfs.ext4"]) || !can_mount() {
        return;
    }
    let site = Site::start(48 * MIB);
    site.shell.run("losetup --find --show disk.raw >device");
    let _device = LoopDevice(&site.shell);
    let job = site.start_stalled("$(cat device)");
    site.shell.run("if mkfs.ext4 -n $(cat device) </dev/null; then false; fi");
    site.assert_refused("--resume $(cat device) v", "in use");
    // The fingerprint does not cover the changed block.
    site.shell.run(
        "cp disk.raw original.raw
         dd if=/dev/urandom of=$(cat device) bs=4k seek=10300 count=1 oflag=direct conv=notrunc",
    );
    site.assert_stops_at_change(job);
    site.assert_refused("--resume $(cat device) v", "written sectors");
    site.assert_refused("--resume $(cat device) v --source-is-unchanged", "written sectors");
    // A new attachment has new counters, so the changed device looks like the original.
    for file in ["disk.raw", "original.raw"] {
        site.shell.run(&format!(
            "old=$(cat device); losetup --find --show {file} >device; losetup --detach $old"
        ));
        site.assert_refused("--resume $(cat device) v", "may have changed");
    }
    site.shell.run("tidewater volume import --resume $(cat device) v --source-is-unchanged");
    site.assert_holds_image();
}

#[test]
fn a_loop_device_resumes_unconfirmed_only_while_its_file_is_unchanged() {
    if !have(&["losetup"]) || !can_mount() {
        return;
    }
    let site = Site::start(48 * MIB);
    // The device's counters miss a write to its file, and the fingerprint does not cover the changed block.
    site.shell.run("losetup --find --show disk.raw >device; cp -p disk.raw original.raw");
    let _device = LoopDevice(&site.shell);
    let job = site.start_stalled("$(cat device)");
    site.shell.run("dd if=/dev/urandom of=disk.raw bs=4k seek=10300 count=1 conv=notrunc");
    site.assert_stops_at_change(job);
    site.assert_refused("--resume $(cat device) v", "on a file modified at");
    site.shell.run(
        "dd if=original.raw of=disk.raw bs=4k skip=10300 seek=10300 count=1 conv=notrunc
         touch -r original.raw disk.raw; tidewater volume import --resume $(cat device) v",
    );
    site.assert_holds_image();
}

/// A FUSE file system counts as shared, because most of them are remote.
#[test]
fn a_shared_source_must_be_declared_a_snapshot() {
    if !have(&["nbdfuse", "qemu-nbd"]) || !can_mount() {
        return;
    }
    let site = Site::start(2 * MIB);
    isolate_mounts(site.cluster.directory()).unwrap();
    site.shell.run("mkdir remote");
    let server = site
        .shell
        .start("nbdfuse --readonly remote --socket-activation qemu-nbd -r -f raw disk.raw");
    site.shell.await_code("test -f remote/nbd", 0);
    site.assert_refused("--live remote/nbd v", "is on FUSE");
    site.shell.run("tidewater volume import --live remote/nbd v --replicas 1 --source-is-snapshot; umount remote");
    drop(server);
    site.assert_holds_image();
}
