//! Tests each case in the restore table, and that commands are rejected until the restore finishes.

use tidewater_proto::{
    ids::{Revision, Sequence, SessionId},
    record::SetChange,
};

use super::*;
use crate::{
    state::{
        command::{Attach, ChangeSet, Command, CreateSegment},
        rows::{AttachMode, Holder, Liveness},
    },
    testing::{MIB, World, member, record, register, segment, volume},
};

/// A three-server cluster in restore mode, with one volume whose segment 0 is on all three servers.
fn restored() -> World {
    let mut world = World::new(3);
    world.run(Command::CreateVolume(volume("v", 3))).expect("create");
    let servers = [1, 2, 3].map(ServerId).to_vec();
    world
        .run(Command::CreateSegment(CreateSegment { segment: segment(0), servers }))
        .expect("place");
    world.state.put_segment(SegmentRecord { epoch: Epoch(4), ..record(&[1, 2, 3]) });
    let volume = "v".to_owned();
    let request = "r".to_owned();
    let mode = AttachMode::Exclusive;
    let holder = Holder::default();
    let take_over = false;
    world
        .run(Command::Attach(Attach {
            volume,
            mode,
            holder,
            take_over,
            take_over_own: false,
            terms: crate::state::command::Terms::default(),
            request,
            liveness: Liveness::Unmonitored,
        }))
        .expect("attach");
    begin(&mut world.state, 3, 0);
    world
}

/// A report for replica `id` with its promised epoch and last log position.
fn copy(id: u64, epoch: u64, last: (u64, u64)) -> CopyReport {
    CopyReport {
        segment: segment(0),
        replica: ReplicaId(id),
        epoch: Epoch(epoch),
        token: Token(9),
        last: Position { epoch: Epoch(last.0), sequence: Sequence(last.1) },
        copying: false,
        lost: false,
        record: None,
    }
}

fn report(world: &mut World, server: u64, copies: Vec<CopyReport>) -> Outcome {
    let (server, run, servers) = (ServerId(server), RunId(server), Vec::new());
    let args = ReportCopies {
        server,
        run,
        copies,
        fragments: Vec::new(),
        keys: Vec::new(),
        keys_intact: None,
        servers,
        last: true,
    };
    world.run(Command::ReportCopies(args))
}

/// Reports each server's replicas and finishes the restore.
fn finish_with(world: &mut World, copies: &[CopyReport]) -> Option<SegmentRecord> {
    for server in 1..=3 {
        let own = copies.iter().filter(|c| c.replica.0 % 10 == server).cloned().collect();
        report(world, server, own).expect("registered");
    }
    world.run(Command::FinishRestore { without: Vec::new() }).expect("all servers have reported");
    assert!(world.state.restoring().is_none() && world.state.recovery.copies.len() == 0);
    world.state.segment(segment(0)).map(|record| record.as_ref().clone())
}

fn ids(copies: &[Member]) -> Vec<u64> {
    copies.iter().map(|member| member.replica.0).collect()
}

#[test]
fn a_restore_waits_until_every_server_has_reported_its_replicas() {
    let mut world = restored();
    let attach = Command::CreateVolume(volume("w", 1));
    assert_eq!(world.run(attach.clone()), Err(Rejected::Restoring));
    let change = ChangeSet {
        segment: segment(0),
        expected_epoch: Epoch(4),
        change: SetChange::Handover { to: ReplicaId(2) },
        proposer: None,
        actor: String::new(),
        reason: String::new(),
    };
    assert_eq!(world.run(Command::ChangeSet(change)), Err(Rejected::Restoring));
    for reported in 1..=3_usize {
        let early = world.run(Command::FinishRestore { without: Vec::new() });
        assert_eq!(early, Err(Rejected::ServersAwaited { missing: 4 - reported }));
        report(&mut world, reported as u64, Vec::new()).expect("registered");
    }
    world.run(Command::FinishRestore { without: Vec::new() }).expect("all servers have reported");
    world.run(attach).expect("serves again");
    assert_eq!(world.run(Command::FinishRestore { without: Vec::new() }), Ok(Applied::Unchanged));
}

#[test]
fn keys_count_as_damaged_until_one_server_has_an_intact_file() {
    let mut world = restored();
    let reports = [
        (None, false),
        (Some(false), true),
        (None, true),
        (Some(true), false),
        (Some(false), false),
    ];
    for (keys_intact, is_damaged) in reports {
        let (copies, fragments, keys, servers) = Default::default();
        let server = ServerId(1);
        let run = RunId(1);
        let args = ReportCopies {
            server,
            run,
            copies,
            fragments,
            keys,
            keys_intact,
            servers,
            last: false,
        };
        world.run(Command::ReportCopies(args)).expect("registered");
        assert_eq!(world.state.restoring().expect("restoring").are_keys_damaged(), is_damaged);
    }
}

