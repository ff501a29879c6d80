//! A mounted file system fills the cluster, and its user frees space from inside it.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::FileExt as _,
};

use tidewater_cli::harness::{ClusterSpec, DeviceSpec, wait_until};

use crate::{
    health::await_finding,
    mounting::{Host, is_possible},
    scene::IO_LIMIT,
    tool::run,
};

fn store(path: &str, data: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(data)?;
    file.sync_all()
}

fn small_cluster() -> Host {
    Host::with(ClusterSpec {
        chunkservers: 2,
        segment_bytes: 64 << 20,
        devices: vec![DeviceSpec { capacity_bytes: 512 << 20, ..DeviceSpec::default() }],
        ..Host::spec()
    })
}

/// Writes `m/large` until the cluster is full.
fn fill(host: &Host) {
    // One block in each MiB of a preallocated file fills the cluster with little I/O.
    let large = File::create(host.path("m/large")).expect("created");
    rustix::fs::fallocate(&large, rustix::fs::FallocateFlags::empty(), 0, 600 << 20)
        .expect("allocated");
    let write =
        |mib: u64| large.write_all_at(&[7; 4096], mib << 20).and_then(|()| large.sync_data());
    let refusal = (0..600).find_map(|mib| write(mib).err()).expect("the cluster fills");
    assert_eq!(refusal.kind(), io::ErrorKind::StorageFull, "{refusal}");
    drop(large);
    await_finding(&host.cluster, "NODE_FULL");
}

fn fill_delete_and_trim(kind: &str, mib: u64, is_encrypted: bool) {
    let host = small_cluster();
    fs::write(host.path("key"), [b'k'; 32]).expect("written");
    let key = if is_encrypted { " --key-file ./key" } else { "" };
    let mount = format!("volume mount v ./m{key}");
    host.ok(&format!("volume create v --size {mib}MiB --replicas 2{key}"));
    host.ok(&format!("{mount} --format --fs-type {kind}"));
    let root = host.path("m");
    let data = vec![7; 4 << 20];
    store(&host.path("m/kept"), &data).expect("stored");
    fill(&host);

    // These need new chunks in the journal and in place, before and after a new mount.
    for round in ["a", "b"] {
        for number in 0..300 {
            fs::create_dir_all(format!("{root}/tree/{round}{number}")).expect("still writable");
        }
        run("fsfreeze", &["-f", &root]);
        run("fsfreeze", &["-u", &root]);
        if round == "a" {
            let unmounted = host.run("volume unmount ./m").expect_code(1);
            assert!(unmounted.stderr.contains("no space left"), "{}", unmounted.stderr);
            host.ok(&mount);
        }
    }

    fs::remove_file(host.path("m/large")).expect("deleted");
    wait_until("room", IO_LIMIT, || {
        // The blocks of a deleted file are freed in the background.
        run("sh", &["-c", "sync -f \"$0\"; fstrim \"$0\"", &root]);
        let health = host.run("health").stdout;
        if health.contains("NODE_FULL") { Err(health) } else { Ok(()) }
    })
    .expect("trimming frees space");
    store(&host.path("m/again"), &data).expect("a new file fits");
    host.ok("volume unmount ./m");
    host.ok(&mount);
    assert!(fs::read(host.path("m/kept")).expect("readable") == data);
    let tree = fs::read_dir(host.path("m/tree")).expect("listed");
    assert_eq!(tree.flatten().filter(|entry| fs::remove_dir(entry.path()).is_ok()).count(), 600);
    host.ok("volume unmount ./m");
}

#[test]
fn ext4_on_a_full_cluster_stays_writable_and_frees_space() {
    if is_possible(&["fstrim", "fsfreeze"]) {
        // At this size, the extents of the journal no longer fit in the superblock.
        fill_delete_and_trim("ext4", 128 << 10, false);
    }
}

#[test]
fn xfs_on_a_full_cluster_stays_writable_and_frees_space() {
    if is_possible(&["fstrim", "fsfreeze", "mkfs.xfs"]) {
        fill_delete_and_trim("xfs", 2 << 10, false);
    }
}

/// The metadata of XFS is recognised by its contents, which the client must decrypt for that.
#[test]
fn encrypted_xfs_on_a_full_cluster_stays_writable_and_frees_space() {
    if is_possible(&["fstrim", "fsfreeze", "mkfs.xfs"]) {
        fill_delete_and_trim("xfs", 2 << 10, true);
    }
}

#[test]
fn trimming_a_volume_with_a_snapshot_finishes_on_a_full_cluster() {
    if !is_possible(&["fstrim", "fsfreeze", "mkfs.xfs"]) {
        return;
    }
    for kind in ["ext4", "xfs"] {
        let host = small_cluster();
        host.ok("volume create v --size 2GiB --replicas 2");
        host.ok(&format!("volume mount v ./m --format --fs-type {kind}"));
        let root = host.path("m");
        for number in 0..300 {
            fs::create_dir_all(format!("{root}/tree/{number}")).expect("created");
        }
        store(&host.path("m/tree/old"), &vec![7; 32 << 20]).expect("stored");
        let checkpoint = "fsfreeze -f \"$0\" && fsfreeze -u \"$0\"";
        run("sh", &["-c", checkpoint, &root]);
        host.ok("snapshot create v@s");
        fill(&host);

        // The snapshot shares this metadata. It also keeps the file's data, so those discards may fail.
        fs::remove_dir_all(host.path("m/tree")).expect("deleted");
        run("sh", &["-c", checkpoint, &root]);
        run("sh", &["-c", "fstrim \"$0\" || true", &root]);
        fs::remove_file(host.path("m/large")).expect("deleted");
        wait_until("room", IO_LIMIT, || {
            run("sh", &["-c", "sync -f \"$0\"; fstrim \"$0\" || true", &root]);
            let health = host.run("health").stdout;
            if health.contains("NODE_FULL") { Err(health) } else { Ok(()) }
        })
        .expect("trimming frees the space that the snapshot does not hold");
        store(&host.path("m/again"), &[7; 4096]).expect("a new file fits");
        // The unmount reports the refused writes.
        host.run("volume unmount ./m").expect_code(1);
    }
}
