//! Replica lifecycle: deletion, reports to a restored cluster, and loss.

use std::rc::Rc;

use tidewater_proto::{
    frame::Frame,
    geometry::CHUNK_BYTES,
    ids::{Epoch, Position, ReplicaId, Sequence, ServerId, Token},
    peer::{Envelope, FromPrimary, Past, PeerMessage, Reply, ToPrimary},
    record::{SALVAGED, SetChange},
};
use tokio::sync::oneshot;

use super::{
    net::{Net, SEGMENT, extent, member},
    stream::{noise, write},
};
use crate::{
    shard::{Lane, PeerShard, ShardCommand, SimOutlet, replicas::lost_at_start},
    store::Recovered,
};

const LARGE: u64 = 256 << 20;
const BYTES: u64 = 16_384;

fn written() -> Net {
    let mut net = Net::new(&[LARGE, LARGE, LARGE], 0);
    assert!(matches!(net.write(extent(0, BYTES), 5), Reply::Done(_)));
    net.run_for(std::time::Duration::from_millis(300));
    net
}

fn has_data(net: &mut Net, server: u64) -> bool {
    net.destage(server);
    net.shard(server).replicas.owned.contains_key(&ReplicaId(server))
        && net.content(server, extent(0, BYTES)) == [5; BYTES as usize]
}

#[test]
fn a_replica_is_deleted_only_when_its_id_is_retired() {
    let mut net = written();
    // The record disappears, as when a watch restarts against metadata that has lost it.
    net.shard(3).command(ShardCommand::Gone(SEGMENT));
    net.settle();
    assert!(has_data(&mut net, 3), "a replica without a record was deleted");
    // The record lists the replica as neither a member nor retired.
    net.commit(|r| {
        r.epoch = r.epoch.next();
        r.members.pop();
    });
    assert!(has_data(&mut net, 3), "a replica that left the set was deleted");
    // Another id of the same segment is retired.
    net.shard(3).command(ShardCommand::Retired(SEGMENT, ReplicaId(9)));
    net.settle();
    assert!(has_data(&mut net, 3), "another replica was retired");
    net.stop(ServerId(3));
    net.start(ServerId(3));
    assert!(has_data(&mut net, 3), "it was gone after a restart");
    net.commit(|r| r.retired.push(member(3)));
    net.settle();
    assert!(
        !net.shard(3).replicas.owned.contains_key(&ReplicaId(3)),
        "a retired replica was not deleted"
    );
    let deleted = [9, 3].map(|id| (SEGMENT, ReplicaId(id)));
    assert_eq!(net.deleted, deleted, "a retired replica is reported as deleted even if absent");
    net.stop(ServerId(3));
    net.start(ServerId(3));
    assert!(
        !net.shard(3).replicas.owned.contains_key(&ReplicaId(3)),
        "the deleted replica was recreated"
    );
}

/// A purged volume may have thousands of replicas, and writes would queue behind their deletion.
#[test]
fn retired_replicas_are_deleted_one_after_the_other() {
    let mut net = Net::new(&[LARGE, LARGE, LARGE], 0);
    let shard = net.shard(3);
    for id in (11..=15).chain([13]) {
        shard.command(ShardCommand::Retired(SEGMENT, ReplicaId(id)));
    }
    assert_eq!(
        (shard.replicas.deleting, shard.replicas.retired.len()),
        (Some((ReplicaId(11), SEGMENT)), 4)
    );
    net.run_for(std::time::Duration::from_millis(300));
    assert_eq!(net.deleted, [11, 12, 13, 14, 15].map(|id| (SEGMENT, ReplicaId(id))));
}

/// The cluster is restored from a backup taken before the replica was retired.
#[test]
fn a_replica_reported_after_a_restore_survives_an_earlier_deletion_order() {
    let mut net = written();
    let (answer, mut reported) = oneshot::channel();
    let shard = net.shard(3);
    for id in [9, 3] {
        shard.command(ShardCommand::Retired(SEGMENT, ReplicaId(id)));
    }
    shard.command(ShardCommand::TellCopies(answer));
    assert_eq!(reported.try_recv().expect("answered").len(), 1);
    net.run_for(std::time::Duration::from_millis(300));
    assert!(has_data(&mut net, 3));
}

/// The reported position keeps a restored cluster from choosing an older replica without an operator's
/// consent.
#[test]
fn a_lost_replica_reports_its_commit_point_as_its_last_position() {
    let at = |sequence| Position { epoch: Epoch(2), sequence: Sequence(sequence) };
    let found = |commit| Recovered {
        replica: ReplicaId(1),
        segment: SEGMENT,
        epoch: Epoch(3),
        token: Token(1),
        base: at(5),
        applied: Past::default(),
        entries: Vec::new(),
        commit: Sequence(commit),
        copying: None,
        lacks: Vec::new(),
        damaged: true,
        left: None,
    };
    assert_eq!(lost_at_start(&found(5)).last, at(5));
    let beyond = Position { epoch: Epoch(3), sequence: Sequence(9) };
    assert_eq!(lost_at_start(&found(9)).last, beyond, "what is missing was there");
}

