#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Describes standbys: their state, their lag and the problems that their schedules report.

use tidewater_proto::{ids::VolumeId, rpc};

use crate::state::{
    ClusterState,
    backup::{RecordedProblem, ScheduleRow},
    standby::{Backup, Phase, Source, StandbyRow},
};

/// The lag allowed, in schedule intervals: one until the source's next backup, one until the standby's next update,
/// and one for the transfers.
const INTERVALS_MAX: u64 = 3;

/// The time at which a standby's data was current. It is capped at `changed_ms`, so that a source whose clock is ahead
/// cannot hide the lag.
pub(crate) fn data_ms(row: &StandbyRow) -> u64 {
    let taken = row.held.as_ref().map(|held| held.backup.snapshot_ms).filter(|&ms| ms != 0);
    taken.map_or(row.changed_ms, |ms| ms.min(row.changed_ms))
}

pub(crate) fn lag_ms(row: &StandbyRow, now_ms: u64) -> u64 {
    if row.phase == Phase::Promoted { 0 } else { now_ms.abs_diff(data_ms(row)) }
}

/// Whether a standby is unverified or lags too far. A standby without its own interval uses the shortest interval of
/// the schedules that cover its name.
pub(crate) fn is_overdue(
    state: &ClusterState,
    id: VolumeId,
    row: &StandbyRow,
    now_ms: u64,
) -> bool {
    let scheduled = state.schedules_of(state.volume_name(id), true).map(|(_, own)| own.every_ms);
    let every_ms = row.every_ms.or_else(|| scheduled.min());
    row.phase == Phase::Unverified
        || every_ms.is_some_and(|ms| lag_ms(row, now_ms) > ms.saturating_mul(INTERVALS_MAX))
}

/// The followers' problems, except those whose volume has since been created, renamed, promoted or demoted.
pub(crate) fn problems(
    state: &ClusterState,
) -> impl Iterator<Item = (&ScheduleRow, &RecordedProblem)> {
    let rows = state.policies.backups.schedules.values();
    rows.flat_map(|row| row.problems.iter().map(move |known| (row, known)))
        .filter(move |(_, known)| known.binding == state.binding(&known.problem))
}

/// The standbys outside the trash.
pub(crate) fn rows(state: &ClusterState) -> impl Iterator<Item = (VolumeId, &StandbyRow)> {
    let rows = state.policies.standbys.rows.iter().map(|(&id, row)| (id, row));
    rows.filter(|(id, row)| row.phase != Phase::Promoted && !state.index.trashed.contains(id))
}

pub(crate) fn statuses(state: &ClusterState, now_ms: u64) -> Vec<rpc::Standby> {
    rows(state).filter_map(|(id, _)| describe(state, id, now_ms)).collect()
}

/// The status of a standby that has not been promoted.
pub(crate) fn of(state: &ClusterState, id: VolumeId, now_ms: u64) -> Option<rpc::Standby> {
    state.standby(id).and_then(|_| describe(state, id, now_ms))
}

/// The status of a standby or a promoted volume.
pub(crate) fn describe(state: &ClusterState, id: VolumeId, now_ms: u64) -> Option<rpc::Standby> {
    let row = state.policies.standbys.rows.get(&id)?;
    let local = state.volumes.get(&id)?;
    let phase = match row.phase {
        Phase::Clean => rpc::StandbyState::Ready,
        Phase::Dirty if row.held.is_none() => rpc::StandbyState::Empty,
        Phase::Dirty if state.lock_holder(id).is_some() => rpc::StandbyState::Updating,
        Phase::Dirty => rpc::StandbyState::Interrupted,
        Phase::Unverified => rpc::StandbyState::Unverified,
        Phase::Promoted => rpc::StandbyState::Promoted,
    };
    let Source { cluster, volume_id, volume } = row.source.clone();
    let backup = row.held.as_ref().map(|held| {
        let Backup { id, snapshot_id, snapshot_ms, group, lineage } = held.backup.clone();
        rpc::StandbyBackup { id, snapshot_id, snapshot_ms, group, lineage, keys: None }
    });
    let snapshot = state.held_snapshot(id).and_then(|key| state.snapshots.rows.get(&key));
    let parent = state.snapshots.ancestors(id).next();
    Some(rpc::Standby {
        volume: local.name.clone(),
        volume_id: id.0,
        size_bytes: local.size_bytes,
        state: phase.into(),
        source: Some(rpc::StandbySource { cluster, volume_id, volume }),
        backup,
        snapshot: snapshot.map(|row| row.name.clone()).unwrap_or_default(),
        group: row.held.as_ref().map_or(0, |held| held.snapshot),
        changed_ms: row.changed_ms,
        lag_ms: lag_ms(row, now_ms),
        every_ms: row.every_ms.unwrap_or(0),
        overdue: is_overdue(state, id, row, now_ms),
        parent: parent.map(|key| state.snapshot_label(key)).unwrap_or_default(),
    })
}
