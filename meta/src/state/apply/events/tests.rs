use tidewater_proto::{
    feature_level::{RELEASE_0_4, SUPPORTED},
    ids::{ReplicaId, Revision, ServerId},
    record::{SegmentRecord, SetChange},
};

use super::{BURST_EVENTS, bursts::PAUSE_MS};
use crate::{
    narrative::{self, VolumeNames},
    state::{
        apply::Step,
        command::{ChangeSet, Command, UpdateServer},
        rows::{EventKind, EventRow},
        trail::{BURST_MS, Op},
    },
    testing::{World, record, register, segment, volume},
};

const END_BURSTS: Command = Command::Trail(Op::EndBursts);

fn with_volume(level: u32) -> World {
    let mut world = World::at_level(level, 4);
    world.run(Command::CreateVolume(volume("db", 3))).expect("created");
    world
}

/// Places a segment on s1 to s3, and returns the command that removes its replica on `server`.
fn removal(world: &mut World, index: u32, server: u64) -> Command {
    let record = SegmentRecord { segment: segment(index), ..record(&[1, 2, 3]) };
    let change = SetChange::Remove { replica: ReplicaId(server) };
    let command = Command::ChangeSet(ChangeSet::of(&record, change, "s1", "silent"));
    world.state.put_segment(record);
    command
}

fn remove_all(world: &mut World, indexes: std::ops::Range<u32>, server: u64) {
    for index in indexes {
        let command = removal(world, index, server);
        world.run(command).expect("removed");
    }
}

/// The test clock counts one millisecond per revision.
fn end_bursts_after(world: &mut World, ms: u64) {
    world.revision += ms;
    world.run(END_BURSTS).expect("accepted");
}

fn count_snapshot(world: &mut World) {
    let now_ms = world.revision;
    Step { state: &mut world.state, revision: Revision(now_ms), now_ms }
        .policy_event("p", "created");
}

fn rows(world: &World, kind: EventKind) -> Vec<EventRow> {
    world.state.events.values().filter(|row| row.kind == kind).cloned().collect()
}

fn last_message(world: &World) -> String {
    let names = VolumeNames::new(&world.state);
    let events: Vec<_> = world.state.events.values().map(|row| names.event(row)).collect();
    narrative::combine(&events).pop().expect("an event").message
}

#[test]
fn the_summary_of_a_burst_is_appended_after_a_pause() {
    let mut world = with_volume(SUPPORTED);
    remove_all(&mut world, 0..600, 3);
    let last_change = world.revision;
    end_bursts_after(&mut world, PAUSE_MS / 2);
    let singles = rows(&world, EventKind::MemberRemoved);
    assert_eq!(singles.len(), BURST_EVENTS);

    end_bursts_after(&mut world, PAUSE_MS / 2);
    let mut all = rows(&world, EventKind::MemberRemoved);
    let summary = all.pop().expect("a summary");
    assert_eq!(all, singles);
    assert_eq!(summary.subject, "536 segments");
    assert_eq!((summary.revision, summary.time_ms), (world.revision, last_change));
    assert_eq!(
        last_message(&world),
        r#"Took the replica on s3 of 600 segments (at least 64 of volume "db") out of service: the replica's server did not respond."#
    );
}

#[test]
fn a_lasting_burst_only_appends_and_cannot_displace_the_trail() {
    const MINUTES: u32 = 5;
    const PER_MINUTE: u32 = 600;
    let mut world = with_volume(SUPPORTED);
    let mut seen = Vec::new();
    for index in 0..MINUTES * PER_MINUTE {
        remove_all(&mut world, index..index + 1, 3);
        end_bursts_after(&mut world, BURST_MS / u64::from(PER_MINUTE) - 2);
        let now = rows(&world, EventKind::MemberRemoved);
        assert!(now.starts_with(&seen), "an event has changed");
        seen = now;
    }
    assert!(seen.iter().filter(|row| row.summarised > 0).count() >= 4, "a summary per minute");
    end_bursts_after(&mut world, PAUSE_MS);
    let all = rows(&world, EventKind::MemberRemoved);
    assert!(all.len() <= MINUTES as usize * (BURST_EVENTS + 1), "{} events", all.len());
    let changes: u64 = all.iter().map(|row| row.summarised.max(1)).sum();
    assert_eq!(changes, u64::from(MINUTES * PER_MINUTE));
}

