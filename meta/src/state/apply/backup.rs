#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Records backups, and the schedules and intervals that make them expected.

use std::collections::BTreeMap;

use tidewater_proto::{ids::VolumeId, rpc::StandbyProblemKind};

use super::{Step, events::Note, repository_checks, volumes};
use crate::state::{
    ClusterState,
    backup::{
        BackupRow, Coverage, Expectation, Grantee, LastBackup, Op, RecordedProblem, Report,
        ScheduleRow, Stored,
    },
    outcome::{Applied, Outcome, Rejected},
    rows::EventKind,
};

const INTERVAL_MS_MIN: u64 = 1_000;
const LOCATION_BYTES_MAX: usize = 4_096;
/// Repositories that a volume remembers. The one with the oldest backup is forgotten.
const REPOSITORIES_MAX: usize = 16;
/// Prefixes of one program's schedules, or of all admins' schedules.
const SCHEDULES_MAX: usize = 256;
/// Problems of one prefix.
pub(crate) const PROBLEMS_MAX: usize = 2_048;

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    let finished = |id: &String, snapshot_id, snapshot_ms| LastBackup {
        id: id.clone(),
        snapshot_id,
        snapshot_ms: step.now_ms.min(snapshot_ms),
        finished_ms: step.now_ms,
    };
    match op {
        Op::Record { volume, backup, snapshot_id, snapshot_ms } => {
            let last = finished(backup, *snapshot_id, *snapshot_ms);
            record(step, *volume, last)
        }
        Op::RecordIn { volume, location, stored: Stored { repository, last } } => {
            let last = finished(&last.id, last.snapshot_id, last.snapshot_ms);
            record_in(step, *volume, location, Stored { repository: repository.clone(), last })
        }
        Op::Expect { volume, every_ms } => expect(step, volume, *every_ms),
        Op::Report(report) => {
            let row = reported(step.state, report, step.now_ms)?;
            let has_changed = step.state.policies.backups.schedules.set(report.coverage.key(), row);
            Ok(if has_changed { Applied::Done } else { Applied::Unchanged })
        }
        Op::ReportCheck(report) => repository_checks::record(step, report),
        Op::Forget { location, program } => forget(step, location, program.as_ref()),
    }
}

pub(super) fn is_text(text: &str) -> bool {
    text.len() <= LOCATION_BYTES_MAX && !text.contains(char::is_control)
}

fn record_in(step: &mut Step<'_>, id: VolumeId, location: &str, stored: Stored) -> Outcome {
    if !is_text(location) || !volumes::is_name(&stored.repository) {
        return Err(Rejected::invalid("the repository's location or id is invalid"));
    }
    let applied = record(step, id, stored.last.clone())?;
    let row = step.state.policies.backups.rows.get_mut(&id).filter(|row| row.expected.is_some());
    let Some(BackupRow { repositories, .. }) = row else { return Ok(applied) };
    if repositories.get(location).is_none_or(|old| old.last.snapshot_id <= stored.last.snapshot_id)
    {
        repositories.insert(location.to_owned(), stored);
    }
    let oldest = repositories.iter().min_by_key(|(_, stored)| stored.last.finished_ms);
    if let Some(oldest) = oldest.map(|(location, _)| location.clone())
        && repositories.len() > REPOSITORIES_MAX
    {
        repositories.remove(&oldest);
    }
    Ok(Applied::Done)
}

/// The schedule's row after `report`, or `None` if nothing remains to be recorded.
pub(crate) fn reported(
    state: &ClusterState,
    report: &Report,
    now_ms: u64,
) -> Result<Option<ScheduleRow>, Rejected> {
    let coverage = &report.coverage;
    let schedules = &state.policies.backups.schedules;
    if !is_text(&coverage.location)
        || !is_text(&coverage.prefix)
        || report.every_ms.is_some_and(|every_ms| every_ms < INTERVAL_MS_MIN)
    {
        return Err(Rejected::invalid("the schedule's location, prefix or interval is invalid"));
    }
    let old = schedules.get(&coverage.key());
    let own = schedules.values().filter(|row| row.coverage.owner() == coverage.owner());
    if old.is_none() && own.count() >= SCHEDULES_MAX {
        return Err(Rejected::conflict(format!(
            "schedules already cover {SCHEDULES_MAX} prefixes; run `tidewater backup forget` for unused repositories"
        )));
    }
    let before = old.and_then(|row| row.expected);
    let stated = report.every_ms.filter(|_| report.replaces_interval || before.is_none());
    let since_ms = before.map_or(now_ms, |expected| expected.since_ms);
    let expected = stated.map(|every_ms| Expectation { every_ms, since_ms }).or(before);

    let earlier = old.iter().flat_map(|row| &row.problems);
    let earlier: BTreeMap<_, _> =
        earlier.map(|known| ((&known.problem.volume, known.problem.kind), known)).collect();
    let mut problems = BTreeMap::new();
    if report.is_partial {
        problems.extend(earlier.iter().map(|(&key, &known)| (key, known.clone())));
    }
    for problem in &report.problems {
        let key = (&problem.volume, problem.kind);
        let binding = state.binding(problem);
        let known = earlier.get(&key).filter(|known| known.binding == binding);
        let since_ms = known.map_or(now_ms, |known| known.since_ms);
        problems.insert(key, RecordedProblem { problem: problem.clone(), since_ms, binding });
    }
    let problems: Vec<_> = problems.into_values().take(PROBLEMS_MAX).collect();
    let is_needed = expected.is_some() || !problems.is_empty();
    Ok(is_needed.then(|| ScheduleRow { coverage: coverage.clone(), expected, problems }))
}

