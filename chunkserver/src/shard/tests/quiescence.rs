//! Idle segments: their cost, waking them, and noticing their faults.

use std::time::Duration;

use tidewater_proto::{
    ids::{ReplicaId, SegmentId, ServerId},
    peer::{Action, Reply},
    record::{SegmentRecord, SetChange},
};

use super::net::{Net, SEGMENT, extent};
use crate::{
    server::HEARS,
    shard::{ShardCommand, TICK},
};

const LARGE: u64 = 4 << 30;
const SECOND: Duration = Duration::from_secs(1);
const THIRD: ReplicaId = ReplicaId(3);

/// A written segment whose leases have lapsed, with the next patrol at least a second away.
fn idle() -> Net {
    let mut net = Net::new(&[LARGE; 3], 0);
    net.commit(|r| r.members.iter_mut().for_each(|member| member.fresh = false));
    assert!(matches!(net.write(extent(0, 4096), 5), Reply::Done(_)));
    net.run_for(SECOND * 5 / 2);
    assert!(!has_lease(&mut net));
    assert_eq!([1, 2, 3].map(|id| net.shard(id).replicas.activity.awake().count()), [0; 3]);
    net
}

fn has_lease(net: &mut Net) -> bool {
    let shard = net.shard(1);
    shard.replicas.owned[&ReplicaId(1)].replica.answers_reads(shard.local.now())
}

/// Idle segments, whose primaries are all on the first server.
fn many_idle(segments: u32) -> Net {
    let mut net = idle();
    for index in 1..segments {
        let segment = SegmentId { index, ..SEGMENT };
        let mut record = SegmentRecord { segment, ..net.record.clone() };
        for member in &mut record.members {
            member.replica.0 += 3 * u64::from(index);
            member.fresh = true;
        }
        record.primary = record.members[0].replica;
        for server in 1..=3 {
            net.shard(server).command(ShardCommand::Record(record.clone()));
        }
    }
    net.run_for(SECOND * 3 / 2);
    let serving = net.shard(1).copies().filter(|replica| replica.serves().is_some()).count();
    let led = [1, 2].map(|id| net.shard(id).replicas.led_after(None).count() as u32);
    assert_eq!((serving as u32, led), (segments, [segments, 0]));
    net
}

#[test]
fn overlay_is_destaged_after_a_minute_without_clients() {
    let mut net = idle();
    let chunk = extent(0, 1 << 20);
    let held = |net: &mut Net| [1, 2, 3].map(|id| net.shard(id).store.can_release_overlay());
    assert!(matches!(net.write(chunk, 6), Reply::Done(_)));
    net.run_for(SECOND * 59);
    assert_eq!(held(&mut net), [true; 3]);
    net.run_for(SECOND * 3);
    assert_eq!(held(&mut net), [false; 3]);
    assert!(net.read(chunk).iter().all(|&byte| byte == 6));
}

#[test]
fn idle_traffic_does_not_grow_with_the_number_of_segments() {
    let bytes = |segments: u32| {
        let mut net = many_idle(segments);
        net.history.clear();
        net.run_for(SECOND / 2);
        net.history.len()
    };
    assert_eq!(bytes(100), bytes(600));
}

#[test]
fn large_shard_patrols_at_the_same_rate_in_fewer_ticks() {
    let mut net = many_idle(1_024);
    net.run_for(SECOND);
    let mut visited = 0;
    let mut busy_ticks = 0;
    for _ in 0..20 {
        net.run_for(TICK);
        // Only the patrol wakes an idle primary, which then counts as awake until the next tick.
        let woken = net.shard(1).replicas.activity.awake().count();
        visited += woken;
        busy_ticks += usize::from(woken > 0);
    }
    assert_eq!((visited, busy_ticks), (40, 10));
}

#[test]
fn destage_round_examines_only_changed_replicas() {
    let mut net = many_idle(100);
    net.shard(1).freeze();
    net.run_for(SECOND / 2);
    assert_eq!(net.shard(1).store.contents.destageable().count(), 0);
    assert!(matches!(net.write(extent(0, 4096), 6), Reply::Done(_)));
    net.run_for(SECOND / 2);
    assert!(net.shard(1).store.contents.destageable().eq([ReplicaId(1)]));
}

#[test]
fn requests_wake_a_segment_without_a_tick_or_a_record() {
    let mut net = idle();
    let block = extent(0, 4096);
    let before = net.shard(1).local.now();
    assert!(matches!(net.write(block, 6), Reply::Done(_)));
    assert_eq!(net.read(block), [6; 4096]);
    assert_eq!(net.shard(1).local.now(), before);
    net.run_for(SECOND / 2);
    assert_eq!(net.content(3, block), [6; 4096], "followers learn the last commit");
    for _ in 0..8 {
        assert!(has_lease(&mut net), "reads renew the lease before it lapses");
        net.read(block);
        net.run_for(SECOND / 2);
    }
}

#[test]
fn a_woken_primary_answers_no_read_without_every_member() {
    let mut net = idle();
    net.cut_off(ServerId(3));
    net.post(Action::Read { extent: extent(0, 4096) });
    net.run_for(SECOND * 3 / 4);
    assert!(net.answered().is_empty());
    assert!(net.proposals.contains(&SetChange::Remove { replica: THIRD }));
}

#[test]
fn a_dead_or_lost_member_of_an_idle_segment_is_noticed_before_the_next_patrol() {
    let notices = |fault: fn(&mut Net), change| {
        let mut net = idle();
        fault(&mut net);
        for _ in 0..2 {
            net.run_for(SECOND * 2 / 5);
            assert_eq!(net.proposals.drain(..).next(), Some(change), "repeated until decided");
        }
    };
    notices(|net| net.stop(ServerId(3)), SetChange::Remove { replica: THIRD });
    notices(|net| net.shard(3).lose(THIRD), SetChange::Lost { replica: THIRD });
}

#[test]
fn the_patrol_notices_a_partitioned_member_of_an_idle_segment() {
    let mut net = idle();
    net.cut_off(ServerId(3));
    net.await_proposal(SetChange::Remove { replica: THIRD });
}

#[test]
fn idle_servers_keep_hearing_each_other() {
    let mut net = idle();
    net.run_for(SECOND / 2);
    let shard = net.shard(2);
    assert_eq!(shard.peers.hearing.since(shard.local.now(), HEARS), [ServerId(1), ServerId(3)]);
}

#[test]
fn journal_larger_than_the_overlay_limit_is_recovered() {
    const PIECE: u64 = 32 << 10;
    let mut net = idle();
    for piece in 0..32 {
        assert!(matches!(net.write(extent(piece * PIECE, PIECE), 6), Reply::Done(_)));
    }
    for id in [1, 2, 3].map(ServerId) {
        net.stop(id);
        net.limit_overlay(id, 4 * PIECE);
        net.start(id);
    }
    net.commit(|r| r.epoch = r.epoch.next());
    net.run_for(SECOND * 5);
    assert!(matches!(net.write(extent(0, PIECE), 7), Reply::Done(_)));
    for id in 1..=3 {
        assert!(net.content(id, extent(PIECE, 31 * PIECE)).iter().all(|&byte| byte == 6));
    }
}