#[test]
fn a_restore_raises_epochs_tokens_and_ids_above_all_reports_and_ends_attachments() {
    let mut world = restored();
    let copies = vec![copy(1, 4, (4, 7)), copy(2, 4, (4, 7)), copy(3, 4, (4, 7))];
    let after = finish_with(&mut world, &copies).expect("placed");
    assert!(after.epoch > Epoch(4) && after.token > Token(9), "{after:?}");
    assert_eq!((after.active, after.primary_run), (None, RunId(1)));
    assert_eq!(ids(&after.members), [1, 2, 3]);
    let volume = world.state.volumes.get(&VolumeId(1)).expect("volume");
    assert_eq!(volume.token, after.token);
    assert_eq!(world.state.attachments.len(), 0);
    let counters = world.state.header.counters.get(&Single).expect("counters").clone();
    assert!(counters.session > 1 << 32 && counters.replica > 1 << 32, "{counters:?}");
    let request = Attach {
        volume: "v".to_owned(),
        mode: AttachMode::Exclusive,
        holder: Holder::default(),
        take_over: false,
        take_over_own: false,
        terms: crate::state::command::Terms::default(),
        request: "r".to_owned(),
        liveness: Liveness::Unmonitored,
    };
    let again = world.run(Command::Attach(request));
    assert_eq!(again, Ok(Applied::Session(SessionId(counters.session + 1))), "a new session");
}

#[test]
fn a_restore_adopts_a_newer_record_without_its_missing_replicas() {
    let mut world = restored();
    let newer = SegmentRecord {
        epoch: Epoch(6),
        revision: Revision(900),
        former: vec![member(1)],
        learners: vec![Member { replica: ReplicaId(11), ..member(1) }],
        ..record(&[2, 3])
    };
    // Replica 1 was retired and deleted. Its server now holds learner 11.
    let reported = CopyReport { record: Some(newer), ..copy(2, 6, (6, 9)) };
    let copies = vec![reported, copy(3, 6, (6, 9)), copy(11, 6, (6, 2))];
    let after = finish_with(&mut world, &copies).expect("placed");
    assert_eq!((ids(&after.members), after.primary), (vec![2, 3], ReplicaId(2)));
    assert_eq!((ids(&after.learners), ids(&after.former)), (vec![11], vec![]));
    assert_eq!(ids(&after.retired), [1]);
}

#[test]
fn a_restore_picks_the_newest_logs_if_the_latest_set_is_unknown() {
    let mut world = restored();
    // Replica 1 has a longer log of an older epoch; 3 is behind.
    let copies = vec![copy(1, 5, (4, 99)), copy(2, 6, (6, 50)), copy(3, 5, (6, 49))];
    let after = finish_with(&mut world, &copies).expect("placed");
    assert_eq!((ids(&after.members), after.primary), (vec![2], ReplicaId(2)));
    assert_eq!((ids(&after.former), after.replicas), (vec![1, 3], 3));
    let mut world = restored();
    let incomplete = CopyReport { copying: true, ..copy(1, 6, (9, 99)) };
    let copies = vec![incomplete, copy(2, 6, (6, 50)), copy(3, 6, (6, 50))];
    let after = finish_with(&mut world, &copies).expect("placed");
    assert_eq!((ids(&after.members), ids(&after.former)), (vec![2, 3], vec![1]));
}

#[test]
fn a_restore_drops_an_unreported_segment_only_if_it_was_never_active() {
    let mut world = restored();
    let after = finish_with(&mut world, &[]).expect("lost, not a hole");
    assert_eq!((ids(&after.members), ids(&after.retired)), (vec![1], vec![2, 3]));
    let mut world = restored();
    world.state.put_segment(SegmentRecord { active: None, ..record(&[1, 2, 3]) });
    assert_eq!(finish_with(&mut world, &[]), None);
}

#[test]
fn a_restore_adopts_a_segment_created_after_the_backup_and_grows_its_volume() {
    let mut world = restored();
    let later = |id| CopyReport { segment: segment(70), ..copy(id, 2, (2, 5)) };
    let stranger = SegmentId { volume: VolumeId(8), index: 0 };
    let other = CopyReport { segment: stranger, ..copy(32, 1, (1, 1)) };
    let kept = |id| copy(id, 4, (4, 7));
    let copies = vec![kept(1), kept(2), kept(3), later(21), later(22), later(23), other];
    finish_with(&mut world, &copies).expect("placed");
    let record = world.record(70);
    assert_eq!((ids(&record.members), record.replicas), (vec![21, 22, 23], 3));
    let volume = world.state.volumes.get(&VolumeId(1)).expect("volume");
    assert_eq!((volume.size_bytes, volume.token), (71 * MIB, record.token));
    assert!(world.state.segment(stranger).is_none(), "its volume is not known");
    let counters = world.state.header.counters.get(&Single).expect("counters");
    assert!(counters.volume > IDS_SKIPPED, "no id is given again that the backup does not know");
}

