//! Clients on a chunkserver's host read its disks themselves.

use std::{fs, path::PathBuf};

use futures::future::join_all;
use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon, wait_until};
use tidewater_client::{
    BlockDeviceExt as _, Kind, Open, Volume,
    keys::{Secret, SecretKind},
};

use crate::{
    corruption::damage,
    migration::run,
    observe::metric,
    on_tls::reran_on_tls,
    scene::{IO_LIMIT, Scene, three_servers},
};

const BLOCK: usize = 4096;
const SIZE: usize = 2 << 20;
const SEGMENT_BYTES: u64 = 8 << 20;

fn random_data() -> Vec<u8> {
    let mut data = vec![0; SIZE];
    StdRng::seed_from_u64(96).fill_bytes(&mut data);
    data
}

fn total(cluster: &Cluster, name: &str) -> u64 {
    (0..3).map(|index| metric(cluster, Daemon::Chunkserver(index), name) as u64).sum()
}

/// Checks every block, until the servers have counted a whole pass of direct reads.
fn read_until_direct(cluster: &Cluster, model: &[u8], mut read: impl FnMut(u64) -> Vec<u8>) {
    let direct = || total(cluster, "tidewater_direct_reads_total");
    // Some reads of an earlier caller may not have been reported yet.
    let goal = direct() + 3 * (SIZE / BLOCK) as u64;
    let pass = || {
        for (index, block) in model.chunks(BLOCK).enumerate() {
            assert!(read((index * BLOCK) as u64) == block, "wrong bytes in block {index}");
        }
        let count = direct();
        if count >= goal { Ok(()) } else { Err(format!("{count} of {goal}")) }
    };
    // The goal takes at least three passes.
    wait_until("direct reads", 4 * IO_LIMIT, pass).unwrap();
}

fn open_slot_files(pid: u32) -> Vec<PathBuf> {
    let links = fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten();
    links.flat_map(|link| fs::read_link(link.path())).filter(|to| to.ends_with("slots")).collect()
}

#[test]
fn a_gateway_reads_directly_and_leaves_a_corrupt_block_to_the_primary() {
    let scene = Scene::start(three_servers(SEGMENT_BYTES), SIZE as u64);
    let cluster = &scene.cluster;
    let mut nbd = scene.nbd();
    let model = random_data();
    nbd.write(0, &model, false).unwrap();
    cluster.destage().unwrap();
    let mut read = |offset| {
        let mut block = vec![0; BLOCK];
        nbd.read(offset, &mut block).unwrap();
        block
    };
    // The last block stays out of the primary's cache.
    let (rest, last) = model.split_at(SIZE - BLOCK);
    read_until_direct(cluster, rest, &mut read);
    let segment = cluster.segments(scene.volume).unwrap().remove(0);
    let primary = segment.members.iter().find(|member| member.replica == segment.primary).unwrap();
    damage(cluster, cluster.daemon_of(primary.server).unwrap().unwrap(), last);
    read_until_direct(cluster, &model, &mut read);
    assert_eq!(total(cluster, "tidewater_mended_blocks_total"), 1);

    let is_closed = || match open_slot_files(cluster.pid(scene.gateway).unwrap()) {
        open if open.is_empty() => Ok(()),
        open => Err(format!("{open:?}")),
    };
    wait_until("the idle gateway to close the slot file", IO_LIMIT, is_closed).unwrap();
}

#[test]
fn an_encrypted_clone_is_read_directly_through_overwrites_of_its_parent_and_a_take_over() {
    if reran_on_tls() {
        return;
    }
    let cluster = Cluster::start(three_servers(SEGMENT_BYTES)).unwrap();
    let key = cluster.directory().join("image.key");
    fs::write(&key, [b'k'; 40]).unwrap();
    let create = format!("volume create image --size {SIZE} --key-file {}", key.display());
    run(&cluster, &create).expect_code(0);
    let open = |name: &str| {
        let secret = Secret::read(SecretKind::KeyFile, &key).unwrap();
        let options = Open::exclusive().take_over().secret(secret);
        cluster.block_on(cluster.control().volume(name).open(options)).unwrap()
    };
    let write = |volume: &Volume, data: &[u8]| {
        cluster.block_on(volume.write_at(0, data.to_vec())).unwrap();
    };
    let check = |volume: &Volume, model: &[u8]| {
        cluster.destage().unwrap();
        let read =
            |offset| cluster.block_on(volume.read_at(offset, BLOCK as u32)).unwrap().to_vec();
        read_until_direct(&cluster, model, read);
    };
    let mut model = random_data();
    let image = open("image");
    write(&image, &model);
    run(&cluster, "snapshot create image@s").expect_code(0);
    run(&cluster, "snapshot clone image@s child").expect_code(0);
    let child = open("child");
    check(&child, &model);

    // The snapshot gets its own version of the first chunk.
    write(&image, &vec![1; SIZE / 2]);
    check(&child, &model);
    model[..SIZE / 2].fill(2);
    write(&child, &model[..SIZE / 2]);
    check(&child, &model[..SIZE / 2]);

    let successor = open("child");
    write(&successor, &[3; BLOCK]);
    let error = cluster.block_on(child.read_at(0, BLOCK as u32)).expect_err("INV-FENCE");
    assert_eq!(error.kind, Kind::Fenced);
}

#[test]
fn a_clone_with_two_ancestors_has_the_device_to_itself() {
    // Too large to bypass the fair queue of a shared device.
    const READ: usize = 256 << 10;
    let spec = ClusterSpec { metas: 1, chunkservers: 1, ..ClusterSpec::for_tests() };
    let cluster = Cluster::start(spec).unwrap();
    run(&cluster, "volume create v0 --size 3MiB --replicas 1").expect_code(0);
    let open = |layer: u8| {
        let name = format!("v{layer}");
        cluster.block_on(cluster.control().volume(&name).open(Open::exclusive())).unwrap()
    };
    let offset = |layer: u8| u64::from(layer) << 20;
    for layer in 0..3 {
        if layer > 0 {
            run(&cluster, &format!("snapshot create v{}@s", layer - 1)).expect_code(0);
            run(&cluster, &format!("snapshot clone v{}@s v{layer}", layer - 1)).expect_code(0);
        }
        let volume = open(layer);
        cluster.block_on(volume.write_at(offset(layer), vec![layer + 1; 1 << 20])).unwrap();
        cluster.block_on(volume.close()).unwrap();
    }
    cluster.destage().unwrap();

    let clone = open(2);
    let burst = || {
        // Concurrent reads keep each layer busy on a slow machine too.
        let reads = (0..3).cycle().take(48).map(async |layer| {
            let data = clone.read_at(offset(layer), READ as u32).await.unwrap();
            assert!(data == vec![layer + 1; READ], "wrong bytes in layer {layer}");
        });
        cluster.block_on(join_all(reads));
    };
    let pass = || {
        // The leases lapse between polls, so each poll must first obtain new ones.
        for _ in 0..10 {
            burst();
        }
        let direct = metric(&cluster, Daemon::Chunkserver(0), "tidewater_direct_reads_total");
        if direct >= 100.0 { Ok(()) } else { Err(direct.to_string()) }
    };
    wait_until("large direct reads", IO_LIMIT, pass).unwrap();
}