#[test]
fn a_summary_names_a_server_or_a_caller_only_if_all_its_changes_have_the_same() {
    let summary = |changes: [(&str, u64); 2]| {
        let mut world = with_volume(SUPPORTED);
        remove_all(&mut world, 0..64, 3);
        for (index, (caller, server)) in (64..).zip(changes) {
            let command = removal(&mut world, index, server).into();
            world.run(Command::By { actor: caller.to_owned(), command }).expect("removed");
        }
        end_bursts_after(&mut world, PAUSE_MS);
        rows(&world, EventKind::MemberRemoved).pop().expect("a summary")
    };
    let same = summary([("admin:a", 3), ("admin:a", 3)]);
    assert!(same.actor == "admin:a" && same.detail.contains("on s3:"), "{same:?}");
    let mixed = summary([("admin:a", 2), ("admin:b", 3)]);
    assert!(mixed.actor == "several" && mixed.detail.contains("on several servers:"), "{mixed:?}");
}

#[test]
fn a_policy_that_runs_every_ten_seconds_has_one_event_per_minute() {
    let mut world = with_volume(SUPPORTED);
    for _ in 0..13 {
        count_snapshot(&mut world);
        end_bursts_after(&mut world, 10_000);
    }
    let details: Vec<_> =
        rows(&world, EventKind::PolicyRan).into_iter().map(|row| row.detail).collect();
    assert_eq!(details, ["created 1 snapshot", "created 6 snapshots", "created 6 snapshots"]);
}

/// Moves the primary off a draining server whose replacement has joined. Returns the kind of the event.
fn drain_primary(world: &mut World) -> EventKind {
    let drain = UpdateServer { draining: Some(true), ..UpdateServer::of(ServerId(1)) };
    world.run(Command::UpdateServer(drain)).expect("draining");
    let record = SegmentRecord { replicas: 3, ..record(&[1, 2, 3, 4]) };
    let change = SetChange::Replace { to: ReplicaId(4) };
    let command = ChangeSet::of(&record, change, "repair", "a replacement replica has joined");
    world.state.put_segment(record);
    world.run(Command::ChangeSet(command)).expect("replaced");
    world.state.events.values().last().expect("an event").kind
}

#[test]
fn a_drain_does_not_read_as_a_failover() {
    for (level, kind, origin) in [
        (SUPPORTED, EventKind::PrimaryMoved, "from s1 "),
        (RELEASE_0_4, EventKind::PrimaryReplaced, ""),
    ] {
        let mut world = with_volume(level);
        assert_eq!(drain_primary(&mut world), kind);
        let moved = format!(r#"Moved the primary of segment 0 of volume "db" {origin}to s4"#);
        assert_eq!(last_message(&world), format!("{moved}: a replacement replica has joined."));
    }
}

#[test]
fn level_5_stores_the_rows_of_release_0_4() {
    let mut world = with_volume(RELEASE_0_4);
    let before = world.state.events.len();
    remove_all(&mut world, 0..70, 3);
    count_snapshot(&mut world);
    count_snapshot(&mut world);
    drain_primary(&mut world);
    let cancel = UpdateServer { draining: Some(false), ..UpdateServer::of(ServerId(1)) };
    world.run(Command::UpdateServer(cancel)).expect("cancelled");
    world.run(Command::RegisterServer(register(2, 9))).expect("restarted");
    world.run(END_BURSTS).expect_err("needs level 6");

    let text = |row: &EventRow| {
        format!("{}|{}|{}|{}", row.kind.name(), row.subject, row.reason, row.detail)
    };
    let stored: Vec<_> = world.state.events.values().skip(before + 63).map(text).collect();
    let expected = [
        "member-removed|v1.63|silent|e2 primary s1 of s1 s2",
        "member-removed|6 segments|silent|summary of a burst; latest v1.69: e2 primary s1 of s1 s2",
        "policy-ran|p||created 2 snapshots",
        "server-cordoned|s1||",
        "server-drained|s1||",
        "primary-replaced|v1.0|a replacement replica has joined|e2 primary s4 of s2 s3 s4",
        "server-restarted|s2|another run of its process: an epoch is served by one|raised the epoch of 0 segments",
    ];
    assert_eq!(stored, expected);
    let trail = &world.state.monitoring.trail;
    assert_eq!((trail.bursts.len(), trail.servers.len()), (0, 0));
}
