//! Repair of corrupt blocks.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use tidewater_proto::{
    geometry::{BLOCK_BYTES, CHUNK_BYTES},
    ids::{OpId, ReplicaId, ServerId},
    peer::{Action, Refusal, Reply, Request},
    record::{Member, SegmentRecord, SetChange},
};

use super::net::{Net, extent, member};
use crate::{
    replica::RequestId,
    shard::{Purpose, ReadJob, verify::scrub::Scrub},
    store::ReadError,
};

const LARGE: u64 = 256 << 20;

/// Creates a cluster with two blocks of byte 7 destaged on every server.
fn stored() -> Net {
    let mut net = Net::new(&[LARGE, LARGE, LARGE], 0);
    assert!(matches!(net.write(extent(0, 2 * BLOCK_BYTES), 7), Reply::Done(_)));
    net.run_for(Duration::from_millis(300));
    for server in 1..=3 {
        net.destage(server);
    }
    net
}

/// The other replicas have freed the chunk, so they no longer know its last-change sequence.
#[test]
fn a_corrupt_block_of_which_each_half_was_zeroed_holds_zeroes() {
    let mut net = stored();
    let block = extent(0, BLOCK_BYTES);
    net.corrupt(ServerId(1), block);
    let rest = extent(BLOCK_BYTES, BLOCK_BYTES);
    for half in [rest, extent(0, BLOCK_BYTES / 2), extent(BLOCK_BYTES / 2, BLOCK_BYTES / 2)] {
        let zeroed = net.ask(Action::Zero { extent: half, discard: false });
        assert!(matches!(zeroed, Reply::Done(_)), "{zeroed:?}");
        net.run_for(Duration::from_millis(300));
        for server in 1..=3 {
            net.destage(server);
        }
    }
    assert_eq!(net.read(block), [0; BLOCK_BYTES as usize]);
}

/// With two of three replicas corrupt, repair must wait for the third, however slow it is.
#[test]
fn a_slow_intact_replica_is_retried_before_a_read_fails() {
    let mut net = stored();
    let [first, second] = [0, BLOCK_BYTES].map(|at| extent(at, BLOCK_BYTES));
    for (server, block) in [(1, first), (2, first), (1, second), (2, second), (3, second)] {
        net.corrupt(ServerId(server), block);
    }
    net.cut_off(ServerId(3));
    let early = net.ask(Action::Read { extent: first });
    assert_eq!(early, Reply::Refused(Refusal::Busy), "the intact replica has not answered");
    net.reconnect();
    assert_eq!(net.read(first), [7; BLOCK_BYTES as usize]);
    assert_eq!(net.ask(Action::Read { extent: second }), Reply::Refused(Refusal::Corrupt));
}

#[test]
fn the_scrub_repairs_corruption_under_a_cached_block() {
    let mut net = stored();
    let block = extent(0, BLOCK_BYTES);
    net.read(block);
    net.corrupt(ServerId(1), block);
    assert_eq!(net.read(block), [7; BLOCK_BYTES as usize]);
    assert_eq!(net.shard(1).local.counters.rotten_reads.load(Relaxed), 0, "served from the cache");
    net.shard(1).verifier.scrub = Scrub::new(64 << 20);
    net.run_for(Duration::from_secs(1));
    assert_eq!(net.shard(1).local.counters.mended_blocks.load(Relaxed), 1);
}

#[test]
fn corruption_is_not_reported_as_lost_before_the_other_replicas_are_known() {
    let mut net = stored();
    net.corrupt(ServerId(1), extent(0, BLOCK_BYTES));
    net.shard(1).replicas.records.clear();
    net.shard(1).verifier.scrub = Scrub::new(64 << 20);
    net.run_for(Duration::from_secs(5));
    let counters = &net.shard(1).local.counters;
    assert!(counters.rotten_reads.load(Relaxed) > 0, "the scrub found the block");
    assert_eq!(counters.unreadable.get(), []);
}

#[test]
fn only_members_report_unreadable_data() {
    let mut net = stored();
    let block = extent(0, BLOCK_BYTES);
    (1..=3).for_each(|server| net.corrupt(ServerId(server), block));
    net.commit(|record| {
        record.epoch = record.epoch.next();
        record.former.extend(record.members.pop());
    });
    for server in [2, 3] {
        net.shard(server).verifier.scrub = Scrub::new(CHUNK_BYTES);
    }
    net.run_for(Duration::from_secs(10));
    assert!(net.shard(3).local.counters.rotten_given_up.load(Relaxed) > 0, "the repair failed");
    assert_eq!(
        [2, 3].map(|server| net.shard(server).local.counters.unreadable.get().len()),
        [1, 0]
    );
}

