#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Reconstructs bases during a metadata restore.
//!
//! A record from before the restore may lack a base, call it `Building` or name replaced fragments, while the
//! segment's log refers to it. So the fragments that the servers report decide, and no base is dropped here. An
//! unused base is retired later, once a primary has found it unreferenced.

use std::collections::BTreeMap;

use tidewater_proto::{
    erasure::{Base, BaseState, ChunkSet, Fragment, FragmentDescription, Location},
    feature_level,
    ids::{SegmentId, ServerId},
    record::SegmentRecord,
};

use super::bases::retire;
use crate::state::{
    ClusterState,
    apply::{Step, cluster},
    erasure::FragmentRow,
    rows::RestoreRow,
    table::Single,
};

/// Stores the fragments of one report.
pub(crate) fn report(
    state: &mut ClusterState,
    server: ServerId,
    fragments: &[FragmentDescription],
) {
    for description in fragments {
        let row = FragmentRow { server, description: description.clone() };
        state.erasure.reported.insert(description.id, row);
    }
}

/// Brings the coding of every restored record in line with the reported fragments. Policies come from the backup,
/// like other volume settings, and unfinished orders are dropped.
pub(in crate::state::apply) fn finish(step: &mut Step<'_>, row: &RestoreRow) {
    let mut reported = BTreeMap::<SegmentId, Vec<FragmentRow>>::new();
    for (_, row) in step.state.erasure.reported.iter() {
        reported.entry(row.description.segment).or_default().push(row.clone());
    }
    step.state.erasure.reported.clear();
    if let Some(last) = reported.values().flatten().map(|row| row.description.id.0).max() {
        // Fragments exist only in an upgraded cluster, and the backup may be older than the upgrade.
        cluster::raise_level(step, feature_level::DATA_SERVICES);
        if let Some(counters) = step.state.header.counters.get_mut(&Single) {
            counters.replica = counters.replica.max(last);
        }
    }
    let volumes: Vec<_> = step.state.volumes.keys().copied().collect();
    for volume in volumes {
        super::release_holds(step, volume);
        for record in step.state.segments_of(volume, 0).cloned().collect::<Vec<_>>() {
            let found = reported.remove(&record.segment).unwrap_or_default();
            let restored = restore(step.state, row, &record, found);
            super::commit(step, restored);
        }
    }
}

fn restore(
    state: &ClusterState,
    row: &RestoreRow,
    before: &SegmentRecord,
    mut found: Vec<FragmentRow>,
) -> SegmentRecord {
    found.retain(|f| before.retired.iter().all(|member| member.replica != f.description.id));
    let mut bases = before.coding.bases.clone();
    for FragmentRow { description: d, .. } in &found {
        if bases.iter().all(|base| base.id != d.base) {
            let state = BaseState::Building;
            let chunks = ChunkSet::default();
            let fragments = vec![Fragment::ABSENT; d.scheme.width()];
            bases.push(Base {
                id: d.base,
                state,
                scheme: d.scheme,
                epoch: d.epoch,
                chunks,
                fragments,
            });
        }
    }
    bases.sort_by_key(|base| base.id);
    let mut record = before.clone();
    record.coding = state.erasure.for_new_segment(record.segment.volume);
    for mut base in bases {
        let own: Vec<_> = found.iter().filter(|f| f.description.base == base.id).collect();
        let mut known: Vec<_> = base.locations().chain(own.iter().map(|f| location(f))).collect();
        restore_base(state, row, &mut base, &own);
        known.retain(|at| base.column_of(at.id).is_none() && state.servers.contains(&at.server));
        retire(&mut record, known);
        record.coding.bases.push(base);
    }
    record
}

fn location(row: &FragmentRow) -> Location {
    Location { id: row.description.id, server: row.server }
}

fn restore_base(state: &ClusterState, row: &RestoreRow, base: &mut Base, found: &[&FragmentRow]) {
    if let Some(complete) = found.iter().find(|f| f.description.hash.is_some()) {
        base.chunks = complete.description.chunks;
    }
    let is_built = base.is_built();
    for (column, fragment) in base.fragments.iter_mut().enumerate() {
        let stored = found.iter().filter(|f| usize::from(f.description.column) == column);
        // A complete replacement is preferred, because the fragment that it replaces may be damaged.
        let best = stored.max_by_key(|f| (f.description.hash.is_some(), f.description.id));
        let is_registered = state.servers.contains(&fragment.server);
        let is_silent = is_registered && !row.reported.contains_key(&fragment.server);
        let hash = fragment.hash;
        *fragment = match best {
            Some(best) if best.description.hash.is_some() => Fragment {
                hash: best.description.hash,
                damaged: fragment.damaged && fragment.id == best.description.id,
                ..Fragment::new(best.description.id, best.server)
            },
            _ if is_silent => Fragment { replacement: None, ..*fragment },
            _ if is_registered => Fragment { replacement: None, damaged: is_built, ..*fragment },
            _ => Fragment { hash, ..Fragment::ABSENT },
        };
    }
    if base.state == BaseState::Building {
        // Every epoch has been raised, so no primary adds references. A fragment without a hash cannot be rebuilt.
        let is_complete = base.fragments.iter().all(|fragment| fragment.hash.is_some());
        base.state = if is_complete { BaseState::Ready } else { BaseState::Draining };
    }
}
