#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Records what the checks of backup repositories have found.

use super::{Step, backup::is_text};
use crate::state::{
    ClusterState,
    backup::{CheckReport, CheckRow, DamagedBackups, Grantee},
    outcome::{Applied, Outcome, Rejected},
};

const REPOSITORIES_MAX: usize = 256;
/// The most volumes with damaged backups that the state records for one repository.
pub(crate) const DAMAGED_VOLUMES_MAX: usize = 64;

/// Whether the reporter may state or clear the damage of `volume`. An unreadable manifest names no volume.
fn may_report(program: Option<&Grantee>, volume: &str) -> bool {
    volume.is_empty() || program.is_none_or(|program| program.may_use(volume))
}

/// The repository's row after `report`.
pub(crate) fn reported(
    state: &ClusterState,
    report: &CheckReport,
    now_ms: u64,
) -> Result<CheckRow, Rejected> {
    let CheckReport { location, program, found } = report;
    let is_valid =
        |(volume, damaged): (&String, &DamagedBackups)| is_text(volume) && is_text(&damaged.newest);
    if location.is_empty() || !is_text(location) || !found.damaged.iter().all(is_valid) {
        return Err(Rejected::invalid("the location, a volume or a backup's id is invalid"));
    }
    let checks = &state.policies.backups.checks;
    let old = checks.get(location);
    if old.is_none() && checks.len() >= REPOSITORIES_MAX && evictable(state).is_none() {
        return Err(Rejected::conflict(format!(
            "{REPOSITORIES_MAX} repositories have damaged backups; run `tidewater backup forget` for unused ones"
        )));
    }
    let program = program.as_ref();
    let earlier = old.iter().flat_map(|row| &row.damaged);
    let of_others = earlier.filter(|(volume, _)| !may_report(program, volume));
    let own = found.damaged.iter().filter(|(volume, _)| may_report(program, volume));
    let damaged = of_others.chain(own).take(DAMAGED_VOLUMES_MAX);
    Ok(CheckRow {
        verified_ms: found.verified_ms.min(now_ms),
        damaged: damaged.map(|(volume, damaged)| (volume.clone(), damaged.clone())).collect(),
    })
}

/// The undamaged repository that was verified longest ago.
fn evictable(state: &ClusterState) -> Option<String> {
    let undamaged = state.policies.backups.checks.iter().filter(|(_, row)| row.damaged.is_empty());
    undamaged.min_by_key(|(_, row)| row.verified_ms).map(|(location, _)| location.clone())
}

pub(super) fn record(step: &mut Step<'_>, report: &CheckReport) -> Outcome {
    let row = reported(step.state, report, step.now_ms)?;
    let checks = &step.state.policies.backups.checks;
    if !checks.contains(&report.location)
        && checks.len() >= REPOSITORIES_MAX
        && let Some(location) = evictable(step.state)
    {
        step.state.policies.backups.checks.remove(&location);
    }
    let has_changed = step.state.policies.backups.checks.set(report.location.clone(), Some(row));
    Ok(if has_changed { Applied::Done } else { Applied::Unchanged })
}

/// Removes the repository's row, unless it records damage that `program` may not clear. Returns whether it did.
pub(super) fn forget(state: &mut ClusterState, location: &str, program: Option<&Grantee>) -> bool {
    let checks = &mut state.policies.backups.checks;
    let location = location.to_owned();
    let may_clear = |row: &CheckRow| row.damaged.keys().all(|volume| may_report(program, volume));
    checks.get(&location).is_some_and(may_clear) && checks.set(location, None)
}
