//! Replication between shards.

use std::{rc::Rc, time::Duration};

use tidewater_proto::{
    aligned::AlignedBuf,
    entry::{Change, Entry, Payload},
    frame::Frame,
    geometry::{CHUNK_BYTES, Extent, PAYLOAD_BYTES_MAX},
    ids::{CopyId, Position, ReplicaId, Sequence, ServerId, Token},
    locations::SLOTS_FILE,
    peer::{Action, Envelope, FromPrimary, Refusal, Reply},
    record::SetChange,
    rpc,
};

use super::net::{Net, SEGMENT, SEGMENT_BYTES, damaged, extent, member};
use crate::{
    shard::{Lane, PeerShard, ShardCommand, SimOutlet, TICK},
    store::{
        ChunkImage,
        disk::{Disk as _, Keep, Mode},
    },
};

const LARGE: u64 = 256 << 20;
/// Has room, but no ample room, when a member of 24 MiB is full. The primary then refuses writes instead of evicting that member.
const MEDIUM: u64 = 36 << 20;

fn done(reply: &Reply) -> bool {
    matches!(reply, Reply::Done(_))
}

/// Runs a mixed workload and returns the bytes of all delivered frames.
fn script() -> Vec<u8> {
    let mut net = Net::new(&[LARGE, LARGE, LARGE], 0);
    assert!(done(&net.write(extent(512, 8192), 1)));
    assert!(done(&net.write(extent(CHUNK_BYTES - 512, 1024), 2)));
    net.destage(1);
    assert_eq!(net.read(extent(CHUNK_BYTES - 1024, 2048))[512..1536], [2; 1024]);
    net.stop(ServerId(3));
    net.await_proposal(SetChange::Remove { replica: ReplicaId(3) });
    net.commit(|r| {
        r.epoch = r.epoch.next();
        r.members.pop();
    });
    assert!(done(&net.write(extent(0, 4096), 3)));
    assert_eq!(net.read(extent(0, 4096)), [3; 4096]);
    net.start(ServerId(2));
    std::mem::take(&mut net.history)
}

#[test]
fn a_write_is_on_every_server_and_read_back() {
    let mut net = Net::new(&[LARGE, LARGE, LARGE], 0);
    assert!(done(&net.write(extent(4096, 12_288), 7)));
    net.run_for(Duration::from_millis(300));
    for server in 1..=3 {
        assert_eq!(net.content(server, extent(4096, 12_288)), [7; 12_288], "server {server}");
    }
    assert_eq!(net.read(extent(0, 8192))[4096..], [7; 4096]);
}

#[test]
fn acknowledged_writes_survive_a_restart_of_all_servers() {
    let mut net = Net::new(&[LARGE, LARGE], 0);
    assert!(done(&net.write(extent(0, 16_384), 5)));
    for server in [1, 2] {
        net.stop(ServerId(server));
    }
    for server in [1, 2] {
        net.start(ServerId(server));
    }
    net.commit(|r| r.epoch = r.epoch.next());
    net.run_for(Duration::from_secs(2));
    assert_eq!(net.read(extent(0, 16_384)), [5; 16_384]);
}

/// Whether a sector in the first eight slots of a device is filled with `byte`.
fn has_sector(net: &Net, server: ServerId, byte: u8) -> bool {
    let file = net.device(server).open(SLOTS_FILE, Mode::Direct).expect("opens");
    let mut slots = AlignedBuf::zeroed(8 * CHUNK_BYTES as usize);
    file.read_at(CHUNK_BYTES, &mut slots).expect("readable");
    slots.chunks(512).any(|sector| *sector == [byte; 512])
}

