#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Finds missed snapshots, late backups, and expired snapshots that readers keep from being deleted.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::VolumeId,
    protection::{Timetable, readable_time},
};

use super::{TOLERANCE_MS, limit, missed_since};
use crate::{
    fleet::Millis,
    state::{ClusterState, protection::PolicyRow, snapshot::SnapshotKey},
};

/// A reader may keep an expired snapshot for one interval of the schedule, and for at least this long.
const READER_GRACE_MIN: Millis = 30_000;
/// A gap that has ended is reported until the next snapshot, and for at least this long.
const GAP_REPORT_MS_MIN: u64 = 3_600_000;

/// A subject and a message.
type Problem = (String, String);

/// The ways in which policies have fallen behind. They follow from replicated state, so a new leader reports them too.
#[derive(Debug, Default)]
pub(crate) struct Lapses {
    pub(crate) snapshots: Vec<Problem>,
    pub(crate) backups: Vec<Problem>,
    pub(crate) missing_volumes: Vec<Problem>,
    pub(crate) crowded_volumes: Vec<Problem>,
}

pub(crate) fn lapses(state: &ClusterState, wall_ms: u64) -> Lapses {
    let mut lapses = Lapses::default();
    let mut scheduled: BTreeSet<_> = state.snapshots.schedules.keys().copied().collect();
    for policy in state.policies.protection.rows.values() {
        let timetable = Timetable::of(&policy.settings);
        lapses.missing_volumes.extend(missing_volumes(state, policy));
        for volume in state.covered(policy) {
            scheduled.insert(volume);
            let problem = |text| {
                (state.volume_name(volume).to_owned(), format!("policy {:?} {text}", policy.name))
            };
            match &timetable {
                Ok(timetable) => {
                    lapses
                        .snapshots
                        .extend(gap(state, policy, timetable, volume, wall_ms).map(problem));
                    lapses.backups.extend(
                        late_backup(state, policy, timetable, volume, wall_ms).map(problem),
                    );
                }
                Err(error) => lapses.snapshots.push(problem(format!("cannot run: {error}"))),
            }
        }
    }
    let crowded = |id| {
        let volume = state.volumes.get(&id).filter(|row| row.trashed.is_none())?;
        Some((volume.name.clone(), limit::crowding(state, id)?))
    };
    lapses.crowded_volumes = scheduled.into_iter().filter_map(crowded).collect();
    lapses
}

fn missing_volumes(state: &ClusterState, policy: &PolicyRow) -> Option<Problem> {
    let mut missing =
        policy.settings.volumes.iter().filter(|name| state.volume_named(name).is_none());
    let first = missing.next()?;
    let message = match missing.count() {
        0 => format!("the policy names volume {first:?}, which does not exist"),
        more => format!("the policy names volume {first:?} and {more} more that do not exist"),
    };
    Some((format!("policy {}", policy.name), message))
}

fn gap(
    state: &ClusterState,
    policy: &PolicyRow,
    timetable: &Timetable,
    volume: VolumeId,
    wall_ms: u64,
) -> Option<String> {
    if let Some(due_ms) = missed_since(state, policy, timetable, volume, wall_ms) {
        let is_restoring = state.jobs.live.contains(&volume);
        let cause = if is_restoring { ", because it waits for the live restore" } else { "" };
        return Some(format!("has missed every snapshot since {}{cause}", readable_time(due_ms)));
    }
    let record = state.policy_record(policy.id, volume)?;
    let gap = record.gap.as_ref()?;
    let is_recent = gap.end == record.taken_ms || wall_ms.abs_diff(gap.end) < GAP_REPORT_MS_MIN;
    is_recent.then(|| {
        format!(
            "missed its snapshots from {} until it resumed at {}",
            readable_time(gap.start),
            readable_time(gap.end)
        )
    })
}

fn late_backup(
    state: &ClusterState,
    policy: &PolicyRow,
    timetable: &Timetable,
    volume: VolumeId,
    wall_ms: u64,
) -> Option<String> {
    let unsaved_ms = state.policy_record(policy.id, volume)?.unsaved_ms?;
    let slot = timetable.slot(unsaved_ms);
    let is_late = wall_ms.abs_diff(unsaved_ms) > TOLERANCE_MS.max((slot.end - slot.start) / 2);
    (is_late && state.standby(volume).is_none()).then(|| {
        format!(
            "has been waiting for a backup to {} since {}",
            policy.settings.repository,
            readable_time(unsaved_ms)
        )
    })
}

/// Since when each expired snapshot has been kept for its readers.
#[derive(Debug, Default)]
pub(crate) struct Readers(BTreeMap<SnapshotKey, Millis>);

impl Readers {
    /// Returns the snapshots of [`super::ProtectionPlan::read`] that have been kept for too long.
    pub(crate) fn overdue(
        &mut self,
        state: &ClusterState,
        read: &[(SnapshotKey, u64)],
        now: Millis,
    ) -> Vec<Problem> {
        let before = std::mem::take(&mut self.0);
        let mut found = Vec::new();
        for &(key, every_ms) in read {
            let since = before.get(&key).copied().unwrap_or(now);
            self.0.insert(key, since);
            if now.saturating_sub(since) >= every_ms.max(READER_GRACE_MIN) {
                let message =
                    "the snapshot has expired but is still attached; see `tidewater attach list`";
                found.push((state.snapshot_label(key), message.to_owned()));
            }
        }
        found
    }
}
