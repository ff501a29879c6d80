//! The locations that a primary grants for direct reads.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use tidewater_proto::{
    aligned::AlignedBuf,
    checksum,
    geometry::{BLOCK_BYTES, CHUNK_BYTES},
    ids::{ServerId, VolumeId},
    inherited::BlockSet,
    locations::{CHUNKS_MAX, LEASE},
    peer::{Action, Refusal, Reply},
    rpc,
    snapshot::{Cut, LIVE, Origin},
};

use super::{
    net::{Net, SEGMENT, extent},
    sharing::{NEIGHBOUR, Session, contended, write},
};
use crate::shard::ShardCommand;

const LARGE: u64 = 256 << 20;
const SNAPSHOT: u64 = 7;

/// Writes to the first chunk, and destages it at the primary.
fn store(net: &mut Net, offset: u64, len: u64, byte: u8) {
    assert!(matches!(net.write(extent(offset, len), byte), Reply::Done(_)));
    net.run_for(LEASE);
    net.destage(1);
}

/// Two servers, whose first four blocks are filled with ones.
fn stored() -> Net {
    let mut net = Net::new(&[LARGE, LARGE], 0);
    store(&mut net, 0, 4 * BLOCK_BYTES, 1);
    net
}

fn take_snapshot(net: &mut Net) {
    net.commit(|record| {
        record.snapshots.live.push(SNAPSHOT);
        record.snapshots.cut = Some(Cut { id: SNAPSHOT, segments: 1, hold_ms: 100 });
    });
    net.run_for(LEASE);
    net.commit(|record| record.snapshots.cut = None);
}

fn first_chunk(snapshot: u64) -> rpc::LocateRequest {
    rpc::LocateRequest { snapshot, chunks: vec![0], ..Default::default() }
}

fn locate(net: &mut Net, request: rpc::LocateRequest) -> rpc::LocateReply {
    match net.ask(Action::Locate(Box::new(request))) {
        Reply::Located(reply) => *reply,
        other => panic!("{other:?}"),
    }
}

/// The byte that fills each of the first five blocks, for those that have a location.
fn located_bytes(net: &mut Net, snapshot: u64) -> [Option<u8>; 5] {
    let location = locate(net, first_chunk(snapshot)).chunks.pop();
    std::array::from_fn(|block| {
        let rpc::ChunkLocation { slot, blocks, sums, .. } = location.as_ref()?;
        BlockSet::from_bytes(blocks.first_chunk()?).contains(block as u32).then_some(())?;
        let mut data = AlignedBuf::zeroed(BLOCK_BYTES as usize);
        net.shard(1).store.contents.devices()[0]
            .read(*slot, block as u64 * BLOCK_BYTES, &mut data)
            .unwrap();
        assert_eq!(sums[block * 8..][..8], checksum::sum(&data).to_le_bytes());
        Some(data[0])
    })
}

#[test]
fn a_block_has_no_location_while_a_change_is_uncommitted_or_in_memory() {
    let mut net = stored();
    assert_eq!(located_bytes(&mut net, LIVE), [Some(1), Some(1), Some(1), Some(1), None]);
    net.write(extent(BLOCK_BYTES, BLOCK_BYTES), 2);
    net.ask(Action::Zero { extent: extent(2 * BLOCK_BYTES, BLOCK_BYTES), discard: true });
    net.cut_off(ServerId(2));
    let uncommitted = net.post(write(3 * BLOCK_BYTES, BLOCK_BYTES, 3));
    assert_eq!(located_bytes(&mut net, LIVE), [Some(1), None, None, None, None]);
    net.reconnect();
    net.answer(uncommitted);
    net.destage(1);
    assert_eq!(located_bytes(&mut net, LIVE), [Some(1), Some(2), None, Some(3), None]);
    store(&mut net, 0, 512, 4);
    assert_eq!(located_bytes(&mut net, LIVE)[0], None, "a partial write goes to a mixed slot");
}

#[test]
fn the_locations_of_a_snapshot_never_lead_to_newer_data() {
    let mut net = stored();
    assert_eq!(located_bytes(&mut net, SNAPSHOT), [None; 5]);
    take_snapshot(&mut net);
    store(&mut net, BLOCK_BYTES, BLOCK_BYTES, 2);
    let unchanged = [Some(1), None, Some(1), Some(1), None];
    assert_eq!(located_bytes(&mut net, SNAPSHOT), unchanged, "INV-SNAP");

    // An overwrite of the whole chunk gives the snapshot a version of its own instead of packed blocks.
    let mut net = Net::new(&[LARGE, LARGE], 0);
    store(&mut net, 0, CHUNK_BYTES, 1);
    take_snapshot(&mut net);
    net.write(extent(0, CHUNK_BYTES), 3);
    assert_eq!(located_bytes(&mut net, SNAPSHOT), [None; 5], "the version has no slot yet");
    net.destage(1);
    assert_eq!(located_bytes(&mut net, SNAPSHOT), [Some(1); 5]);
    assert_eq!(located_bytes(&mut net, LIVE), [Some(3); 5]);
}