/// The primary overwrites full blocks in place, so only its journal can restore a torn one. The secondaries use a mixed slot.
#[test]
fn acknowledged_writes_survive_a_power_cut_of_all_servers_during_a_destage_round() {
    const BYTES: usize = 16_384;
    let servers = [1, 2, 3].map(ServerId);
    let start_of = |chunk: usize| extent(chunk as u64 * CHUNK_BYTES, BYTES as u64);
    // A round saves its commit point. It then writes, syncs and commits each of the two chunks, and saves its checkpoint.
    // Operation 2 is thus the first slot write, and operation 8 ends the round of a secondary.
    for (operation, keep) in (2..=8).zip([Keep::Half, Keep::All].into_iter().cycle()) {
        println!("power cut at operation {operation}, keeping {keep:?}");
        let mut net = Net::new(&[LARGE; 3], 0);
        let mut expected = [vec![1; BYTES], vec![1; BYTES]];
        assert!(done(&net.write(start_of(0), 1)) && done(&net.write(start_of(1), 1)));
        net.run_for(Duration::from_millis(300));
        (1..=3).for_each(|server| net.destage(server));
        for (chunk, at, len) in [(0_usize, 0_usize, 4096_usize), (0, 8192, 4096), (1, 512, 1024)] {
            let overwritten = extent(start_of(chunk).offset() + at as u64, len as u64);
            assert!(done(&net.write(overwritten, 2)));
            expected[chunk][at..at + len].fill(2);
            assert!(net.read(start_of(chunk)) == expected[chunk]);
        }
        // The secondaries learn of the last commit.
        net.run_for(Duration::from_millis(300));

        for server in servers {
            assert!(!has_sector(&net, server, 2), "{server} has destaged the overwrites early");
            net.cut_power_in_round(server, operation, keep);
            assert!(has_sector(&net, server, 2), "the round of {server} has written nothing");
        }
        for server in servers {
            net.start(server);
        }
        net.commit(|r| r.epoch = r.epoch.next());
        net.run_for(Duration::from_secs(2));

        // The replicas are read first, because a client's read would repair a corrupt block.
        for stage in ["after the restart", "after the next round"] {
            for server in 1..=3 {
                for (chunk, bytes) in expected.iter().enumerate() {
                    let found = net.content(server, start_of(chunk));
                    assert!(found == *bytes, "chunk {chunk} of server {server} {stage}");
                }
                net.destage(server);
            }
        }
        for (chunk, bytes) in expected.iter().enumerate() {
            assert!(net.read(start_of(chunk)) == *bytes, "chunk {chunk}");
        }
    }
}

#[test]
fn data_corrupted_in_transit_to_a_member_is_resent() {
    let mut net = Net::new(&[LARGE, LARGE, LARGE], 0);
    net.damage(ServerId(2));
    assert!(done(&net.write(extent(4096, 8192), 7)));
    net.run_for(Duration::from_millis(300));
    assert_eq!(net.content(2, extent(4096, 8192)), [7; 8192]);
    assert_eq!(net.proposals, [], "it stays a member");
}

#[test]
fn rule_1_a_request_that_is_damaged_or_out_of_bounds_is_refused_and_changes_nothing() {
    let mut net = Net::new(&[LARGE], 0);
    let block = extent(0, 4096);
    let good = || Payload::new(block, vec![1; 4096].into());
    let bad = || Payload { data: damaged(&good().data), ..good() };
    assert!(done(&net.write(block, 9)));
    let outside = Extent::new(SEGMENT_BYTES - 4096, 8192, 2 * SEGMENT_BYTES).expect("valid");
    let long = extent(0, PAYLOAD_BYTES_MAX + 4096);
    for (action, refusal) in [
        (Action::Write { extent: block, data: bad() }, Refusal::BadSum),
        (Action::Compare { extent: block, expect: bad(), data: good() }, Refusal::BadSum),
        (Action::Compare { extent: block, expect: good(), data: bad() }, Refusal::BadSum),
        (
            Action::Write { extent: outside, data: Payload::new(outside, vec![1; 8192].into()) },
            Refusal::Invalid,
        ),
        (Action::Zero { extent: outside, discard: true }, Refusal::Invalid),
        (Action::Extents { extent: outside }, Refusal::Invalid),
        (Action::Read { extent: outside }, Refusal::Invalid),
        (Action::Read { extent: long }, Refusal::Invalid),
    ] {
        let output = format!("{action:?}").chars().take(60).collect::<String>();
        assert_eq!(net.ask(action), Reply::Refused(refusal), "{output}");
    }
    assert_eq!(net.read(block), [9; 4096]);
}

