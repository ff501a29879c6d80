//! Volumes in the trash.

use tidewater_proto::ids::Revision;

use super::*;
use crate::{
    state::{apply::apply, command::Proposal, outcome::Rejected},
    testing::volume,
};

const YEAR_MS: u64 = 365 * 24 * 3_600_000;

/// A cluster with one volume, deleted at wall-clock time `deleted_ms`.
fn trashed(deleted_ms: u64, keep_ms: u64) -> Log {
    let mut log = Log::new(0);
    log.run(Command::CreateVolume(volume("v", 1))).expect("create");
    delete(&mut log, deleted_ms, keep_ms);
    log
}

fn delete(log: &mut Log, now_ms: u64, keep_ms: u64) {
    log.revision += 1;
    let command = Command::DeleteVolume { name: "v".to_owned(), keep_ms };
    let delete = Proposal { now_ms, command };
    apply(&mut log.state, Revision(log.revision), &delete).expect("delete");
}

/// The commands planned `now` milliseconds after the leader started.
fn trash_at(planner: &mut Planner, state: &ClusterState, now: Millis) -> Vec<Command> {
    let servers = &BTreeMap::new();
    let spares = &[][..];
    planner.plan(&world(state, servers, spares, now))
}

fn purges(commands: &[Command]) -> usize {
    commands.iter().filter(|c| matches!(c, Command::PurgeVolume { .. })).count()
}

#[test]
fn trash_retention_ignores_the_previous_leaders_clock() {
    for deleted_ms in [0, YEAR_MS, 100 * YEAR_MS] {
        let log = trashed(deleted_ms, 1_000);
        let mut planner = Planner::default();
        let mut at = |now| purges(&trash_at(&mut planner, &log.state, now));
        assert_eq!([at(50), at(1_049), at(1_050)], [0, 0, 1], "deleted at {deleted_ms}");
    }
}

#[test]
fn a_dead_primary_is_replaced_before_the_trash_is_emptied() {
    let mut log = Log::new(6);
    for index in 0..2 * COMMANDS_MAX {
        let name = format!("v{index}");
        log.run(Command::CreateVolume(volume(&name, 1))).expect("create");
        log.run(Command::DeleteVolume { name, keep_ms: 0 }).expect("delete");
    }
    log.state.put_segment(record(&[1, 2, 3]));
    let servers = servers(&[(1, 5_000)]);
    let plan = Planner::default().plan(&world(&log.state, &servers, &[], NOW));
    assert_eq!(changes(&plan), [SetChange::Replace { to: ReplicaId(2) }]);
    assert_eq!(purges(&plan), TRASH_COMMANDS_MAX);
}

#[test]
fn a_new_leader_resumes_the_trash_timer_from_the_recorded_value() {
    let keep_ms = 10 * TRASH_RECORD_MS;
    let mut log = trashed(YEAR_MS, keep_ms);
    let mut leaders = 0;
    let mut waited = 0;
    // Each leader's term is shorter than the retention period.
    'kept: loop {
        leaders += 1;
        let mut planner = Planner::default();
        for step in 0..=5 {
            let commands = trash_at(&mut planner, &log.state, step * TRASH_RECORD_MS / 2);
            if purges(&commands) > 0 {
                break 'kept;
            }
            waited += u64::from(step > 0) * TRASH_RECORD_MS / 2;
            for command in commands {
                log.run(command).expect("planned on this very state");
            }
        }
        assert!(leaders < 10, "never purged");
    }
    assert!((keep_ms..2 * keep_ms).contains(&waited), "purged after {waited} of {keep_ms} ms");
}

#[test]
fn a_purge_planned_before_the_volume_was_restored_and_deleted_again_is_refused() {
    let mut log = trashed(0, 1_000);
    let mut planner = Planner::default();
    trash_at(&mut planner, &log.state, 0);
    let stale = trash_at(&mut planner, &log.state, 1_000).remove(0);
    let id = VolumeId(1);
    log.run(Command::RestoreVolume { id, name: String::new() }).expect("restore");
    assert_eq!(log.run(stale.clone()), Err(Rejected::NotInTrash { id }));
    delete(&mut log, 0, 1_000);
    assert_eq!(log.run(stale), Err(Rejected::OtherDeletion { id }));
    let mut at = |now| purges(&trash_at(&mut planner, &log.state, now));
    assert_eq!([at(1_100), at(2_099), at(2_100)], [0, 0, 1], "the retention period restarts");
}
