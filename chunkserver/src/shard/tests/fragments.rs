//! The fragment service. Server 1 is the only replica, servers 2 to 7 hold a 4+2 base, and server 8 is a spare.
//! Each fragment has the id of its server, and the tests act as the meta leader.

use std::{rc::Rc, sync::atomic::Ordering::Relaxed, time::Duration};

use bytes::Bytes;
use tidewater_proto::{
    entry::Payload,
    erasure::{
        Base, BaseId, BaseState, ChunkSet, CodingPolicy, Fragment, Location, Order, Report, Scheme,
    },
    frame::Frame,
    geometry::{CHUNK_BYTES, Extent},
    ids::{ReplicaId, ServerId},
    peer::{Action, Refusal, Reply},
    record::Member,
    rpc::{FragmentBody, fragment_body::Kind},
};

use super::net::{Net, SEGMENT, extent, member};
use crate::{
    shard::{Lane, PeerShard, ShardCommand, SimOutlet, verify::scrub::Scrub},
    store::catalog::{Catalog as _, rows::checks_key},
};

const LARGE: u64 = 256 << 20;
const BASE: BaseId = BaseId(50);
const SCHEME: Scheme = Scheme { data: 4, parity: 2 };
/// One full stripe, and one with two chunks of padding.
const CHUNKS: u64 = 6;
const SPARE: Location = Location { id: ReplicaId(8), server: ServerId(8) };

fn server(column: u64) -> ServerId {
    ServerId(column + 2)
}

fn damaged(fragment: u64) -> Report {
    Report::Damaged { base: BASE, fragment: ReplicaId(fragment) }
}

fn contents(range: Extent) -> Vec<u8> {
    let mut stream = blake3::Hasher::new().finalize_xof();
    stream.set_position(range.offset());
    let mut data = vec![0; range.len() as usize];
    stream.fill(&mut data);
    data
}

fn whole(chunk: u64) -> Extent {
    extent(chunk * CHUNK_BYTES, CHUNK_BYTES)
}

fn await_report(net: &mut Net, is_wanted: impl Fn(&Report) -> bool) -> Report {
    for _ in 0..1_000 {
        if let Some(report) = net.coding.iter().find(|report| is_wanted(report)) {
            return report.clone();
        }
        net.run_for(Duration::from_millis(50));
    }
    panic!("not among the reports: {:?}", net.coding);
}

/// Writes the chunks and orders them coded, up to the primary's request for a base.
fn written(capacities: &[u64; 8]) -> Net {
    let mut net = Net::new(capacities, 7);
    for extent in (0..CHUNKS).map(whole) {
        let data = Payload::new(extent, contents(extent).into());
        assert!(matches!(net.ask(Action::Write { extent, data }), Reply::Done(_)));
    }
    net.commit(|r| {
        r.coding.policy = Some(CodingPolicy { scheme: SCHEME, cold_after_ms: None });
        r.coding.order = Some(Order::Encode { id: 1 });
    });
    await_report(&mut net, |report| matches!(report, Report::Wanted { .. }));
    net
}

fn place_base(net: &mut Net) {
    let fragments = (2..8).map(|id| Fragment::new(ReplicaId(id), ServerId(id))).collect();
    let state = BaseState::Building;
    let epoch = net.record.epoch;
    let chunks = ChunkSet::default();
    let base = Base { id: BASE, state, scheme: SCHEME, epoch, chunks, fragments };
    net.commit(|r| r.coding.bases.push(base));
}

fn coded() -> Net {
    let mut net = written(&[LARGE; 8]);
    place_base(&mut net);
    let built = await_report(&mut net, |report| matches!(report, Report::Built { .. }));
    let Report::Built { chunks, hashes, .. } = built else { unreachable!() };
    net.commit(|r| {
        let base = &mut r.coding.bases[0];
        base.state = BaseState::Ready;
        base.chunks = chunks;
        for (fragment, hash) in base.fragments.iter_mut().zip(hashes) {
            fragment.hash = Some(hash);
        }
    });
    await_report(&mut net, |report| matches!(report, Report::Usage(usage) if usage.encoded == 1));
    net.commit(|r| r.coding.order = None);
    net.coding.clear();
    net
}

/// Reads part of every chunk, with a range that is not block-aligned.
fn check(net: &mut Net) {
    for chunk in 0..CHUNKS {
        for range in
            [extent(chunk * CHUNK_BYTES + 3_584, 1_024), extent(chunk * CHUNK_BYTES, 65_536)]
        {
            assert!(net.read(range) == contents(range), "wrong data in {range:?}");
        }
    }
}

fn restart(net: &mut Net, id: ServerId) {
    net.start(id);
    net.commit(|_| {});
    net.settle();
}

fn used_slots(net: &mut Net, id: u64) -> u32 {
    let (free, capacity) = net.shard(id).store.contents.devices()[0].room();
    capacity - free
}