#[test]
fn an_inherited_block_has_no_location() {
    let mut net = Net::new(&[LARGE], 0);
    net.commit(|r| r.snapshots.origin = Origin::Clone { volume: VolumeId(9), snapshot: 9 });
    net.run_for(LEASE);
    assert_eq!(located_bytes(&mut net, LIVE), [None; 5]);
    store(&mut net, 0, CHUNK_BYTES, 2);
    assert_eq!(located_bytes(&mut net, LIVE), [Some(2); 5]);
}

#[test]
fn a_renewal_lists_a_released_slot_which_no_other_chunk_gets() {
    let mut net = stored();
    let first = locate(&mut net, first_chunk(LIVE));
    net.ask(Action::Zero { extent: extent(0, CHUNK_BYTES), discard: true });
    net.destage(1);
    let next = net.shard(1).store.contents.devices()[0].allocate().unwrap();
    assert_ne!(next, first.chunks[0].slot, "INV-LOCATION");
    let rpc::DeviceLease { device, releases, .. } = first.devices[0];
    let known = vec![rpc::KnownReleases { device, releases }];
    let second = locate(&mut net, rpc::LocateRequest { known, ..first_chunk(LIVE) });
    assert_eq!(second.devices[0].released, [first.chunks[0].slot]);
    assert!(second.devices[0].is_complete && second.chunks.is_empty());
}

#[test]
fn a_new_token_waits_for_the_lease_on_locations() {
    let mut net = stored();
    locate(&mut net, first_chunk(LIVE));
    net.commit(|record| record.token.0 += 1);
    net.run_for(LEASE / 2);
    assert!(!net.record.is_active(), "INV-FENCE");
    net.run_for(LEASE);
    assert!(net.record.is_active());
    net.record.token.0 -= 1;
    let reply = net.ask(Action::Locate(Box::new(first_chunk(LIVE))));
    assert!(matches!(reply, Reply::Refused(Refusal::Fenced(_))), "{reply:?}");
}

#[test]
fn a_primary_without_its_members_leases_grants_nothing() {
    let mut net = stored();
    net.cut_off(ServerId(1));
    net.stall(Duration::from_secs(2));
    let asked = net.post(Action::Locate(Box::new(first_chunk(LIVE))));
    assert!(net.answered().is_empty());
    net.reconnect();
    assert!(matches!(net.answer(asked), Reply::Located(_)));
}

#[test]
fn invalid_requests_and_a_drain_are_refused() {
    let mut net = stored();
    let is_refused = |net: &mut Net, chunks| {
        let request = rpc::LocateRequest { chunks, ..Default::default() };
        net.ask(Action::Locate(Box::new(request))) == Reply::Refused(Refusal::Invalid)
    };
    assert!(!is_refused(&mut net, vec![0]));
    for chunks in [vec![1_024], vec![u32::MAX], vec![0; CHUNKS_MAX + 1]] {
        assert!(is_refused(&mut net, chunks));
    }
    net.shard(1).store.contents.devices()[0].set_draining(true);
    assert!(is_refused(&mut net, vec![0]));
}

#[test]
fn reported_reads_count_as_usage_telemetry_heat_and_device_load() {
    let mut net = stored();
    let sample = |net: &mut Net| net.shard(1).with_stats(|s, cx| s.telemetry.sample(cx, &[]));
    sample(&mut net);
    let before = net.shard(1).store.contents.devices()[0].totals().operations;
    let read = rpc::DirectRead { offset: 0, bytes: 4096, micros: 90 };
    for _ in 0..10 {
        let mut reads = vec![read; 100];
        reads.push(rpc::DirectRead { bytes: u32::MAX, ..read });
        net.run_for(Duration::from_secs(1));
        locate(&mut net, rpc::LocateRequest { reads, ..Default::default() });
    }
    assert_eq!(sample(&mut net).clients[0].segments[0].read_bytes, 1_000 * 4096);
    let shard = net.shard(1);
    assert_eq!(shard.local.counters.direct_reads().load(Relaxed), 1_000);
    let usage = shard.local.counters.usage.counts().pop_first().unwrap().1;
    assert_eq!((usage.reads.ops, usage.reads.micros), (1_000, 90_000));
    assert!(shard.store.contents.devices()[0].totals().operations >= before + 1_000);
    let hot = shard.tiering.read_hot(SEGMENT, shard.local.now(), Duration::from_secs(5));
    assert!(hot.iter().eq([0]));
}