#[test]
fn a_restarted_server_reports_again_and_one_created_after_the_backup_keeps_its_id() {
    let mut world = restored();
    report(&mut world, 1, vec![copy(1, 4, (4, 7))]).expect("registered");
    assert!(!is_awaited(&world.state, ServerId(1), RunId(1)));
    world.run(Command::RegisterServer(register(1, 10))).expect("restarts");
    assert!(is_awaited(&world.state, ServerId(1), RunId(10)));
    assert_eq!(world.state.recovery.copies.len(), 0);
    assert_eq!(world.record(0).epoch, Epoch(4), "a restart decides nothing now");

    let mut later = register(7, 7);
    assert_eq!(world.run(Command::RegisterServer(later.clone())), Err(Rejected::Restoring));
    later.server = Some(ServerId(7));
    assert_eq!(world.run(Command::RegisterServer(later)), Ok(Applied::Server(ServerId(7))));
    let row = world.state.restoring().expect("restoring");
    assert_eq!(awaited(&world.state, row), [1, 2, 3, 7].map(ServerId).into());
}

#[test]
fn a_restore_waits_for_a_server_named_by_a_peer_until_it_is_abandoned() {
    let mut world = restored();
    let newer = SegmentRecord { epoch: Epoch(6), ..record(&[1, 2, 9]) };
    let reported = CopyReport { record: Some(newer), ..copy(1, 6, (6, 1)) };
    report(&mut world, 1, vec![reported]).expect("registered");
    report(&mut world, 2, vec![copy(2, 6, (6, 1))]).expect("registered");
    report(&mut world, 3, Vec::new()).expect("registered");
    let finish = |without: &[u64]| {
        let without = without.iter().map(|&id| ServerId(id)).collect();
        Command::FinishRestore { without }
    };
    assert_eq!(world.run(finish(&[])), Err(Rejected::ServersAwaited { missing: 1 }));
    assert_eq!(world.run(finish(&[3])), Err(Rejected::ServersAwaited { missing: 1 }));
    world.run(finish(&[9])).expect("given up");
    assert_eq!(ids(&world.record(0).members), [1, 2]);
    let counters = world.state.header.counters.get(&Single).expect("counters");
    assert_eq!(counters.server, 9);
}

/// The volume may have been taken out of the trash since, and be in use.
#[test]
fn only_an_operator_purges_trash_restored_from_a_backup() {
    let mut world = World::new(1);
    world.run(Command::CreateVolume(volume("v", 1))).expect("create");
    world.run(Command::DeleteVolume { name: "v".to_owned(), keep_ms: 1 }).expect("delete");
    begin(&mut world.state, 1, 0);
    let stay = world.state.volumes.get(&VolumeId(1)).and_then(|v| v.trashed).expect("in the trash");
    assert!(stay.keep_ms() - stay.waited_ms > 1 << 40, "{stay:?}");
}

#[test]
fn two_restores_of_one_backup_allocate_distinct_replica_ids() {
    let next = |from| {
        let mut world = World::new(1);
        begin(&mut world.state, 1, from);
        world.state.header.counters.get(&Single).expect("counters").replica
    };
    assert_ne!(next(1 << 50), next((1 << 50) + (1 << 21)));
}

/// The replica that acknowledged the last writes alone is lost, and its server is alive.
#[test]
fn a_replica_behind_a_lost_replicas_commit_point_is_not_activated_automatically() {
    let mut world = restored();
    let lost = CopyReport { lost: true, ..copy(1, 6, (6, 900)) };
    let after = finish_with(&mut world, &[lost, copy(2, 4, (4, 100))]).expect("placed");
    assert_eq!((ids(&after.members), ids(&after.former)), (vec![1], vec![2]));

    let mut world = restored();
    let lost = CopyReport { lost: true, ..copy(1, 6, (6, 900)) };
    let after = finish_with(&mut world, &[lost, copy(2, 5, (6, 900))]).expect("placed");
    assert_eq!(
        (ids(&after.members), ids(&after.retired)),
        (vec![2], vec![1]),
        "replica 2 has every committed entry"
    );

    // The record is known, and the lost replica was its only member.
    let mut world = restored();
    let newer = SegmentRecord { epoch: Epoch(6), former: vec![member(2)], ..record(&[1]) };
    let lost = CopyReport { lost: true, record: Some(newer), ..copy(1, 6, (6, 900)) };
    let after = finish_with(&mut world, &[lost, copy(2, 4, (4, 100))]).expect("placed");
    assert_eq!((ids(&after.members), ids(&after.former)), (vec![1], vec![2]));
}