#[test]
fn a_scrub_pass_continues_where_a_restart_interrupted_it() {
    let mut net = Net::new(&[LARGE], 0);
    for chunk in 0..4 {
        assert!(matches!(net.write(extent(chunk * CHUNK_BYTES, BLOCK_BYTES), 7), Reply::Done(_)));
    }
    net.destage(1);
    // Two chunks are read before the position is saved, after 30 s.
    net.shard(1).verifier.scrub = Scrub::new(CHUNK_BYTES / 20);
    net.run_for(Duration::from_secs(31));
    net.stop(ServerId(1));
    net.start(ServerId(1));

    let shard = net.shard(1);
    shard.verifier.scrub = Scrub::new(CHUNK_BYTES);
    shard.verifier.scrub.resume(shard.store.contents.load_scrub(0), None);
    net.run_for(Duration::from_millis(1_500));
    let counters = &net.shard(1).local.counters;
    assert_eq!(counters.scrub_rounds.load(Relaxed), 1);
    assert_eq!(counters.scrubbed_bytes.load(Relaxed), 2 * CHUNK_BYTES);
    assert_eq!(net.shard(1).store.contents.load_scrub(0), None);
}

#[test]
fn an_unreadable_block_is_fetched_from_another_replica() {
    let mut net = stored();
    net.device(ServerId(1)).fail_reads(1);
    assert_eq!(net.read(extent(0, BLOCK_BYTES)), [7; BLOCK_BYTES as usize]);
}

#[test]
fn blocks_corrupt_in_one_replica_each_are_fetched_from_the_others() {
    let mut net = stored();
    let [first, second] = [0, BLOCK_BYTES].map(|at| extent(at, BLOCK_BYTES));
    for (server, block) in [(1, first), (2, second), (3, second)] {
        net.corrupt(ServerId(server), block);
    }
    assert_eq!(net.read(extent(0, 2 * BLOCK_BYTES)), [7; 2 * BLOCK_BYTES as usize]);
}

#[test]
fn only_a_block_that_is_corrupt_in_every_replica_is_lost() {
    let mut net = stored();
    let [first, second] = [0, BLOCK_BYTES].map(|at| extent(at, BLOCK_BYTES));
    for (server, block) in [(1, first), (1, second), (2, second), (3, second)] {
        net.corrupt(ServerId(server), block);
    }
    let both = extent(0, 2 * BLOCK_BYTES);
    assert_eq!(net.ask(Action::Read { extent: both }), Reply::Refused(Refusal::Corrupt));
    assert_eq!(net.read(first), [7; BLOCK_BYTES as usize]);
}

#[test]
fn a_new_replica_gets_all_but_the_block_that_every_replica_has_lost() {
    let mut net = Net::new(&[LARGE; 4], 1);
    let [first, second, third] = [0, 1, 2].map(|block| extent(block * BLOCK_BYTES, BLOCK_BYTES));
    assert!(matches!(net.write(extent(0, 3 * BLOCK_BYTES), 7), Reply::Done(_)));
    net.run_for(Duration::from_millis(300));
    for server in 1..=3 {
        net.destage(server);
        net.corrupt(ServerId(server), first);
    }
    // A block that is intact on another replica is not lost.
    net.corrupt(ServerId(1), second);
    net.commit(|r| r.learners.push(member(4)));
    net.await_proposal(SetChange::Promote { replica: ReplicaId(4) });
    for block in [second, third] {
        assert_eq!(net.content(4, block), [7; BLOCK_BYTES as usize]);
    }
    net.commit(|r| {
        r.epoch = r.epoch.next();
        r.learners.clear();
        r.members = vec![member(4)];
        r.primary = ReplicaId(4);
    });
    net.run_for(Duration::from_secs(2));
    assert_eq!(net.ask(Action::Read { extent: first }), Reply::Refused(Refusal::Corrupt));
    assert!(matches!(net.write(first, 8), Reply::Done(_)));
    assert_eq!(net.read(first), [8; BLOCK_BYTES as usize]);
}