/// Rebuilds a column on the spare, and swaps it in.
fn replace(net: &mut Net, column: usize) {
    net.commit(|r| r.coding.bases[0].fragments[column].replacement = Some(SPARE));
    let old = net.record.coding.bases[0].fragments[column];
    await_report(net, |report| {
        *report == Report::Rebuilt { base: BASE, old: old.id, new: SPARE.id }
    });
    let new = Fragment { hash: old.hash, ..Fragment::new(SPARE.id, SPARE.server) };
    net.commit(|r| r.coding.bases[0].fragments[column] = new);
}

#[test]
fn any_two_fragments_may_be_down_and_no_read_waits_for_them() {
    let mut net = coded();
    assert_eq!([2, 3, 4, 5, 6, 7].map(|id| used_slots(&mut net, id)), [2, 2, 1, 1, 2, 2]);
    check(&mut net);
    let counters = &net.shard(1).local.counters.fragments;
    let reads = [&counters.direct_reads, &counters.decoded_reads].map(|count| count.load(Relaxed));
    assert_eq!(reads, [2 * CHUNKS, 0]);
    let start = net.shard(1).local.now();
    for pair in (0..6).flat_map(|a| (0..a).map(move |b| [server(a), server(b)])) {
        for id in pair {
            net.stop(id);
        }
        check(&mut net);
        for id in pair {
            restart(&mut net, id);
        }
    }
    assert_eq!(net.shard(1).local.now(), start);
}

#[test]
fn only_the_first_read_waits_for_a_silent_server() {
    let mut net = coded();
    net.cut_off(server(1));
    let mut waits = Vec::new();
    for range in [extent(CHUNK_BYTES, 4_096), whole(5)] {
        let start = net.shard(1).local.now();
        assert!(net.read(range) == contents(range));
        waits.push(net.shard(1).local.now().since(start));
    }
    assert_eq!(waits, [Duration::from_millis(75), Duration::ZERO]);
}

#[test]
fn a_read_returns_busy_with_three_fragments_down_and_fails_with_three_corrupt() {
    let mut net = coded();
    let read = Action::Read { extent: extent(0, 4_096) };
    for id in [0, 1, 4].map(server) {
        net.stop(id);
    }
    assert_eq!(net.ask(read.clone()), Reply::Refused(Refusal::Busy));
    for id in [0, 1, 4].map(server) {
        // The stripes may have arrived in either order.
        for slot in 0..2 {
            net.corrupt(id, extent(slot * CHUNK_BYTES, 4_096));
        }
        restart(&mut net, id);
    }
    assert_eq!(net.ask(read), Reply::Refused(Refusal::Corrupt));
    for range in [extent(4_096, 4_096), whole(2), extent(4 * CHUNK_BYTES + 4_096, 4_096)] {
        assert!(net.read(range) == contents(range), "intact blocks are still served");
    }
}

#[test]
fn a_lost_fragment_is_reported_and_rebuilt_from_the_others() {
    for column in [2, 5] {
        let mut net = coded();
        let id = server(column);
        net.stop(id);
        if column == 2 {
            net.forget(id);
        } else {
            net.lose_row(id, 0);
        }
        restart(&mut net, id);
        await_report(&mut net, |report| *report == damaged(id.0));
        replace(&mut net, column as usize);
        net.stop(server(0));
        net.stop(server(1));
        check(&mut net);
    }
}

#[test]
fn a_fragment_moves_by_copying_and_only_with_its_recorded_hash() {
    let mut net = coded();
    let hash = net.record.coding.bases[0].fragments[4].hash;
    net.commit(|r| {
        let fragment = &mut r.coding.bases[0].fragments[4];
        fragment.hash = Some([7; 32]);
        fragment.replacement = Some(SPARE);
    });
    net.run_for(Duration::from_secs(3));
    assert_eq!(used_slots(&mut net, 8), 2);
    assert!(!net.coding.iter().any(|report| matches!(report, Report::Rebuilt { .. })));

    net.stop(SPARE.server);
    net.start(SPARE.server);
    net.record.coding.bases[0].fragments[4].hash = hash;
    for column in 0..3 {
        net.stop(server(column));
    }
    replace(&mut net, 4);
    assert_eq!(used_slots(&mut net, 8), 2, "the half-written pieces are replaced");
}

#[test]
fn the_scrub_finds_corrupt_parity_and_the_rebuild_decodes_that_piece() {
    let mut net = coded();
    net.corrupt(server(4), extent(8_192, 4_096));
    net.shard(6).verifier.scrub = Scrub::new(64 << 20);
    await_report(&mut net, |report| *report == damaged(6));
    net.commit(|r| r.coding.bases[0].fragments[4].damaged = true);
    replace(&mut net, 4);
    for column in [0, 4, 5] {
        net.stop(server(column));
    }
    check(&mut net);
}