/// Accepting the message would create catalog rows for impossible chunks, and reading those would crash the
/// shard.
#[test]
fn rule_1_a_write_of_an_older_epoch_is_served_only_within_the_primarys_term() {
    let mut net = Net::new(&[LARGE, LARGE, LARGE], 0);
    let block = extent(0, 4096);
    assert!(done(&net.write(block, 1)));
    let first = net.record.epoch;
    let ask_in_first_epoch = |net: &mut Net, action| {
        let current = std::mem::replace(&mut net.record.epoch, first);
        let number = net.post(action);
        net.record.epoch = current;
        net.answer(number)
    };
    let write =
        |byte| Action::Write { extent: block, data: Payload::new(block, vec![byte; 4096].into()) };
    let is_redirect = |reply| matches!(reply, Reply::Refused(Refusal::WrongEpoch(_)));

    net.commit(|record| {
        record.epoch = record.epoch.next();
        record.members.pop();
    });
    assert!(done(&ask_in_first_epoch(&mut net, write(2))));
    assert!(is_redirect(ask_in_first_epoch(&mut net, Action::Read { extent: block })));

    // The other primary could have answered a retry of the write, so the original must not run afterwards.
    for primary in [2, 1] {
        net.commit(|record| {
            record.epoch = record.epoch.next();
            record.primary = ReplicaId(primary);
        });
        net.run_for(Duration::from_secs(2));
    }
    assert!(is_redirect(ask_in_first_epoch(&mut net, write(3))));
    assert_eq!(net.read(block), [2; 4096]);
}

#[test]
fn a_client_gets_notices_only_while_its_frame_makes_slow_progress() {
    let mut net = Net::new(&[LARGE, LARGE, LARGE], 0);
    let outlet = Rc::new(SimOutlet::default());
    let client = net.shard(1).client_connected(&rpc::HelloClient::default(), outlet);
    for (after_ms, received_kib, is_noticed) in
        [(500, 0, false), (50, 128, false), (200, 256, true), (500, 260, false), (50, 320, true)]
    {
        net.run_for(Duration::from_millis(after_ms));
        let notice = net.shard(1).client_progress(&client, received_kib << 10, received_kib == 0);
        assert_eq!(notice.is_some(), is_noticed, "at {received_kib} KiB");
    }
}

#[test]
fn a_peer_that_addresses_data_outside_the_segment_is_disconnected() {
    let mut net = Net::new(&[LARGE, LARGE], 0);
    assert!(done(&net.write(extent(0, 4096), 9)));
    let epoch = net.shard(2).copies().next().expect("it has one").promised();
    let copy = CopyId(1);
    let previous = Position::default();
    let have = Sequence(0);
    let chunk = (SEGMENT_BYTES / CHUNK_BYTES) as u32;
    let outside = Extent::new(SEGMENT_BYTES, 4096, 2 * SEGMENT_BYTES).expect("valid");
    let entry = Entry {
        position: Position { epoch, sequence: Sequence(1) },
        token: Token(0),
        op: None,
        lowest_open: 0,
        change: Change::Zero { extent: outside, discard: true },
    };
    for message in [
        FromPrimary::Append { previous, entry, commit: Sequence(1), copy },
        FromPrimary::CopyBegin { copy, at: previous, have, live: vec![chunk], follow: vec![] },
        FromPrimary::CopyChunk { copy, chunk, changed: have, at: have, image: None },
    ] {
        let from = ReplicaId(1);
        let to = ReplicaId(2);
        let frame =
            Frame::Peer(Envelope { segment: SEGMENT, from, to, epoch, message: message.into() });
        let peer = PeerShard { server: ServerId(1), shard: 0 };
        let connection = net.shard(2).peer_connected(peer, Lane::Prompt);
        assert!(!net.shard(2).peer_frame(peer, connection, frame.clone()), "{frame:?}");
    }
}

/// While a shard's thread blocks on a disk, peer replies queue in its sockets.
#[test]
fn a_stalled_shard_reads_peer_messages_before_timing_out_its_peers() {
    let mut net = Net::new(&[LARGE, LARGE, LARGE], 0);
    net.stall(Duration::from_secs(5));
    net.run_for(Duration::from_secs(2));
    assert_eq!(net.proposals, []);
    net.cut_off(ServerId(3));
    net.await_proposal(SetChange::Remove { replica: ReplicaId(3) });
}