/// Returns server 3's replies when the primary on server 1 queries replica `to`.
fn asked(net: &mut Net, to: ReplicaId) -> Vec<PeerMessage<tidewater_proto::entry::Payload>> {
    let peer = PeerShard { server: ServerId(1), shard: 0 };
    let outlet = SimOutlet::default();
    let connection = net.shard(3).peer_connected(peer, Lane::Prompt);
    net.shard(3).link_up(peer, Lane::Prompt, Rc::new(outlet.clone()));
    let epoch = net.record.epoch;
    let message = FromPrimary::Query.into();
    let query = Envelope { segment: SEGMENT, from: ReplicaId(1), to, epoch, message };
    assert!(net.shard(3).peer_frame(peer, connection, Frame::Peer(query)), "kept");
    net.shard(3).end_turn();
    let mut answers = Vec::new();
    while let Some(frame) = outlet.take() {
        if let Frame::Peer(wire) = frame {
            assert_eq!((wire.from, wire.to), (to, ReplicaId(1)));
            answers.push(wire.message);
        }
    }
    answers
}

#[test]
fn a_server_reports_a_missing_replica_as_lost_only_if_it_should_hold_it() {
    let lost: PeerMessage<_> = ToPrimary::Lost { partly: false }.into();
    let mut net = written();
    assert!(!asked(&mut net, ReplicaId(3)).contains(&lost), "it has the copy");
    net.stop(ServerId(3));
    net.forget(ServerId(3));
    net.start(ServerId(3));
    // Without the record, the server cannot know that a replica is missing.
    assert_eq!(asked(&mut net, ReplicaId(3)), []);
    // The record says that the replica already existed, so it must not be created empty.
    net.commit(|r| r.members[2].fresh = false);
    assert_eq!(asked(&mut net, ReplicaId(3)), std::slice::from_ref(&lost));
    assert_eq!(asked(&mut net, ReplicaId(9)), [], "the replica belongs to another server");
    assert!(net.shard(3).replicas.owned.is_empty(), "the lost replica was recreated empty");
    net.await_proposal(SetChange::Lost { replica: ReplicaId(3) });
}

/// Server 4 has just become a learner of four chunks. They are incompressible,
/// so that their images cross the connection in full.
fn learning_whole_images() -> Net {
    let mut net = Net::new(&[LARGE; 4], 1);
    for chunk in 0..4 {
        write(&mut net, chunk.into(), noise(chunk));
    }
    net.commit(|r| r.learners.push(member(4)));
    net
}

fn assert_learned(net: &mut Net) {
    for chunk in 0..4 {
        let whole = extent(chunk * CHUNK_BYTES, CHUNK_BYTES);
        assert!(net.content(4, whole) == net.content(1, whole), "chunk {chunk} differs");
    }
}

#[test]
fn a_transfer_falls_back_to_the_other_connection_after_a_disconnect() {
    let mut net = learning_whole_images();
    net.lose_image(1, 4);
    net.await_proposal(SetChange::Promote { replica: ReplicaId(4) });
    assert_learned(&mut net);
}

#[test]
fn entries_do_not_overtake_images_when_the_connection_for_transfers_is_back() {
    let mut net = learning_whole_images();
    net.lose_image(1, 4);
    net.pass_image(1, 4);
    assert!(matches!(net.write(extent(0, BYTES), 6), Reply::Done(_)));
    net.run_for(std::time::Duration::from_millis(200));
    net.reconnect();
    net.await_proposal(SetChange::Promote { replica: ReplicaId(4) });
    assert_eq!(net.content(4, extent(0, BYTES)), [6; BYTES as usize]);
    assert_learned(&mut net);
}

/// Server 3 has three chunks in its slots and a little of three others in its journal.
fn destaged() -> Net {
    let mut net = Net::new(&[LARGE, LARGE, LARGE], 0);
    for chunk in [0, 9, 10] {
        assert!(matches!(net.write(extent(chunk * CHUNK_BYTES, BYTES), 5), Reply::Done(_)));
    }
    net.run_for(std::time::Duration::from_millis(300));
    net.destage(3);
    for byte in 6..9 {
        let extent = extent((u64::from(byte) - 4) * CHUNK_BYTES, BYTES);
        assert!(matches!(net.write(extent, byte), Reply::Done(_)));
    }
    net.stop(ServerId(3));
    net
}