#[test]
fn a_worker_finds_that_the_checks_of_a_parity_piece_are_missing() {
    let mut net = coded();
    let row = (checks_key(ReplicaId(6), 0), None);
    net.catalog(server(4)).write(vec![row]).expect("written");
    let shard = net.shard(6);
    shard.fragments().scrubbed(ReplicaId(6), whole(0), false);
    let found = shard.local.counters.fragments.damaged.load(Relaxed);
    assert_eq!(found, 0, "the shard's thread has read the catalog");
    await_report(&mut net, |report| *report == damaged(6));
}

#[test]
fn a_request_sent_before_the_return_link_exists_does_not_time_out() {
    let mut net = written(&[LARGE; 8]);
    place_base(&mut net);
    let primary = PeerShard { server: ServerId(1), shard: 0 };
    let outlet = SimOutlet::default();
    net.run_for(Duration::from_secs(1));
    let shard = net.shard(2);
    shard.link_down(primary, false);
    let read = FragmentBody { id: 7, volume: 1, base: BASE.0, fragment: 99, ..Default::default() };
    shard.fragments().receive(primary.server, read, Bytes::new());
    shard.link_up(primary, Lane::Prompt, Rc::new(outlet.clone()));
    shard.tick();
    let is_busy =
        |frame| matches!(frame, Frame::Fragment(b, _) if (b.id, b.kind()) == (7, Kind::Busy));
    assert!(std::iter::from_fn(|| outlet.take()).any(is_busy));
}

#[test]
fn a_server_without_space_fails_the_build() {
    let mut capacities = [LARGE; 8];
    capacities[6] = 3 * CHUNK_BYTES;
    let mut net = written(&capacities);
    place_base(&mut net);
    await_report(&mut net, |report| *report == Report::Failed { base: BASE });
    assert!(!net.coding.iter().any(|report| matches!(report, Report::Built { .. })));
    check(&mut net);
}

#[test]
fn a_half_written_fragment_is_never_sealed_and_stays_until_it_is_retired() {
    let mut net = written(&[LARGE; 8]);
    net.cut_off(server(5));
    place_base(&mut net);
    net.run_for(Duration::from_secs(1));
    net.stop(server(0));
    restart(&mut net, server(0));
    net.reconnect();
    await_report(&mut net, |report| *report == Report::Failed { base: BASE });

    net.shard(2).command(ShardCommand::Gone(SEGMENT));
    net.run_for(Duration::from_secs(2));
    let described = net.shard(2).fragments.describe();
    assert_eq!(
        described.iter().map(|d| (d.base, d.column, d.hash)).collect::<Vec<_>>(),
        [(BASE, 0, None)]
    );
    assert_eq!(used_slots(&mut net, 2), 2);

    net.commit(|r| {
        r.coding.bases.clear();
        r.retired = (2..8).map(|id| Member { fresh: false, ..member(id) }).collect();
    });
    net.run_for(Duration::from_secs(1));
    assert_eq!(net.deleted.len(), 6);
    for id in 2..8 {
        assert_eq!(used_slots(&mut net, id), 0);
        let store = &net.shard(id).store;
        assert_eq!(store.contents.fragment_description(ReplicaId(id)), None);
        assert_eq!(store.contents.checks_reader(ReplicaId(id), 0)(), None);
    }
}

#[test]
fn invalid_requests_change_no_fragment() {
    let mut net = coded();
    let before = net.shard(2).fragments.describe();
    assert_eq!(before[0].hash, net.record.coding.bases[0].fragments[0].hash);
    let piece = Payload::new(whole(0), vec![9; CHUNK_BYTES as usize].into());
    let peer = PeerShard { server: ServerId(8), shard: 0 };
    let connection = net.shard(2).peer_connected(peer, Lane::Prompt);
    let valid =
        FragmentBody { volume: 1, base: BASE.0, fragment: 2, blocks: 1, ..Default::default() };
    let bodies = [
        FragmentBody { blocks: 0, ..valid.clone() },
        FragmentBody { first_block: u32::MAX, blocks: u32::MAX, ..valid.clone() },
        FragmentBody { stripe: u32::MAX, chunks: vec![u32::MAX], ..valid.clone() },
        FragmentBody { column: u32::MAX, ..valid.clone() },
        FragmentBody { fragment: 99, sums: piece.sums.clone(), ..valid.clone() },
        FragmentBody { sums: piece.sums.clone(), hashes: vec![Bytes::new()], ..valid },
    ];
    for body in bodies {
        for kind in [Kind::Read, Kind::Put, Kind::Seal, Kind::Blocks, Kind::Stored] {
            let body = Box::new(FragmentBody { kind: kind.into(), ..body.clone() });
            net.shard(2).peer_frame(peer, connection, Frame::Fragment(body, piece.data.clone()));
            net.settle();
        }
    }
    assert_eq!(net.shard(2).fragments.describe(), before);
    check(&mut net);
}