#[test]
fn a_saturated_link_does_not_excuse_a_replica_that_its_shard_lacks() {
    let mut net = Net::new(&[LARGE, LARGE, LARGE], 1);
    // Only the primary gets the record with the learner. The spare has a link for another reason.
    let mut record = net.record.clone();
    record.revision.0 += 1;
    record.learners.push(member(3));
    net.stop(ServerId(3));
    net.start(ServerId(3));
    net.shard(3).peers.connect_to(&record, ServerId(3));
    net.shard(1).command(ShardCommand::Record(record.clone()));
    net.record = record;
    let spare = PeerShard { server: ServerId(3), shard: 0 };
    let is_found = |&tick: &u32| {
        let received = tick as usize * tidewater_proto::link::PROGRESS_BYTES;
        net.shard(1).peer_progress(spare, received, false);
        net.run_for(TICK);
        net.proposals.contains(&SetChange::Remove { replica: ReplicaId(3) })
    };
    let ticks = (1..200).find(is_found).expect("the learner is removed");
    assert!((600..=1_000).contains(&(TICK * ticks).as_millis()), "after {ticks} ticks");
}

#[test]
fn rule_6_a_read_after_lease_expiry_waits_for_renewal() {
    let mut net = Net::new(&[LARGE, LARGE, LARGE], 0);
    let block = extent(0, 4096);
    assert!(done(&net.write(block, 9)));
    net.run_for(Duration::from_millis(300));
    net.cut_off(ServerId(1));
    // Advance the clock without a tick, so that the shard's last observed time is stale.
    net.stall(Duration::from_secs(2));
    let read = net.post(Action::Read { extent: block });
    assert!(net.answered().is_empty());
    net.reconnect();
    assert!(matches!(net.answer(read), Reply::Data(_)));
}

/// One acknowledgement releases both a compare-and-write, which completes synchronously, and a write waiting
/// for space.
#[test]
fn entries_that_are_sequenced_together_are_in_the_journal_in_their_order() {
    // Room for two new chunks at a time.
    let mut net = Net::new(&[SEGMENT_BYTES; 3], 0);
    let block = |chunk: u64| extent(chunk * CHUNK_BYTES, 4096);
    let bytes = |extent, byte| Payload::new(extent, vec![byte; 4096].into());
    let mut asked: Vec<_> = (0..3)
        .map(|chunk| {
            let extent = block(chunk);
            net.post(Action::Write { extent, data: bytes(extent, 1) })
        })
        .collect();
    let extent = block(0);
    let expect = bytes(extent, 1);
    let data = bytes(extent, 2);
    asked.push(net.post(Action::Compare { extent, expect, data }));
    assert!(net.answered().into_iter().eq(asked));
    assert!(done(&net.write(block(1), 3)));
    net.stop(ServerId(1));
    net.start(ServerId(1));
    assert!(net.shard(1).replicas.owned.contains_key(&ReplicaId(1)), "an entry is missing");
}

#[test]
fn an_image_waiting_for_space_is_not_overwritten_by_entries_it_includes() {
    const LAST: u64 = 10;
    let mut net = Net::new(&[LARGE, LARGE, 8 * CHUNK_BYTES], 1);
    let chunk = |number: u64| extent(number * CHUNK_BYTES, CHUNK_BYTES);
    let block = |number: u64| extent(number * CHUNK_BYTES + 8192, 4096);
    for number in 0..=LAST {
        assert!(done(&net.write(block(number), 1)));
    }
    // Destaging drops these writes from the log.
    net.destage(1);
    net.commit(|r| r.learners.push(member(3)));
    net.run_for(Duration::from_secs(1));
    let discard = |number| Action::Zero { extent: chunk(number), discard: true };
    // The last chunk has not been read yet. It is sent once the learner has space for another chunk.
    assert!(done(&net.ask(discard(LAST))) && done(&net.write(block(LAST), 2)));
    assert!(done(&net.ask(discard(0))) && done(&net.ask(discard(1))));
    net.run_for(Duration::from_secs(1));
    assert!(
        net.shard(3).transfers.unplaced.iter().any(|(.., image)| u64::from(image.chunk) == LAST),
        "it waits"
    );
    assert!(done(&net.write(block(2), 3)));
    for number in 3..9 {
        assert!(done(&net.ask(discard(number))));
    }
    net.await_proposal(SetChange::Promote { replica: ReplicaId(3) });
    assert!(net.content(3, chunk(LAST)) == net.content(1, chunk(LAST)));
}

