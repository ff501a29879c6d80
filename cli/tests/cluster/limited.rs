//! Device IOPS limits and rebuild rate limits in a running cluster.

use std::time::{Duration, Instant};

use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, DeviceSpec, ExportSpec},
    nbd_client::NbdClient,
};
use tidewater_proto::rpc::{Durability, SetServerRequest, Tier};

use crate::{
    observe::metric,
    scene::{HEAL_LIMIT, IO_LIMIT, VOLUME},
};

const CHUNK_BYTES: u64 = 1 << 20;
/// A round reads each chunk once, which costs one device operation.
const CHUNKS: u64 = 12;
const JOURNAL_BYTES: u64 = 32 << 20;
const BLOCK: usize = 4096;
/// Far below the rate that even a busy machine reaches without a limit.
const IOPS: u32 = 10;
/// Burst allowance that an idle rate limiter accumulates.
const BURST: Duration = Duration::from_millis(50);
/// Size of the rebuilt segment and the rebuild rate, in chunks.
const COPIED: u64 = 24;
const COPIED_PER_SECOND: u64 = 8;

fn byte(chunk: u64) -> u8 {
    chunk as u8 + 1
}

/// Times reading one previously unread block from each chunk.
fn read_round(nbd: &mut NbdClient, round: u64) -> Duration {
    let begun = Instant::now();
    for chunk in 0..CHUNKS {
        let mut back = [0; BLOCK];
        let offset = chunk * CHUNK_BYTES + round * CHUNK_BYTES / 4;
        nbd.read(offset, &mut back).expect("read");
        assert_eq!(back, [byte(chunk); BLOCK], "chunk {chunk}, round {round}");
    }
    begun.elapsed()
}

#[test]
fn reads_respect_the_rate_limit_of_a_device() {
    let slow = DeviceSpec { tier: Tier::Hdd, iops: Some(IOPS), ..DeviceSpec::default() };
    let spec = ClusterSpec {
        metas: 1,
        chunkservers: 1,
        journal_bytes: JOURNAL_BYTES,
        segment_bytes: CHUNKS * CHUNK_BYTES,
        devices_of: [(0, vec![slow])].into(),
        ..ClusterSpec::for_tests()
    };
    let mut cluster = Cluster::start(spec).expect("the cluster starts");
    let size_bytes = CHUNKS * CHUNK_BYTES;
    cluster.create_volume(VOLUME, size_bytes, 1, Durability::Sync).expect("created");
    let gateway = cluster.add_gateway(&[ExportSpec::exclusive(VOLUME)]).expect("a gateway");
    let address = cluster.address(gateway);
    let mut nbd = NbdClient::connect(address, VOLUME, IO_LIMIT).expect("accepts");
    for chunk in 0..CHUNKS {
        let data = vec![byte(chunk); CHUNK_BYTES as usize];
        nbd.write(chunk * CHUNK_BYTES, &data, false).expect("written");
    }
    // Empty the journal and then the caches, so that reads reach the device.
    cluster.destage().expect("destaged");
    cluster.restart(Daemon::Chunkserver(0)).expect("restarted");
    let least = (Duration::from_secs(1) * CHUNKS as u32 / IOPS).saturating_sub(BURST);
    // Discard the first round, which includes waiting for the primary to activate.
    read_round(&mut nbd, 0);
    for round in 1..4 {
        let took = read_round(&mut nbd, round);
        assert!(took >= least, "round {round}: {CHUNKS} reads took {took:?}, less than {least:?}");
    }
}

#[test]
fn a_transfer_keeps_to_the_rebuild_rate() {
    let spec = ClusterSpec {
        metas: 1,
        chunkservers: 2,
        journal_bytes: JOURNAL_BYTES,
        segment_bytes: COPIED * CHUNK_BYTES,
        rebuild_bytes_per_second: Some(COPIED_PER_SECOND * CHUNK_BYTES),
        ..ClusterSpec::for_tests()
    };
    let mut cluster = Cluster::start(spec).expect("the cluster starts");
    let created = cluster.create_volume(VOLUME, COPIED * CHUNK_BYTES, 1, Durability::Sync);
    let volume = created.expect("created").id;
    let gateway = cluster.add_gateway(&[ExportSpec::exclusive(VOLUME)]).expect("a gateway");
    let address = cluster.address(gateway);
    let mut nbd = NbdClient::connect(address, VOLUME, IO_LIMIT).expect("accepts");
    for chunk in 0..COPIED {
        let data = vec![byte(chunk); CHUNK_BYTES as usize];
        nbd.write(chunk * CHUNK_BYTES, &data, false).expect("written");
    }
    // A short log is sent unthrottled. Wrap the journal twice to force a chunk transfer.
    let half = vec![byte(0); CHUNK_BYTES as usize / 2];
    for _ in 0..2 * JOURNAL_BYTES / half.len() as u64 {
        nbd.write(0, &half, false).expect("written");
    }

    let server = cluster.segments(volume).expect("listed")[0].members[0].server;
    let from = cluster.daemon_of(server).expect("listed").expect("of this cluster");
    let drain = SetServerRequest { server, cordoned: None, draining: Some(true) };
    let mut begun = Instant::now();
    cluster.block_on(cluster.control().set_server(drain)).expect("set");
    let took = cluster.await_condition("the other server to be sent all", HEAL_LIMIT, |cluster| {
        let asked = Instant::now();
        let segment = cluster.segments(volume).map_err(|error| error.to_string())?.remove(0);
        let sent = metric(cluster, from, "tidewater_rebuild_bytes_total") as u64;
        // The counter lags the first chunk, but no chunk is sent before the learner exists.
        if sent == 0 && segment.learners.is_empty() {
            begun = asked;
        }
        if sent >= COPIED * CHUNK_BYTES {
            Ok(begun.elapsed())
        } else {
            Err(format!("{sent} bytes"))
        }
    });
    let took = took.expect("copied");
    // The first chunk need not wait.
    let least = (Duration::from_secs(COPIED - 1) / COPIED_PER_SECOND as u32).saturating_sub(BURST);
    println!("{COPIED} chunks took {took:?}, at least {least:?}");
    assert!(took >= least, "{COPIED} chunks took {took:?}, less than {least:?}");

    // Each chunk repeats one byte, so little of it crosses the network.
    let sent = metric(&cluster, from, "tidewater_rebuild_sent_bytes_total") as u64;
    assert!((1..COPIED * CHUNK_BYTES / 2).contains(&sent), "{sent} bytes sent");
}