#[test]
fn a_shared_device_is_granted_only_while_no_read_waits_for_its_turn() {
    let (mut net, own, _) = contended(&[LARGE]);
    store(&mut net, 0, CHUNK_BYTES, 1);
    assert!(locate(&mut net, first_chunk(LIVE)).devices[0].is_shared);
    for number in 0..200 {
        own.send(&mut net, number, Action::Read { extent: extent(0, 128 << 10) });
    }
    own.replies(&mut net);
    let reply = locate(&mut net, first_chunk(LIVE));
    assert!(reply.devices.is_empty() && reply.chunks.is_empty());
    net.run_for(Duration::from_secs(7));
    assert!(!locate(&mut net, first_chunk(LIVE)).devices[0].is_shared);
}

#[test]
fn a_volume_whose_reads_have_waited_gets_a_share_if_it_accepts_one_and_has_no_slo() {
    let (mut net, own, _) = contended(&[LARGE]);
    store(&mut net, 0, CHUNK_BYTES, 1);
    for number in 0..200 {
        own.send(&mut net, number, Action::Read { extent: extent(0, 128 << 10) });
    }
    own.replies(&mut net);
    let granted_reads = |net: &mut Net, accepts| {
        let request = rpc::LocateRequest { accepts_share: Some(accepts), ..first_chunk(LIVE) };
        let reply = locate(net, request);
        assert!(reply.devices[0].is_shared && !reply.chunks.is_empty());
        reply.devices[0].share.expect("reads have waited").reads
    };
    assert_eq!(granted_reads(&mut net, false), 0);
    assert!(granted_reads(&mut net, true) > 0);

    let volume = SEGMENT.volume.0;
    let slo = rpc::VolumeShare { volume, weight: 100, p99_us: Some(1_000), ..Default::default() };
    let shares = rpc::VolumeShares { version: 1, volumes: vec![slo] };
    net.shard(1).command(ShardCommand::Shares(shares.into()));
    assert_eq!(granted_reads(&mut net, true), 0);
}

#[test]
fn a_neighbour_limits_direct_reads_only_while_it_reads() {
    let (mut net, own, neighbour) = contended(&[LARGE]);
    store(&mut net, 0, CHUNK_BYTES, 1);
    // The neighbour stays active, while its first read stops counting.
    for number in 1..=14 {
        neighbour.send(&mut net, number, write(0, 512, 1));
        assert!(matches!(neighbour.replies(&mut net)[..], [Reply::Done(_)]));
    }
    for number in 0..200 {
        own.send(&mut net, number, Action::Read { extent: extent(0, 128 << 10) });
    }
    own.replies(&mut net);
    assert!(net.shard(1).local.counters.sharing.delayed.load(Relaxed) > 0);
    let reply = locate(&mut net, first_chunk(LIVE));
    assert!(!reply.devices[0].is_shared && !reply.chunks.is_empty());

    neighbour.send(&mut net, 15, Action::Read { extent: extent(0, 512) });
    neighbour.replies(&mut net);
    assert!(locate(&mut net, first_chunk(LIVE)).devices.is_empty(), "INV-FAIR");
}

#[test]
fn a_clone_does_not_contend_with_its_own_reads_of_its_parent() {
    let direct = rpc::DirectRead { offset: 0, bytes: BLOCK_BYTES as u32, micros: 90 };
    let report = rpc::LocateRequest { reads: vec![direct], ..Default::default() };
    for read in [Action::Read { extent: extent(0, BLOCK_BYTES) }, Action::Locate(Box::new(report))]
    {
        for (clone, is_shared) in [(SEGMENT.volume.0, false), (0, true), (9, true)] {
            let (mut net, _, _) = contended(&[LARGE]);
            // The neighbour's first read stops counting.
            net.run_for(Duration::from_secs(7));
            store(&mut net, 0, BLOCK_BYTES, 1);
            let parent = Session::connect_for(&mut net, NEIGHBOUR, clone);
            parent.send(&mut net, 1, read.clone());
            assert!(matches!(parent.replies(&mut net)[..], [Reply::Data(_) | Reply::Located(_)]));
            let reply = locate(&mut net, first_chunk(LIVE));
            assert_eq!(reply.devices[0].is_shared, is_shared, "{read:?} for clone {clone}");
        }
    }
}

#[test]
fn an_overwrite_in_place_waits_for_the_lease_of_a_snapshots_reader() {
    let mut net = stored();
    take_snapshot(&mut net);
    let time = std::sync::Arc::clone(&net.shard(1).store.contents.store.time);
    let leased_until = time.now() + LEASE;
    let first = locate(&mut net, first_chunk(SNAPSHOT));
    net.write(extent(0, BLOCK_BYTES), 2);
    net.destage(1);
    assert!(time.now() >= leased_until, "INV-LOCATION");
    let rpc::DeviceLease { device, releases, .. } = first.devices[0];
    let known = vec![rpc::KnownReleases { device, releases }];
    let second = locate(&mut net, rpc::LocateRequest { known, ..first_chunk(SNAPSHOT) });
    assert!(second.devices[0].released.contains(&first.chunks[0].slot));
    assert!(second.chunks.is_empty(), "the next overwrite would wait again");
}
