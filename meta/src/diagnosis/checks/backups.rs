//! Finds overdue and damaged backups, and describes the backup status of volumes and repositories.

use jiff::Timestamp;
use tidewater_proto::{ids::VolumeId, rpc, template::former_name, units::counted};

use crate::{
    diagnosis::Problem,
    state::{
        ClusterState,
        backup::{DamagedBackups, Expectation, LastBackup},
        job::Task,
    },
};

/// The lost clusters from which `backup restore --all` has not restored everything in its plan.
pub(crate) fn partly_restored(state: &ClusterState) -> Vec<Problem> {
    let problem = |(cluster, steps): (&String, &String)| {
        (
            "cluster".to_owned(),
            format!("the restore of cluster {cluster} has not completed {steps}"),
        )
    };
    state.policies.restored.unrestored.iter().map(problem).collect()
}

/// Returns a message if the next backup is more than half an interval late. A backup's age counts from its snapshot,
/// not from its upload.
fn describe_gap(last: Option<&LastBackup>, expected: Expectation, now_ms: u64) -> Option<String> {
    let Expectation { every_ms, since_ms } = expected;
    let since_ms = last.map_or(since_ms, |last| last.snapshot_ms);
    // A time far in the future comes from a wrong clock, and must not silence the warning until then.
    if now_ms.abs_diff(since_ms) <= every_ms.saturating_add(every_ms / 2) {
        return None;
    }
    let since = Timestamp::from_second((since_ms / 1_000).cast_signed()).unwrap_or_default();
    Some(if last.is_some() {
        format!("the last backup has the data of {since}")
    } else {
        format!("no backup has succeeded since one was first expected at {since}")
    })
}

/// Whether schedules back the volume up: it is not a standby, a retired template or an unfinished import.
fn is_eligible(state: &ClusterState, id: VolumeId, name: &str) -> bool {
    let task = state.jobs.rows.get(&id).map(|row| &row.task);
    state.standby(id).is_none()
        && former_name(name, id).is_none()
        && !matches!(task, Some(Task::Import { .. }))
}

/// The message for a volume whose backup is overdue in any repository. The cluster knows the schedules' prefixes, so
/// this includes a volume that its schedule has never seen.
fn overdue_message(state: &ClusterState, id: VolumeId, now_ms: u64) -> Option<String> {
    let volume = state.volumes.get(&id)?;
    let row = state.policies.backups.rows.get(&id);
    let own = row.and_then(|row| row.expected);
    let promoted_ms = state.policies.standbys.rows.get(&id).map_or(0, |row| row.changed_ms);
    let began_ms = volume.created_ms.max(promoted_ms).max(own.map_or(0, |own| own.since_ms));
    let mut schedules = state
        .schedules_of(&volume.name, false)
        .filter(|_| !row.is_some_and(|row| row.is_exempt) && is_eligible(state, id, &volume.name));
    let scheduled = schedules.find_map(|(coverage, expected)| {
        let location = &coverage.location;
        let last = row.and_then(|row| row.repositories.get(location)).map(|stored| &stored.last);
        let since_ms = expected.since_ms.max(began_ms);
        let gap = describe_gap(last, Expectation { since_ms, ..expected }, now_ms)?;
        Some(format!(
            "in repository {location}, {gap}; check its schedule, or run `tidewater backup forget` if it is no \
             longer used"
        ))
    });
    scheduled.or_else(|| {
        let gap = describe_gap(row?.last.as_ref(), own?, now_ms)?;
        Some(format!("{gap}; check the backup job, or run `tidewater backup expect --clear`"))
    })
}

/// The volumes outside the trash whose backup is overdue.
pub(crate) fn overdue(state: &ClusterState, now_ms: u64) -> Vec<Problem> {
    let tables = &state.policies.backups;
    if tables.rows.len() + tables.schedules.len() == 0 {
        return Vec::new();
    }
    let names = state.index.names.iter();
    names
        .filter_map(|(name, &id)| Some((name.clone(), overdue_message(state, id, now_ms)?)))
        .collect()
}

/// One problem for each repository and volume with damaged backups.
pub(crate) fn damaged(state: &ClusterState) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (location, row) in state.policies.backups.checks.iter() {
        for (volume, DamagedBackups { count, newest }) in &row.damaged {
            let backups = counted(*count as usize, "backup");
            let message = if volume.is_empty() {
                format!("the manifest of {backups} is unreadable; the newest is {newest}")
            } else {
                format!("{backups} of volume {volume:?} cannot be restored; the newest is {newest}")
            };
            problems.push((location.clone(), message));
        }
    }
    problems
}

