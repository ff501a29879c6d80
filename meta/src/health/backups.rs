#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Finds the volumes whose expected backup is overdue.

use jiff::Timestamp;
use tidewater_proto::{ids::VolumeId, rpc};

use crate::state::{State, backup::BackupRow};

/// The start of the period without a backup. A backup is as old as its snapshot, however recently it was copied.
fn unprotected_since(row: &BackupRow) -> Option<u64> {
    let last = row.last.as_ref().map(|last| last.snapshot_ms);
    last.or(row.expected.map(|expected| expected.since_ms))
}

/// The next backup has half an interval to finish. A time far in the future comes from a wrong clock, and must not
/// silence the warning until then.
fn is_overdue(row: &BackupRow, now_ms: u64) -> bool {
    row.expected.zip(unprotected_since(row)).is_some_and(|(expected, since_ms)| {
        now_ms.abs_diff(since_ms) > expected.every_ms.saturating_add(expected.every_ms / 2)
    })
}

/// The rows of the volumes outside the trash, with their names.
fn rows(state: &State) -> impl Iterator<Item = (&String, &BackupRow)> {
    state.policies.backups.rows.iter().filter_map(|(id, row)| {
        Some((&state.volumes.get(id).filter(|volume| volume.trashed.is_none())?.name, row))
    })
}

/// A subject and a message for each volume that is overdue.
pub(crate) fn overdue(state: &State, now_ms: u64) -> Vec<(String, String)> {
    let late = rows(state).filter(|(_, row)| is_overdue(row, now_ms));
    let describe = |(name, row): (&String, &BackupRow)| {
        let since = Timestamp::from_second((unprotected_since(row)? / 1_000).cast_signed()).ok()?;
        let problem = if row.last.is_some() {
            format!("the last backup has the data of {since}")
        } else {
            format!("no backup has succeeded since one was first expected at {since}")
        };
        let advice = "check the backup job, or run `tidewater backup expect --clear`";
        Some((name.clone(), format!("{problem}; {advice}")))
    };
    late.filter_map(describe).collect()
}

pub(crate) fn status(row: &BackupRow, now_ms: u64) -> rpc::BackupStatus {
    rpc::BackupStatus {
        last: row.last.as_ref().map(|last| rpc::LastBackup {
            id: last.id.clone(),
            snapshot_ms: last.snapshot_ms,
            finished_ms: last.finished_ms,
        }),
        every_ms: row.expected.map_or(0, |expected| expected.every_ms),
        overdue: is_overdue(row, now_ms),
    }
}

/// The name and status of each volume that has a recorded or an expected backup.
pub(crate) fn statuses(state: &State, now_ms: u64) -> Vec<(String, rpc::BackupStatus)> {
    rows(state).map(|(name, row)| (name.clone(), status(row, now_ms))).collect()
}

/// The status of a volume that has a recorded or an expected backup.
pub(crate) fn of(state: &State, volume: VolumeId, now_ms: u64) -> Option<rpc::BackupStatus> {
    state.policies.backups.rows.get(&volume).map(|row| status(row, now_ms))
}

#[cfg(test)]
mod tests {
    use tidewater_proto::ids::VolumeId;

    use super::*;
    use crate::{
        state::{backup::Op, command::Command, outcome::Outcome},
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
        let (backup, snapshot_id) = (format!("b{snapshot_ms}"), snapshot_ms);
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

    #[test]
    fn backup_is_as_old_as_its_snapshot() {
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
