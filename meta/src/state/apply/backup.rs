#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Records backups, and the interval at which they are expected.

use tidewater_proto::ids::VolumeId;

use super::{Step, events::Note, volumes};
use crate::state::{
    backup::{BackupRow, Expectation, LastBackup, Op},
    outcome::{Applied, Outcome, Rejected},
    rows::EventKind,
};

const INTERVAL_MS_MIN: u64 = 1_000;

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::Record { volume, backup, snapshot_id, snapshot_ms } => {
            let last = LastBackup {
                id: backup.clone(),
                snapshot_id: *snapshot_id,
                snapshot_ms: step.now_ms.min(*snapshot_ms),
                finished_ms: step.now_ms,
            };
            record(step, *volume, last)
        }
        Op::Expect { volume, every_ms } => expect(step, volume, *every_ms),
    }
}

fn record(step: &mut Step<'_>, id: VolumeId, last: LastBackup) -> Outcome {
    if !step.state.volumes.contains(&id) {
        return Err(Rejected::UnknownVolumeId { id });
    }
    // A snapshot's id is a past log index. A higher one would hide all later backups.
    if last.snapshot_id >= step.revision.0 || !volumes::is_name(&last.id) {
        return Err(Rejected::invalid("the id of the backup or of its snapshot is invalid"));
    }
    let row = step.state.policies.backups.rows.get(&id).cloned().unwrap_or_default();
    if row.last.as_ref().is_some_and(|known| known.snapshot_id > last.snapshot_id) {
        return Ok(Applied::Unchanged);
    }
    step.state.policies.backups.rows.insert(id, BackupRow { last: Some(last), ..row });
    Ok(Applied::Done)
}

fn expect(step: &mut Step<'_>, name: &str, every_ms: Option<u64>) -> Outcome {
    let volume = volumes::named(step.state, name)?;
    if every_ms.is_some_and(|every_ms| every_ms < INTERVAL_MS_MIN) {
        return Err(Rejected::invalid("the interval between backups must be at least 1s"));
    }
    let mut row = step.state.policies.backups.rows.get(&volume.id).cloned().unwrap_or_default();
    if row.expected.map(|expected| expected.every_ms) == every_ms {
        return Ok(Applied::Unchanged);
    }
    let since_ms = row.expected.map_or(step.now_ms, |expected| expected.since_ms);
    row.expected = every_ms.map(|every_ms| Expectation { every_ms, since_ms });
    if row == BackupRow::default() {
        step.state.policies.backups.rows.remove(&volume.id);
    } else {
        step.state.policies.backups.rows.insert(volume.id, row);
    }
    let detail =
        every_ms.map_or_else(|| "not expected".to_owned(), |ms| format!("expected every {ms} ms"));
    step.event(EventKind::BackupChanged, Note::by("operator", volume.name, detail));
    Ok(Applied::Done)
}
