//! Volumes that have lost their quorum, or have a long history, must leave a shard's budgets to a sound volume.

use std::time::Duration;

use tidewater_proto::{
    entry::Change,
    geometry::CHUNK_BYTES,
    ids::{OpId, ReplicaId, SegmentId, ServerId, VolumeId},
    peer::{Action, Refusal, Reply, Request},
    record::{Member, SegmentRecord},
    snapshot::Cut,
};

use super::{
    net::{Net, extent},
    sharing::{Session, write},
};
use crate::{
    replica::RequestId,
    shard::{ShardCommand, TICK, index_cache},
    snapshot::tests::area_of_holes,
};

const SNAPSHOT: u64 = 7;

/// A segment whose primary is on server 1, and its client.
struct Segment {
    record: SegmentRecord,
    session: Session,
}

impl Segment {
    fn place(net: &mut Net, volume: u64, index: u32, replicas: u8) -> Self {
        let segment = SegmentId { volume: VolumeId(volume), index };
        let member = |server| Member {
            replica: ReplicaId(volume * 10_000 + u64::from(index) * 10 + server),
            server: ServerId(server),
            fresh: true,
        };
        let members: Vec<_> = (1..=replicas.into()).map(member).collect();
        let primary = members[0].replica;
        let record = SegmentRecord {
            segment,
            primary,
            members,
            replicas,
            floor: replicas,
            active: None,
            ..net.record.clone()
        };
        for server in 1..=replicas.into() {
            net.shard(server).command(ShardCommand::Record(record.clone()));
        }
        Self { record, session: Session::connect(net, segment) }
    }

    /// Announces a cut, which is only prepared if `hold_ms` is 0.
    fn cut(&mut self, net: &mut Net, hold_ms: u32) {
        self.record.revision.0 += 1;
        self.record.snapshots.cut = Some(Cut { id: SNAPSHOT, segments: 1, hold_ms });
        self.record.snapshots.live.extend((hold_ms > 0).then_some(SNAPSHOT));
        net.shard(1).command(ShardCommand::Record(self.record.clone()));
    }

    fn assert_writes(&self, net: &mut Net, number: u64) {
        self.session.send(net, number, write(0, 4096, number as u8));
        let replies = self.session.replies(net);
        assert!(matches!(replies[..], [Reply::Done(_)]), "{replies:?}");
    }
}

/// Returns the segments of `volumes` that need server 2, and a segment of another volume that does not.
fn cluster(volumes: u64, segments: u32) -> (Net, Vec<Segment>, Segment) {
    let mut net = Net::new(&[4 << 30; 2], 0);
    let ids = (2..2 + volumes).flat_map(|volume| (0..segments).map(move |index| (volume, index)));
    let stuck = ids.map(|(volume, index)| Segment::place(&mut net, volume, index, 2)).collect();
    let sound = Segment::place(&mut net, 2 + volumes, 0, 1);
    net.run_for(Duration::from_secs(1));
    (net, stuck, sound)
}

#[test]
fn stuck_volumes_leave_room_for_copies_and_resume_with_exact_snapshots() {
    for (volumes, segments) in [(1, 50), (50, 1)] {
        let (mut net, mut stuck, mut sound) = cluster(volumes, segments);
        for segment in stuck.iter_mut().chain([&mut sound]) {
            segment.assert_writes(&mut net, 1);
            segment.cut(&mut net, 1);
        }
        net.run_for(Duration::from_secs(1));
        net.cut_off(ServerId(2));
        // The leases expire, and the primaries have yet to notice the silence.
        net.stall(Duration::from_secs(2));
        for segment in &stuck {
            // A change to less than a chunk makes the primary read the old blocks into memory.
            let zero = Action::Zero { extent: extent(0, CHUNK_BYTES - 4096), discard: false };
            segment.session.send(&mut net, 2, zero);
        }
        net.run_for(Duration::from_secs(2));
        sound.assert_writes(&mut net, 2);

        net.reconnect();
        net.run_for(Duration::from_secs(5));
        for segment in stuck.iter().step_by(10) {
            let replies = segment.session.replies(&mut net);
            assert!(matches!(replies[..], [Reply::Done(_) | Reply::Refused(Refusal::Busy)]));
            segment.assert_writes(&mut net, 3);
            let read = Action::ReadSnapshot { snapshot: SNAPSHOT, extent: extent(0, 4096) };
            segment.session.send(&mut net, 4, read);
            let replies = segment.session.replies(&mut net);
            assert!(matches!(&replies[..], [Reply::Data(old)] if old.data[..] == [1; 4096]));
        }
    }
}