#[test]
fn a_returning_replica_supplies_the_last_intact_version_of_a_block() {
    let mut net = stored();
    let [first, second] = [0, BLOCK_BYTES].map(|at| extent(at, BLOCK_BYTES));
    net.stop(ServerId(3));
    net.commit(|r| {
        r.epoch = r.epoch.next();
        r.members.pop();
    });
    // The chunk has changed since, so all of it is copied.
    assert!(matches!(net.write(second, 8), Reply::Done(_)));
    net.run_for(Duration::from_millis(300));
    for server in 1..=2 {
        net.destage(server);
        net.corrupt(ServerId(server), first);
    }
    assert_eq!(net.ask(Action::Read { extent: first }), Reply::Refused(Refusal::Corrupt));
    net.start(ServerId(3));
    net.commit(|r| r.learners.push(Member { fresh: false, ..member(3) }));
    net.await_proposal(SetChange::Promote { replica: ReplicaId(3) });
    assert_eq!(net.read(extent(0, BLOCK_BYTES)), [7; BLOCK_BYTES as usize]);
    assert_eq!(net.read(second), [8; BLOCK_BYTES as usize]);
}

/// A former member with intact data may return before the learner replaces it.
#[test]
fn a_learner_waits_for_an_absent_replica_before_accepting_a_block_as_lost() {
    let mut net = Net::new(&[LARGE; 3], 1);
    let block = extent(0, BLOCK_BYTES);
    assert!(matches!(net.write(block, 7), Reply::Done(_)));
    net.run_for(Duration::from_millis(300));
    for server in 1..=2 {
        net.destage(server);
    }
    net.corrupt(ServerId(1), block);
    net.cut_off(ServerId(2));
    net.commit(|r| {
        r.epoch = r.epoch.next();
        r.former.extend(r.members.pop());
        r.learners.push(member(3));
    });
    net.run_for(Duration::from_secs(20));
    let promote = SetChange::Promote { replica: ReplicaId(3) };
    assert!(!net.proposals.contains(&promote), "it does without");
    assert_eq!(net.ask(Action::Read { extent: block }), Reply::Refused(Refusal::Corrupt));
    net.reconnect();
    net.await_proposal(promote);
    assert_eq!(net.content(3, block), [7; BLOCK_BYTES as usize]);
}

#[test]
fn a_repair_that_a_copy_and_an_overwrite_overtake_reports_no_loss() {
    let mut net = stored();
    let block = extent(0, BLOCK_BYTES);
    net.corrupt(ServerId(1), block);
    let SegmentRecord { segment, epoch, token, primary, .. } = net.record;
    let action = Action::Copy { from: 0, to: 1_025 };
    let request = Request { segment, epoch, token, op: OpId::INTERNAL, lowest_open: 0, action };
    net.shard(1).events.pass(primary, RequestId(0), request);
    net.shard(1).drain();
    assert!(matches!(net.write(block, 8), Reply::Done(_)));
    net.run_for(Duration::from_millis(300));
    assert!(net.shard(1).store.contents.has_copy(primary, block));
    // The read failed before those entries, but the other replicas answer with the new data.
    net.shard(1).repair().start(ReadJob::new(primary, block, Purpose::Probe), ReadError::Corrupt);
    net.settle();
    assert!(!net.shard(1).repair.involves(primary));
    assert_eq!(net.shard(1).local.counters.rotten_given_up.load(Relaxed), 0);
    assert_eq!(net.read(block), [8; BLOCK_BYTES as usize]);
}

#[test]
fn a_discarded_replica_supplies_no_repair() {
    let mut net = stored();
    let block = extent(0, BLOCK_BYTES);
    (1..=2).for_each(|server| net.corrupt(ServerId(server), block));
    net.commit(|record| {
        record.epoch = record.epoch.next();
        let left = record.members.pop().expect("three members");
        record.former.push(left);
        record.recovery.followers.push(left.replica);
        record.discard_followers();
    });
    net.run_for(Duration::from_secs(1));
    assert_eq!(net.ask(Action::Read { extent: block }), Reply::Refused(Refusal::Corrupt));

    net.commit(|record| record.recovery.absent.clear());
    assert_eq!(net.read(block), [7; BLOCK_BYTES as usize], "a former member supplies the block");
}