#[test]
fn an_image_that_needs_no_space_does_not_wait_behind_one_that_does() {
    let mut net = Net::new(&[LARGE, LARGE, 8 * CHUNK_BYTES], 1);
    for chunk in 0..=10 {
        assert!(done(&net.write(extent(chunk * CHUNK_BYTES, 4096), 1)));
    }
    net.destage(1);
    net.commit(|r| r.learners.push(member(3)));
    net.run_for(Duration::from_secs(1));
    let shard = net.shard(3);
    assert!(!shard.transfers.unplaced.is_empty(), "there is no space for all");
    // A replica of another segment.
    let other = ReplicaId(103);
    let hole = ChunkImage { chunk: 0, changed: Sequence(1), image: None };
    shard.transfers.unplaced.push_back((other, CopyId::NONE, hole));
    shard.transfer_handler().place_chunks();
    assert!(shard.transfers.unplaced.iter().all(|(id, ..)| *id != other));
}

#[test]
fn the_same_steps_send_the_same_bytes() {
    let first = script();
    let second = script();
    assert!(!first.is_empty());
    assert_eq!(first.len(), second.len());
    assert!(first == second, "the shard is not deterministic");
}

#[test]
fn a_learner_catches_up_completely_during_client_writes() {
    let mut net = Net::new(&[LARGE, LARGE, LARGE], 1);
    for chunk in 0..32 {
        assert!(done(&net.write(extent(chunk * CHUNK_BYTES, 4096), 1)));
    }
    net.destage(1);
    net.commit(|r| r.learners.push(member(3)));
    for round in 2..=40 {
        for chunk in 0..40 {
            let at = chunk * CHUNK_BYTES + u64::from(round) * 512;
            assert!(done(&net.write(extent(at, 1024), round)));
        }
        if round % 5 == 0 {
            net.destage(1);
        }
        net.run_for(Duration::from_millis(25));
    }
    net.await_proposal(SetChange::Promote { replica: ReplicaId(3) });
    net.run_for(Duration::from_millis(300));
    for chunk in 0..40 {
        let all = extent(chunk * CHUNK_BYTES, CHUNK_BYTES);
        assert!(net.content(1, all) == net.content(3, all), "chunk {chunk} differs");
    }
}

#[test]
fn a_discarded_chunk_does_not_reappear_on_a_learner_after_later_writes() {
    let mut net = Net::new(&[LARGE, LARGE, LARGE], 0);
    for chunk in 0..3 {
        assert!(done(&net.write(extent(chunk * CHUNK_BYTES, CHUNK_BYTES), 1)));
    }
    net.run_for(Duration::from_millis(300));
    for server in 1..=3 {
        net.destage(server);
    }
    net.stop(ServerId(3));
    net.commit(|r| {
        r.epoch = r.epoch.next();
        r.members.pop();
    });
    // Discard a chunk while server 3 is offline, and drop the discard from the log.
    let chunk = extent(CHUNK_BYTES, CHUNK_BYTES);
    assert!(done(&net.ask(Action::Zero { extent: chunk, discard: true })));
    assert!(done(&net.write(extent(2 * CHUNK_BYTES, 4096), 2)));
    net.run_for(Duration::from_millis(300));
    net.destage(1);
    net.start(ServerId(3));
    let mut back = member(3);
    back.fresh = false;
    net.commit(|r| r.learners.push(back));
    // Write to the chunk again before the transfer completes.
    assert!(done(&net.write(extent(CHUNK_BYTES + 8192, 4096), 3)));
    net.await_proposal(SetChange::Promote { replica: ReplicaId(3) });
    net.run_for(Duration::from_millis(300));
    for chunk in 0..3 {
        let all = extent(chunk * CHUNK_BYTES, CHUNK_BYTES);
        assert!(net.content(1, all) == net.content(3, all), "chunk {chunk} differs");
    }
}

/// A segment whose members are offline must leave journal space for the shard's other segments.
#[test]
fn a_segment_that_commits_nothing_does_not_get_all_of_the_journal() {
    let mut net = Net::new(&[LARGE, LARGE, LARGE], 0);
    net.cut_off(ServerId(1));
    for piece in 0..60 {
        // A write of whole blocks would bypass the journal.
        let extent = extent(piece * CHUNK_BYTES, CHUNK_BYTES / 2 - 512);
        let data = Payload::new(extent, vec![1; extent.len() as usize].into());
        net.post(Action::Write { extent, data });
        if piece % 10 == 9 {
            net.run_for(Duration::from_millis(100));
        }
        assert!(
            net.shard(1).store.backpressure().room(),
            "there is no room for others after {piece} writes"
        );
    }
}