fn forget(step: &mut Step<'_>, location: &str, program: Option<&Grantee>) -> Outcome {
    let state = &*step.state;
    let schedules = state.policies.backups.schedules.iter().filter(|(_, row)| {
        row.coverage.location == location
            && program.is_none_or(|program| program.name == row.coverage.owner())
    });
    let schedules: Vec<_> = schedules.map(|(_, row)| row.clone()).collect();
    let rows = state.policies.backups.rows.iter().filter(|&(&id, row)| {
        row.repositories.contains_key(location)
            && program.is_none_or(|program| program.may_use(state.volume_name(id)))
    });
    let volumes: Vec<_> = rows.map(|(&id, _)| id).collect();
    let records = policy_records(state, location, program);
    let had_check = repository_checks::forget(step.state, location, program);
    let former = &mut step.state.policies.protection.former_repositories;
    let was_former = program.is_none() && former.set(location.to_owned(), None);
    if schedules.is_empty() && volumes.is_empty() && records.is_empty() && !had_check && !was_former
    {
        return Err(Rejected::not_found(format!(
            "the cluster has recorded no schedule or expected backup at {location:?}"
        )));
    }
    let tables = &mut step.state.policies.backups;
    for row in &schedules {
        // A standby of a replaced source still has the wrong data, so its promotion stays blocked.
        let mut problems = row.problems.clone();
        problems.retain(|known| known.problem.kind == i32::from(StandbyProblemKind::Superseded));
        let coverage = row.coverage.clone();
        let kept =
            (!problems.is_empty()).then_some(ScheduleRow { coverage, expected: None, problems });
        tables.schedules.set(row.coverage.key(), kept);
    }
    for id in volumes {
        if let Some(row) = tables.rows.get_mut(&id) {
            row.repositories.remove(location);
        }
    }
    for row in schedules.iter().filter(|row| row.expected.is_some()) {
        clear_intervals(step.state, &row.coverage);
    }
    for (volume, policy) in records {
        let by_policy = step.state.policies.protection.records.get_mut(&volume);
        if let Some(record) = by_policy.and_then(|records| records.get_mut(&policy)) {
            record.backup = None;
            record.unsaved_ms.get_or_insert(step.now_ms);
        }
    }
    let note = Note::by("operator", location.to_owned(), "repository forgotten");
    step.event(EventKind::BackupChanged, note);
    Ok(Applied::Done)
}

/// The volume and the policy's id of each backup that a policy has recorded at `location`.
fn policy_records(
    state: &ClusterState,
    location: &str,
    program: Option<&Grantee>,
) -> Vec<(VolumeId, u64)> {
    let tables = &state.policies.protection;
    let mut found = Vec::new();
    for policy in tables.rows.values().filter(|policy| policy.settings.repository == location) {
        let saved = tables.records.iter().filter(|&(&volume, records)| {
            records.get(&policy.id).is_some_and(|record| record.backup.is_some())
                && program.is_none_or(|program| program.may_use(state.volume_name(volume)))
        });
        found.extend(saved.map(|(&volume, _)| (volume, policy.id)));
    }
    found
}

/// Clears the intervals that a forgotten schedule has set, except on volumes that have another schedule or repository.
fn clear_intervals(state: &mut ClusterState, coverage: &Coverage) {
    let uncovered = state.index.names.iter().filter(|(name, _)| {
        coverage.includes(name) && state.schedules_of(name, coverage.follows).next().is_none()
    });
    for id in uncovered.map(|(_, &id)| id).collect::<Vec<_>>() {
        if coverage.follows {
            if let Some(row) = state.policies.standbys.rows.get_mut(&id) {
                row.every_ms = None;
            }
        } else if let Some(row) = state.policies.backups.rows.get(&id)
            && row.repositories.is_empty()
        {
            let last = row.last.clone();
            let row = last.is_some().then(|| BackupRow { last, ..BackupRow::default() });
            state.policies.backups.rows.set(id, row);
        }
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
    let is_exempt = every_ms.is_none() && step.state.schedules_of(name, false).next().is_some();
    if (row.expected.map(|expected| expected.every_ms), row.is_exempt) == (every_ms, is_exempt) {
        return Ok(Applied::Unchanged);
    }
    row.is_exempt = is_exempt;
    row.repositories.retain(|_, _| every_ms.is_some());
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
