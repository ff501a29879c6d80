//! Compression and deduplication of transfers.

use std::time::Duration;

use tidewater_proto::{
    entry::Payload,
    geometry::{CHUNK_BYTES, Extent},
    ids::{ReplicaId, ServerId},
    peer::{Action, Reply},
    record::SetChange,
    rpc::StreamTotals,
};

use super::net::{Net, extent, member};

const MIB: u64 = CHUNK_BYTES;
/// Allowance for headers, hashes and checksums per chunk.
const OVERHEAD: u64 = 4096;

fn chunk(number: u64) -> Extent {
    extent(number * MIB, MIB)
}

/// Incompressible data.
pub(super) fn noise(seed: u8) -> Vec<u8> {
    let mut data = vec![0; MIB as usize];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut data);
    data
}

pub(super) fn write(net: &mut Net, number: u64, data: Vec<u8>) {
    let extent = extent(number * MIB, data.len() as u64);
    let reply = net.ask(Action::Write { extent, data: Payload::new(extent, data.into()) });
    assert!(matches!(reply, Reply::Done(_)), "{reply:?}");
    net.destage(1);
}

/// Server 1 has `chunks`, and server 2 has just become a learner.
fn learning(chunks: impl IntoIterator<Item = Vec<u8>>) -> Net {
    let mut net = Net::new(&[256 * MIB; 2], 1);
    for (number, data) in (0..).zip(chunks) {
        write(&mut net, number, data);
    }
    net.commit(|record| record.learners.push(member(2)));
    net
}

fn run_until_stored(net: &mut Net, chunks: usize) {
    for _ in 0..400 {
        if net.shard(2).store.contents.chunk_table(ReplicaId(2)).len() >= chunks {
            return;
        }
        net.run_for(Duration::from_millis(25));
    }
    panic!("the transfer makes no progress");
}

/// Waits for the transfer, compares the first `chunks` and returns the traffic.
fn finish(net: &mut Net, chunks: u64) -> StreamTotals {
    net.await_proposal(SetChange::Promote { replica: ReplicaId(2) });
    net.run_for(Duration::from_millis(300));
    for number in 0..chunks {
        assert!(
            net.content(1, chunk(number)) == net.content(2, chunk(number)),
            "INV-STREAM: chunk {number} differs"
        );
    }
    net.shard(1).streams.sender.report(&[2])
}

/// Random data, zeroes, text, half a chunk of random data, four fillers, and the first chunk again.
fn mixed() -> Vec<Vec<u8>> {
    let text = b"sixteen letters.".repeat(MIB as usize / 16);
    let start = [noise(0), vec![0; MIB as usize], text, noise(1)[..MIB as usize / 2].to_vec()];
    start.into_iter().chain([2, 3, 4, 5, 0].map(noise)).collect()
}

#[test]
fn a_stream_saves_zeroes_duplicates_and_compressible_data() {
    let mut net = learning(mixed());
    let totals = finish(&mut net, 9);
    assert_eq!((totals.zero_bytes, totals.deduplicated_bytes), (MIB + MIB / 2, MIB));
    assert!((MIB - 4096..MIB).contains(&totals.compressed_bytes), "{totals:?}");
    let random = 5 * MIB + MIB / 2;
    assert!((random..random + 9 * OVERHEAD).contains(&totals.sent_bytes), "{totals:?}");
    let on_the_wire = net.history.len() as u64;
    assert!((totals.sent_bytes..totals.sent_bytes + MIB / 8).contains(&on_the_wire));

    let mut again = learning(mixed());
    finish(&mut again, 9);
    assert!(net.history == again.history, "streams are not deterministic");
}

#[test]
fn a_stream_needs_no_bulk_connection() {
    let mut net = learning((0..24).map(noise).chain([vec![0; MIB as usize]]));
    net.lose_image(1, 2);
    assert_eq!(finish(&mut net, 25).zero_bytes, MIB);
}

#[test]
fn a_stream_resumes_after_the_learner_restarts() {
    let mut net = learning((0..24).map(noise));
    run_until_stored(&mut net, 8);
    let stored = net.shard(2).store.contents.chunk_table(ReplicaId(2)).len() as u64;
    assert!(stored < 24, "the transfer is already complete");
    net.stop(ServerId(2));
    net.start(ServerId(2));
    net.commit(|_| ());
    let totals = finish(&mut net, 24);
    assert_eq!(totals.deduplicated_bytes, stored * MIB);
    assert!(totals.sent_bytes < 25 * MIB, "{totals:?}");
}

#[test]
fn a_stream_uses_only_the_unchanged_blocks_of_an_indexed_chunk() {
    let mut net = learning((0..24).chain([0]).map(noise));
    run_until_stored(&mut net, 1);
    assert!(matches!(net.write(extent(4096, 512), 9), Reply::Done(_)));
    assert!(!net.shard(2).store.contents.holds(ReplicaId(2), 24), "the duplicate has been sent");
    assert_eq!(finish(&mut net, 25).deduplicated_bytes, MIB - 4096);
}

#[test]
fn a_returning_replica_receives_only_the_blocks_that_differ() {
    let mut net = learning((0..8).map(noise));
    finish(&mut net, 8);
    net.destage(2);
    net.stop(ServerId(2));
    net.commit(|record| record.learners.clear());
    for number in 0..8 {
        assert!(matches!(net.write(extent(number * MIB + 8192, 512), 9), Reply::Done(_)));
    }
    net.destage(1);
    net.proposals.clear();
    net.start(ServerId(2));
    net.commit(|record| record.learners.push(member(2)));
    let totals = finish(&mut net, 8);
    assert_eq!(totals.deduplicated_bytes, 8 * (MIB - 4096), "{totals:?}");
    assert!(totals.sent_bytes < 8 * (4096 + OVERHEAD), "{totals:?}");
}

#[test]
fn writes_do_not_overtake_a_held_image_and_lost_replies_only_cost_bytes() {
    let mut net = learning((1..=24).map(|byte| vec![byte; MIB as usize]));
    run_until_stored(&mut net, 2);
    net.hold_up(ServerId(2), ServerId(1));
    net.run_for(Duration::from_millis(100));
    for number in 0..24 {
        assert!(matches!(net.write(extent(number * MIB + 512, 512), 99), Reply::Done(_)));
    }
    net.run_for(Duration::from_secs(6));
    net.reconnect();
    let totals = finish(&mut net, 24);
    assert!((MIB..5 * MIB).contains(&totals.sent_bytes), "{totals:?}");
    assert_eq!(totals.deduplicated_bytes, 0, "the transfer restarted");
}