/// The member has freed chunks that are still allocated on the primary, and the space has been reused.
#[test]
fn a_member_without_space_for_the_primarys_chunks_is_proposed_for_removal() {
    let mut net = Net::new(&[LARGE, 24 << 20], 0);
    let block = |chunk: u64, at: u64, len: u64| extent(chunk * CHUNK_BYTES + at, len);
    let fill = |net: &mut Net, from: u64| {
        let fits = |chunk: &u64| {
            let reply = net.write(block(*chunk, 0, 8192), 1);
            net.run_for(Duration::from_millis(250));
            let is_full = matches!(reply, Reply::Refused(Refusal::NoSpace | Refusal::Busy));
            assert!(done(&reply) || is_full, "{reply:?}");
            done(&reply)
        };
        (from..SEGMENT_BYTES / CHUNK_BYTES).take_while(fits).count() as u64
    };
    let first = fill(&mut net, 0);
    net.destage(1);
    for chunk in 0..4 {
        for at in [0, 4096] {
            let discard = Action::Zero { extent: block(chunk, at, 4096), discard: true };
            assert!(done(&net.ask(discard)));
        }
    }
    net.run_for(Duration::from_millis(500));
    assert!(fill(&mut net, first) > 0, "the member has given them back");
    // The refused writes have proposed an eviction. The next proposal must come from the stalled replication.
    net.proposals.clear();
    for chunk in 0..4 {
        let extent = block(chunk, 0, 4096);
        let data = Payload::new(extent, vec![2; 4096].into());
        net.post(Action::Write { extent, data });
    }
    net.run_for(Duration::from_secs(50));
    net.await_proposal(SetChange::Remove { replica: ReplicaId(2) });
}

#[test]
fn a_member_with_a_small_device_blocks_only_writes_to_new_chunks() {
    const SMALL: u64 = 24 << 20;
    let mut net = Net::new(&[MEDIUM, SMALL], 0);
    let chunk = |n: u64| extent(n * CHUNK_BYTES, CHUNK_BYTES);
    let mut written = 0;
    let refused = loop {
        match net.write(chunk(written), 1) {
            Reply::Done(_) => written += 1,
            other => break other,
        }
        net.run_for(Duration::from_millis(25));
    };
    assert_eq!(refused, Reply::Refused(Refusal::NoSpace));
    assert!((16..24).contains(&written), "{written} chunks fitted into 24");
    for n in 0..written {
        assert!(done(&net.write(extent(n * CHUNK_BYTES + 512, 1024), 2)), "chunk {n}");
        net.destage(2);
    }
    for n in 0..4 {
        assert!(done(&net.ask(Action::Zero { extent: chunk(n), discard: true })));
    }
    net.run_for(Duration::from_millis(500));
    for n in 0..4 {
        let reply = net.write(chunk(written + n), 3);
        assert!(done(&reply), "space of chunk {n} was given back: {reply:?}");
        net.run_for(Duration::from_millis(250));
    }
    assert_eq!(net.write(chunk(written + 5), 4), Reply::Refused(Refusal::NoSpace));
    // Zeroing part of a hole allocates nothing, so a later write still needs space.
    for bytes in [4096, 512] {
        let part = extent((written + 5) * CHUNK_BYTES, bytes);
        assert!(done(&net.ask(Action::Zero { extent: part, discard: true })));
        assert_eq!(net.write(part, 4), Reply::Refused(Refusal::NoSpace));
    }
    assert!(written + 5 < SEGMENT_BYTES / CHUNK_BYTES);
    assert_eq!(net.read(extent(5 * CHUNK_BYTES, 1024))[512..], [2; 512]);
}

#[test]
fn a_chunk_trimmed_in_pieces_is_freed_while_the_cluster_is_idle() {
    let mut net = Net::new(&[LARGE, LARGE], 0);
    assert!(done(&net.write(extent(0, 8192), 1)));
    net.run_for(Duration::from_secs(1));
    net.destage(1);
    net.destage(2);
    let free = |net: &mut Net| [1, 2].map(|id| net.shard(id).store.contents.devices()[0].room().0);
    assert_eq!(free(&mut net), [255; 2]);
    for at in [0, 4096] {
        assert!(done(&net.ask(Action::Zero { extent: extent(at, 4096), discard: true })));
    }
    net.run_for(Duration::from_secs(10));
    assert_eq!(free(&mut net), [256; 2]);
}