/// Starts server 3 with a damaged replica and returns the number of chunks transferred to rebuild it.
fn caught_up(net: &mut Net) -> u64 {
    net.start(ServerId(3));
    net.commit(|_| {});
    let damaged = ReplicaId(3);
    assert!(
        !net.shard(3).replicas.owned.contains_key(&damaged),
        "a member without all it acknowledged"
    );
    net.await_proposal(SetChange::Damaged { replica: damaged });
    net.commit(|r| {
        r.epoch = r.epoch.next();
        r.former.extend(r.members.pop());
    });
    net.run_for(std::time::Duration::from_millis(300));
    assert!(
        !net.shard(3).replicas.owned.contains_key(&damaged),
        "an operator may need it as it is"
    );
    net.commit(|r| r.learners.extend(r.former.pop()));
    assert!(net.shard(3).replicas.owned[&damaged].replica.is_being_filled());
    net.await_proposal(SetChange::Promote { replica: damaged });
    for (chunk, byte) in [(0, 5), (2, 6), (3, 7), (4, 8), (9, 5), (10, 5)] {
        let extent = extent(chunk * CHUNK_BYTES, BYTES);
        assert_eq!(net.content(3, extent), vec![byte; BYTES as usize], "chunk {chunk}");
    }
    let totals = net.shard(1).streams.sender.report(&[damaged.0]);
    let saved = totals.zero_bytes + totals.deduplicated_bytes + totals.compressed_bytes;
    (totals.sent_bytes + saved) / CHUNK_BYTES
}

#[test]
fn journal_corruption_loses_only_entries_since_the_last_destage() {
    let mut net = destaged();
    net.corrupt_journal(ServerId(3), 7);
    assert_eq!(caught_up(&mut net), 3);
}

#[test]
fn corrupt_rows_cost_a_replica_only_their_chunks() {
    let mut net = destaged();
    net.lose_row(ServerId(3), 0);
    assert_eq!(caught_up(&mut net), 4);
    net.stop(ServerId(3));
    net.start(ServerId(3));
    assert!(net.shard(3).replicas.owned.contains_key(&ReplicaId(3)), "the replica was rebuilt");
}

#[test]
fn an_operator_can_salvage_the_damaged_last_replica() {
    let mut net = destaged();
    (1..3).for_each(|server| net.stop(ServerId(server)));
    net.corrupt_journal(ServerId(3), 7);
    net.start(ServerId(3));
    net.commit(|r| {
        r.epoch = r.epoch.next();
        r.primary = ReplicaId(3);
        r.former = r.members.extract_if(.., |m| m.replica != ReplicaId(3)).collect();
    });
    net.await_proposal(SetChange::Damaged { replica: ReplicaId(3) });
    assert!(net.shard(3).replicas.owned.is_empty(), "a damaged replica stays closed");
    net.commit(|r| (r.epoch, r.active) = (r.epoch.next(), Some(SALVAGED)));
    for restarts in 0..2 {
        net.run_for(std::time::Duration::from_secs(2));
        let reported = net.write(extent(20 * CHUNK_BYTES, BYTES), 9);
        assert!(matches!(reported, Reply::Done(_)), "{restarts} restarts: {reported:?}");
        // Entries after the corrupt entry are lost too.
        for (chunk, byte) in [(0, 5), (2, 6), (3, 0), (4, 0), (9, 5), (10, 5), (20, 9)] {
            let found = net.content(3, extent(chunk * CHUNK_BYTES, BYTES));
            assert_eq!(found, vec![byte; BYTES as usize], "chunk {chunk}, {restarts} restarts");
        }
        net.stop(ServerId(3));
        net.start(ServerId(3));
        net.commit(|r| r.epoch = r.epoch.next());
    }
}

#[test]
fn a_restored_cluster_receives_the_state_of_every_replica() {
    let mut net = written();
    net.commit(|r| r.token.0 = 7);
    net.run_for(std::time::Duration::from_millis(300));
    for server in 1..=3 {
        let (answer, mut reported) = oneshot::channel();
        net.shard(server).command(ShardCommand::TellCopies(answer));
        let copies = reported.try_recv().expect("answered at once");
        let [copy] = copies.as_slice() else { panic!("server {server} holds one: {copies:?}") };
        let last = net.shard(server).replicas.owned[&ReplicaId(server)].replica.last();
        assert!(last.sequence.0 >= 2, "the write is behind the first entry");
        assert_eq!((copy.segment, copy.replica), (SEGMENT, ReplicaId(server)));
        assert_eq!((copy.epoch, copy.last, copy.copying), (Epoch(1), last, false));
        assert_eq!(copy.token.0, 7);
        let record = copy.record.as_ref().expect("it was told");
        assert_eq!((record.revision, record.token.0), (net.record.revision, 7));
    }
    // After a restart the server has no record, but its promised epoch is on disk.
    net.stop(ServerId(2));
    net.start(ServerId(2));
    let (answer, mut reported) = oneshot::channel();
    net.shard(2).command(ShardCommand::TellCopies(answer));
    let copies = reported.try_recv().expect("answered at once");
    assert_eq!(copies.len(), 1);
    assert_eq!((copies[0].epoch, &copies[0].record), (Epoch(1), &None));
}