#[test]
fn stuck_volumes_leave_room_to_prepare_a_cut() {
    for (volumes, segments) in [(1, 80), (80, 1)] {
        let (mut net, mut stuck, mut sound) = cluster(volumes, segments);
        net.cut_off(ServerId(2));
        for segment in &mut stuck {
            segment.cut(&mut net, 0);
        }
        net.settle();
        sound.cut(&mut net, 0);
        net.run_for(Duration::from_secs(2));
        let volume = sound.record.segment.volume.0;
        assert!(net.snapshots.iter().any(|report| report.volume == volume && report.prepared));
    }
}

#[test]
fn stuck_volumes_leave_room_for_open_requests() {
    let (mut net, stuck, sound) = cluster(12, 1);
    net.cut_off(ServerId(2));
    net.run_for(Duration::from_secs(2));
    for segment in &stuck {
        for number in 1..=1_024 {
            segment.session.send(&mut net, number, Action::Extents { extent: extent(0, 512) });
        }
    }
    sound.assert_writes(&mut net, 1);
}

#[test]
fn a_stuck_volume_of_many_segments_leaves_room_in_the_journal() {
    let (mut net, stuck, sound) = cluster(1, 60);
    net.cut_off(ServerId(2));
    for segment in &stuck {
        // A write of whole blocks would bypass the journal.
        segment.session.send(&mut net, 1, write(0, CHUNK_BYTES / 2 - 512, 1));
        net.settle();
    }
    sound.assert_writes(&mut net, 1);
}

#[test]
fn a_deletion_prunes_large_indexes_within_the_budget() {
    const SNAPSHOTS: u64 = 80;
    let mut net = Net::new(&[4 << 30], 0);
    let mut segments: Vec<_> = (0..3).map(|index| Segment::place(&mut net, 2, index, 1)).collect();
    net.run_for(Duration::from_secs(1));
    // Each index has 1.3 million records.
    let area = area_of_holes(SNAPSHOTS, 16_384);
    for large in &segments {
        large.assert_writes(&mut net, 1);
        let SegmentRecord { segment, epoch, token, primary, .. } = large.record;
        for (extent, data) in area.clone() {
            let action = Action::Write { extent, data };
            let request =
                Request { segment, epoch, token, op: OpId::INTERNAL, lowest_open: 0, action };
            net.shard(1).events.pass(primary, RequestId(0), request);
            net.shard(1).drain();
            net.run_for(TICK);
        }
    }
    for Segment { record, .. } in &mut segments {
        record.revision.0 += 1;
        record.snapshots.live = (2..=SNAPSHOTS).collect();
        record.snapshots.deleted = vec![1];
        net.shard(1).command(ShardCommand::Record(record.clone()));
    }
    let budget = index_cache::budget(net.shard(1).store.contents.store.config.cache_bytes);
    let run_until = |net: &mut Net, is_done: &dyn Fn(&Net) -> bool| {
        (0..2_000)
            .find(|_| {
                net.run_for(TICK);
                assert!(net.shard(1).snapshots.cached_records() <= budget.common);
                is_done(net)
            })
            .expect("the work ends");
    };
    run_until(&mut net, &|net| (0..3).all(|index| net.snapshots.iter().any(|r| r.index == index)));

    // The readers take turns. Only a record keeps the live block out of the snapshot.
    for large in &segments {
        let read = Action::ReadSnapshot { snapshot: SNAPSHOTS, extent: extent(0, 4096) };
        large.session.send(&mut net, 2, read);
    }
    run_until(&mut net, &|_| segments.iter().all(|large| large.session.has_reply()));
    for large in &segments {
        let replies = large.session.replies(&mut net);
        assert!(matches!(&replies[..], [Reply::Data(old)] if old.data[..] == [0; 4096]));
    }
}