/// What the checks of each repository have found.
pub(crate) fn repository_checks(state: &ClusterState) -> Vec<rpc::RepositoryCheck> {
    let describe = |(volume, damaged): (&String, &DamagedBackups)| rpc::DamagedBackups {
        volume: volume.clone(),
        count: damaged.count,
        newest: damaged.newest.clone(),
    };
    let rows = state.policies.backups.checks.iter();
    rows.map(|(location, row)| rpc::RepositoryCheck {
        location: location.clone(),
        verified_ms: row.verified_ms,
        damaged: row.damaged.iter().map(describe).collect(),
    })
    .collect()
}

/// The name and status of each volume outside the trash that has a recorded or an expected backup.
pub(crate) fn statuses(state: &ClusterState, now_ms: u64) -> Vec<(String, rpc::BackupStatus)> {
    let names = state.index.names.iter();
    names.filter_map(|(name, &id)| of(state, id, now_ms).map(|own| (name.clone(), own))).collect()
}

/// The status of a volume that has a recorded or an expected backup.
pub(crate) fn of(state: &ClusterState, volume: VolumeId, now_ms: u64) -> Option<rpc::BackupStatus> {
    let overdue = overdue_message(state, volume, now_ms).is_some();
    let Some(row) = state.policies.backups.rows.get(&volume) else {
        return overdue.then(|| rpc::BackupStatus { overdue, ..rpc::BackupStatus::default() });
    };
    let describe = |last: &LastBackup| rpc::LastBackup {
        id: last.id.clone(),
        snapshot_ms: last.snapshot_ms,
        finished_ms: last.finished_ms,
    };
    let repositories = row.repositories.iter().map(|(location, stored)| rpc::RepositoryBackup {
        location: location.clone(),
        repository: stored.repository.clone(),
        last: Some(describe(&stored.last)),
    });
    Some(rpc::BackupStatus {
        last: row.last.as_ref().map(describe),
        every_ms: row.expected.map_or(0, |expected| expected.every_ms),
        overdue,
        repositories: repositories.collect(),
    })
}

#[cfg(test)]
mod tests {
    use tidewater_proto::ids::VolumeId;

    use super::*;
    use crate::{
        state::{
            backup::{CheckReport, CheckRow, Coverage, Grantee, Op, Report, Stored},
            command::Command,
            outcome::Outcome,
        },
        testing::{World, volume},
    };

    const ID: VolumeId = VolumeId(1);

    /// The clock of a `World` is its revision, in milliseconds.
    fn expecting_at(now_ms: u64) -> World {
        let mut world = World::new(0);
        world.run(Command::CreateVolume(volume("v", 1))).unwrap();
        world.revision = now_ms - 1;
        expect(&mut world, Some(1_000)).unwrap();
        world
    }

    fn expect(world: &mut World, every_ms: Option<u64>) -> Outcome {
        world.run(Command::Backup(Op::Expect { volume: "v".into(), every_ms }))
    }

    fn record(world: &mut World, snapshot_ms: u64) -> Outcome {
        let backup = format!("b{snapshot_ms}");
        let snapshot_id = snapshot_ms;
        world.run(Command::Backup(Op::Record { volume: ID, backup, snapshot_id, snapshot_ms }))
    }

    fn late(world: &World, now_ms: u64) -> Vec<String> {
        overdue(&world.state, now_ms).into_iter().map(|(subject, _)| subject).collect()
    }

    #[test]
    fn volume_without_a_backup_is_overdue_however_often_the_expectation_is_repeated() {
        let mut world = expecting_at(100);
        world.revision = 1_500;
        for every_ms in [1_000, 2_000, 1_000] {
            expect(&mut world, Some(every_ms)).unwrap();
        }
        assert!(late(&world, 1_600).is_empty());
        assert_eq!(late(&world, 1_601), ["v"]);
        assert!(expect(&mut world, Some(999)).is_err());
        expect(&mut world, None).unwrap();
        assert!(statuses(&world.state, 1_601).is_empty());
    }

    fn schedule(world: &mut World, location: &str, grant: Option<&str>) {
        let program = grant.map(|grant| Grantee { name: "p".into(), volumes: vec![grant.into()] });
        let coverage =
            Coverage { location: location.into(), prefix: "v".into(), follows: false, program };
        let every_ms = Some(1_000);
        let problems = Vec::new();
        let report =
            Report { coverage, every_ms, replaces_interval: true, problems, is_partial: false };
        world.run(Command::Backup(Op::Report(Box::new(report)))).unwrap();
    }

