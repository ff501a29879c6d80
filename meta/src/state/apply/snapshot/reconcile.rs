#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Updates the metadata from the primaries' version tables. Normally a report only confirms that deleted
//! snapshots are free. After a restore or a forced recovery, it also reveals missing and unknown snapshots.

use tidewater_proto::{
    ids::{SegmentId, VolumeId},
    snapshot::Origin,
};

use super::{Step, access, edit_segments, note};
use crate::state::{
    ClusterState,
    apply::live,
    command::REPAIR,
    outcome::Applied,
    snapshot::{CloneRow, Ranges, SnapshotKey, SnapshotRow, TableReport},
};

/// Drops the snapshot cuts that were in progress when the metadata was backed up. If such a snapshot reached its
/// segments, the primaries' reports recover it later.
pub(in crate::state::apply) fn begin_restore(state: &mut ClusterState) {
    let tables = &mut state.snapshots;
    for (id, cut) in tables.cuts.iter().map(|(&id, cut)| (id, cut.clone())).collect::<Vec<_>>() {
        tables.cuts.remove(&id);
        for volume in cut.volumes {
            tables.rows.remove(&SnapshotKey { volume, id });
        }
    }
    for (volume, row) in tables.clones.iter().map(|(&id, &row)| (id, row)).collect::<Vec<_>>() {
        tables.clones.insert(volume, CloneRow { restored: true, ..row });
    }
}

pub(super) fn run(step: &mut Step<'_>, reports: &[TableReport]) -> Applied {
    let mut applied = Applied::Unchanged;
    for report in reports {
        let record = step.state.segment(report.segment).filter(|record| !record.is_provisional());
        if record.is_some_and(|r| r.revision == report.revision && r.snapshots.cut.is_none()) {
            take_snapshots(step, report);
            take_origin(step, report);
            live::take_origin(step, report.segment, report.origin);
            settle_unknown_origin(step, report);
            applied = Applied::Done;
        }
    }
    applied
}

fn take_snapshots(step: &mut Step<'_>, report: &TableReport) {
    let SegmentId { volume, index } = report.segment;
    let Some(mut record) = step.state.segment(report.segment).map(|r| r.as_ref().clone()) else {
        return;
    };
    let set = &mut record.snapshots;
    let is_listed = |id: &u64| report.snapshots.iter().any(|(listed, _)| listed == id);
    set.deleted.retain(is_listed);
    for id in set.live.extract_if(.., |id| !is_listed(id)) {
        let key = SnapshotKey { volume, id };
        let Some(row) = step.state.snapshots.rows.get_mut(&key) else { continue };
        let was_complete = row.is_complete();
        row.segments.set(index, false);
        if was_complete {
            let detail = format!("incomplete: segment {} does not have it", report.segment);
            note(step, REPAIR, step.state.snapshot_label(key), detail);
        }
    }
    for &(id, expected) in &report.snapshots {
        if !set.live.contains(&id) && !set.deleted.contains(&id) {
            adopt(step, SnapshotKey { volume, id }, index, expected);
            set.live.push(id);
        }
    }
    set.live.sort_unstable();
    step.put_segment(record);
}

/// Adds segment `index` to a snapshot. Creates the snapshot's row if the metadata has none.
fn adopt(step: &mut Step<'_>, key: SnapshotKey, index: u32, expected: u32) {
    if !step.state.snapshots.rows.contains(&key) {
        let row = SnapshotRow {
            name: format!("recovered-{}", key.id),
            size_bytes: step.state.volumes.get(&key.volume).map_or(0, |row| row.size_bytes),
            created_ms: step.now_ms,
            segments: Ranges::default(),
            expected,
            scheduled: false,
            policy: None,
            cut_volumes: 0,
            request: 0,
            temporary: false,
            owner: String::new(),
        };
        step.state.snapshots.rows.insert(key, row);
        note(step, REPAIR, step.state.snapshot_label(key), "found on the chunkservers");
    }
    if let Some(row) = step.state.snapshots.rows.get_mut(&key) {
        row.segments.set(index, true);
    }
}

/// Ends the wait for the reported segment, or for all segments if the report proves the volume's origin. A lost segment
/// therefore does not keep the volume from being attached.
fn settle_unknown_origin(step: &mut Step<'_>, report: &TableReport) {
    let SegmentId { volume, index } = report.segment;
    if step.state.segment(report.segment).is_some_and(|record| record.snapshots.is_origin_unknown) {
        edit_segments(step, volume, |other, set| {
            set.is_origin_unknown &= other != index && !report.proves_origin;
        });
    }
}

/// Grows a rebuilt clone, its snapshots and its own clones to the size of its parent. The rebuild has inferred their
/// sizes from their replicas, which omits inherited data beyond the last written segment.
fn grow_rebuilt(state: &mut ClusterState, volume: VolumeId, size_bytes: u64) {
    let Some(row) = state.volumes.get_mut(&volume).filter(|row| row.size_bytes < size_bytes) else {
        return;
    };
    row.size_bytes = size_bytes;
    let tables = &mut state.snapshots;
    for key in tables.of(volume).map(|(key, _)| key).collect::<Vec<_>>() {
        if let Some(snapshot) = tables.rows.get_mut(&key) {
            snapshot.size_bytes = size_bytes;
        }
    }
    let clones = tables.clones.iter().filter(|(_, clone)| clone.parent.volume == volume);
    for clone in clones.map(|(&id, _)| id).collect::<Vec<_>>() {
        grow_rebuilt(state, clone, size_bytes);
    }
}

fn take_origin(step: &mut Step<'_>, report: &TableReport) {
    let SegmentId { volume, index } = report.segment;
    match (report.origin, step.state.snapshots.clones.get(&volume).copied()) {
        (Origin::Flattened, Some(CloneRow { restored: true, .. })) => {
            access::flatten(step, volume, REPAIR);
        }
        // A primary of release 0.4.0 reports this if a salvage has lost the segment's version table. The other segments
        // still inherit from the parent.
        (Origin::Flattened, Some(_)) => edit_segments(step, volume, |other, set| {
            if other == index {
                set.origin = Origin::Flattened;
            }
        }),
        (origin @ Origin::Clone { volume: parent, snapshot }, None) => {
            if step.state.is_origin_unknown(volume) {
                let size_bytes = step.state.volumes.get(&parent).map_or(0, |row| row.size_bytes);
                grow_rebuilt(step.state, volume, size_bytes);
            }
            let parent = SnapshotKey { volume: parent, id: snapshot };
            step.state.snapshots.clones.insert(volume, CloneRow { parent, restored: true });
            edit_segments(step, volume, |_, set| set.origin = origin);
            note(step, REPAIR, step.state.snapshot_label(parent), format!("found clone {volume}"));
        }
        (Origin::Empty | Origin::Flattened | Origin::Clone { .. } | Origin::Restore { .. }, _) => {}
    }
}
