//! With `flush` durability, flushed and FUA writes survive a cluster crash. Other writes survive the loss of
//! one replica.

use tidewater_cli::{harness::Daemon, nbd_client::NbdClient};
use tidewater_proto::rpc;

use crate::scene::{Scene, three_servers};

const SEGMENT_BYTES: u64 = 16 << 20;
const VOLUME_BYTES: u64 = 4 * SEGMENT_BYTES;
/// Blocks written, spread over all segments.
const BLOCKS: u64 = 64;
/// Number of large writes, each placed just after one of the blocks.
const BULK: u64 = 32;
const BULK_BYTES: usize = 512 << 10;

fn offset(block: u64) -> u64 {
    block * (VOLUME_BYTES / BLOCKS)
}

fn read(nbd: &mut NbdClient, block: u64) -> Vec<u8> {
    let mut data = vec![0; 4096];
    nbd.read(offset(block), &mut data).expect("read");
    data
}

#[test]
fn what_was_flushed_on_a_flush_volume_survives_a_kill_of_the_whole_cluster() {
    let spec = three_servers(SEGMENT_BYTES);
    let mut scene = Scene::with_durability(spec, VOLUME_BYTES, rpc::Durability::Flush);
    let mut nbd = scene.nbd();
    for block in 0..BLOCKS {
        nbd.write(offset(block), &[block as u8 + 1; 4096], false).expect("written");
        assert_eq!(read(&mut nbd, block)[0], block as u8 + 1, "acknowledged, so readable");
    }
    // Build a journal backlog, so that a flush that returned early would lose data in the kill.
    let bulk = |piece| (offset(piece) + 4096, vec![piece as u8 + 101; BULK_BYTES]);
    for (at, data) in (0..BULK).map(bulk) {
        nbd.write(at, &data, false).expect("written");
    }
    nbd.flush().expect("flushed");
    scene.cluster.kill_all().expect("killed");
    scene.cluster.start_all().expect("started");
    let mut nbd = scene.nbd();
    for block in 0..BLOCKS {
        assert_eq!(read(&mut nbd, block), [block as u8 + 1; 4096], "block {block} was flushed");
    }
    let mut back = vec![0; BULK_BYTES];
    for (at, data) in (0..BULK).map(bulk) {
        nbd.read(at, &mut back).expect("read");
        assert!(back == data, "what was flushed at {at} is gone");
    }

    nbd.write(offset(1), &[201; 4096], true).expect("written through");
    scene.cluster.kill_all().expect("killed");
    scene.cluster.start_all().expect("started");
    let mut nbd = scene.nbd();
    assert_eq!(read(&mut nbd, 1), [201; 4096], "written with FUA");
    nbd.write(offset(2), &[9; 4096], true).expect("goes on");
    assert_eq!(read(&mut nbd, 2), [9; 4096]);
}

#[test]
fn acknowledged_writes_on_a_flush_volume_survive_killing_a_member_and_the_writer() {
    let spec = three_servers(SEGMENT_BYTES);
    let mut scene = Scene::with_durability(spec, VOLUME_BYTES, rpc::Durability::Flush);
    let mut nbd = scene.nbd();
    for block in 0..BLOCKS {
        nbd.write(offset(block), &[block as u8 + 1; 4096], false).expect("written");
    }
    // Kill the gateway too, so that no client can replay the writes.
    let gateway = scene.gateway;
    scene.cluster.kill_together(&[gateway, Daemon::Chunkserver(0)]).expect("killed");
    scene.cluster.restart(gateway).expect("starts");
    let mut nbd = scene.nbd();
    for block in 0..BLOCKS {
        assert_eq!(read(&mut nbd, block), [block as u8 + 1; 4096], "block {block}");
    }
}