    #[test]
    fn backups_in_one_repository_do_not_hide_their_absence_from_another() {
        let mut world = expecting_at(100);
        schedule(&mut world, "near", None);
        schedule(&mut world, "far", None);
        world.revision = 5_000;
        let last =
            LastBackup { id: "b".into(), snapshot_id: 1, snapshot_ms: 5_000, finished_ms: 0 };
        let location = "near".into();
        let stored = Stored { repository: "r".into(), last };
        world.run(Command::Backup(Op::RecordIn { volume: ID, location, stored })).unwrap();
        assert!(overdue(&world.state, 5_100)[0].1.starts_with("in repository far, no backup"));

        let forget = |program| Command::Backup(Op::Forget { location: "far".into(), program });
        let other_program = Grantee { name: "p".into(), volumes: vec!["*".into()] };
        assert!(world.run(forget(Some(other_program))).is_err(), "the schedule is an admin's");
        world.run(forget(None)).unwrap();
        assert!(late(&world, 5_100).is_empty());
        assert_eq!(late(&world, 9_000), ["v"]);
        world.run(Command::Backup(Op::Forget { location: "near".into(), program: None })).unwrap();
        assert!(late(&world, 9_000).is_empty(), "forgetting the last schedule clears the interval");
    }

    #[test]
    fn stopped_schedule_covers_its_later_volumes_until_they_are_cleared() {
        let mut world = World::new(0);
        schedule(&mut world, "far", Some("v"));
        world.revision = 5_000;
        for name in ["v", "v-not-granted", "other"] {
            world.run(Command::CreateVolume(volume(name, 1))).unwrap();
        }
        assert!(late(&world, 6_000).is_empty());
        assert_eq!(late(&world, 7_000), ["v"]);
        expect(&mut world, None).unwrap();
        assert!(late(&world, 7_000).is_empty());
    }

    #[test]
    fn program_states_and_clears_only_the_damage_of_its_own_volumes() {
        let mut world = World::new(0);
        let program = || Some(Grantee { name: "p".into(), volumes: vec!["own".into()] });
        let mut report = |program, volumes: &[&str]| {
            let entry =
                |&volume: &&str| (volume.into(), DamagedBackups { count: 2, newest: "b".into() });
            let found =
                CheckRow { verified_ms: u64::MAX, damaged: volumes.iter().map(entry).collect() };
            let report = CheckReport { location: "far".into(), program, found };
            world.run(Command::Backup(Op::ReportCheck(Box::new(report)))).unwrap();
            let row = repository_checks(&world.state).remove(0);
            assert!(row.verified_ms <= world.revision, "a wrong clock cannot postdate a check");
            row.damaged.into_iter().map(|damaged| damaged.volume).collect::<Vec<_>>()
        };
        assert_eq!(report(program(), &["own", "other"]), ["own"]);
        assert_eq!(report(None, &["own", "other"]), ["other", "own"]);
        assert_eq!(report(program(), &[]), ["other"]);
        assert!(damaged(&world.state)[0].1.starts_with("2 backups of volume \"other\""));

        let forget = |program| Command::Backup(Op::Forget { location: "far".into(), program });
        assert!(world.run(forget(program())).is_err());
        world.run(forget(None)).unwrap();
        assert!(damaged(&world.state).is_empty());
    }

    #[test]
    fn backup_age_counts_from_its_snapshot() {
        let mut world = expecting_at(100);
        world.revision = 5_000;
        record(&mut world, 4_000).unwrap();
        assert!(late(&world, 5_500).is_empty());
        world.revision = 6_000;
        for snapshot_ms in [4_000, 3_000] {
            record(&mut world, snapshot_ms).unwrap();
        }
        assert_eq!(late(&world, 6_002), ["v"]);
        let last = statuses(&world.state, 6_002).remove(0).1.last.unwrap();
        assert_eq!((last.id.as_str(), last.finished_ms), ("b4000", 6_001));
        assert!(record(&mut world, u64::MAX).is_err(), "the snapshot cannot exist");
    }

    #[test]
    fn backup_from_a_clock_that_was_ahead_is_overdue() {
        let mut world = expecting_at(1_000_000);
        record(&mut world, 1_000_000).unwrap();
        assert_eq!(late(&world, 5_000), ["v"]);
    }

    #[test]
    fn record_follows_its_volume_through_rename_trash_and_purge() {
        let mut world = expecting_at(100);
        world.run(Command::RenameVolume { name: "v".into(), to: "w".into() }).unwrap();
        world.run(Command::CreateVolume(volume("v", 1))).unwrap();
        assert_eq!(late(&world, 9_000), ["w"]);
        let delete = Command::DeleteVolume { name: "w".into(), keep_ms: 1 };
        world.run(delete.clone()).unwrap();
        assert!(late(&world, 9_000).is_empty());
        world.run(Command::RestoreVolume { id: ID, name: String::new() }).unwrap();
        assert_eq!(late(&world, 9_000), ["w"]);
        world.run(delete).unwrap();
        world.run(Command::PurgeVolume { id: ID, deletion: None }).unwrap();
        assert!(record(&mut world, 50).is_err());
        assert!(!world.state.policies.backups.rows.contains(&ID));
    }
}