#[test]
fn writes_that_arrive_in_one_turn_after_a_snapshot_keep_their_order() {
    let (mut net, mut segments, _) = cluster(1, 1);
    let segment = &mut segments[0];
    let [preserved, repeated, other] = [0, 2 * CHUNK_BYTES, 4 * CHUNK_BYTES];
    for (number, offset) in [(1, preserved), (2, repeated), (3, other)] {
        segment.session.send(&mut net, number, write(offset, 4096, 1));
        assert!(matches!(segment.session.replies(&mut net)[..], [Reply::Done(_)]));
    }
    segment.cut(&mut net, 1);
    net.run_for(Duration::from_secs(1));
    segment.session.send(&mut net, 4, write(preserved, 4096, 4));
    assert!(matches!(segment.session.replies(&mut net)[..], [Reply::Done(_)]));

    // The first write waits until its block is preserved, and the others arrive behind it.
    for (number, offset) in [(5, repeated), (6, preserved), (7, repeated), (8, other)] {
        segment.session.send(&mut net, number, write(offset, 4096, number as u8));
    }
    let replies = segment.session.replies(&mut net);
    assert_eq!(replies.len(), 4, "{replies:?}");
    assert!(replies.iter().all(|reply| matches!(reply, Reply::Done(_))), "{replies:?}");

    for (number, offset, live) in [(9, preserved, 6_u8), (11, repeated, 7), (13, other, 8)] {
        let extent = extent(offset, 4096);
        for (number, read, byte) in [
            (number, Action::Read { extent }, live),
            (number + 1, Action::ReadSnapshot { snapshot: SNAPSHOT, extent }, 1),
        ] {
            segment.session.send(&mut net, number, read);
            let replies = segment.session.replies(&mut net);
            assert!(
                matches!(&replies[..], [Reply::Data(found)] if found.data[..] == [byte; 4096]),
                "read {number} at offset {offset} must return {byte}"
            );
        }
    }
}

#[test]
fn a_large_discard_has_a_bounded_number_of_uncommitted_copies() {
    let (mut net, mut segments, _) = cluster(1, 1);
    let segment = &mut segments[0];
    for chunk in 0..64 {
        segment.session.send(&mut net, 1 + chunk, write(chunk * CHUNK_BYTES, 4096, 1));
        assert!(matches!(segment.session.replies(&mut net)[..], [Reply::Done(_)]));
    }
    segment.cut(&mut net, 1);
    net.run_for(Duration::from_secs(1));
    net.cut_off(ServerId(2));
    let discard = Action::Zero { extent: extent(0, 64 * CHUNK_BYTES), discard: true };
    segment.session.send(&mut net, 65, discard);
    net.run_for(TICK * 2);
    let uncommitted = net.shard(1).replicas[segment.record.primary].uncommitted();
    let copies = uncommitted.filter(|entry| matches!(entry.change, Change::Copy { .. })).count();
    assert_eq!(copies, 48);

    net.reconnect();
    net.run_for(Duration::from_secs(5));
    assert!(matches!(segment.session.replies(&mut net)[..], [Reply::Done(_)]));
    let read = Action::ReadSnapshot { snapshot: SNAPSHOT, extent: extent(63 * CHUNK_BYTES, 4096) };
    segment.session.send(&mut net, 66, read);
    let replies = segment.session.replies(&mut net);
    assert!(matches!(&replies[..], [Reply::Data(old)] if old.data[..] == [1; 4096]));
}
