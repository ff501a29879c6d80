//! Finds the surviving data of replicas and fragments that were abandoned with a device that works again.
//!
//! Releases before 0.2.0 abandoned even the last replica of a segment.

use std::{collections::BTreeMap, sync::Arc};

use tidewater_proto::ids::ReplicaId;

use super::{
    Recovered, ReplayedLog, Replica,
    recovery::{fetch, read_journal, revive},
    reservations::Reservations,
};
use crate::store::{
    catalog::{
        Batch, CatalogError,
        rows::{FRAGMENT_EPOCH, ReplicaRow, replica_key},
    },
    destage::Mixed,
    directory::{OpenError, Store},
    disk::DiskFile,
};

type Rows = BTreeMap<ReplicaId, ReplicaRow>;

/// Whether the replica was complete when its device failed, and still has all its chunk rows.
fn is_abandoned(row: &ReplicaRow) -> bool {
    row.lost && row.left.is_none() && row.copying.is_none() && row.lacks.is_empty()
}

/// Returns abandoned fragments to service. A sealed fragment never changes, so a failed write cannot have harmed it.
pub(super) fn reinstate_fragments(store: &Store, rows: &mut Rows) -> Result<(), CatalogError> {
    let mut batch = Batch::new();
    for (&id, row) in rows {
        if row.promised.0 == FRAGMENT_EPOCH && is_abandoned(row) {
            row.lost = false;
            batch.push((replica_key(id), Some(row.encode())));
        }
    }
    if batch.is_empty() { Ok(()) } else { store.catalog.write(batch) }
}

/// Recovers abandoned replicas for a forced recovery, with the entries that the journal has not overwritten.
pub(super) fn salvageable(
    store: &Store,
    (files, tag): (&[Arc<dyn DiskFile>], u64),
    rows: &Rows,
) -> Result<BTreeMap<ReplicaId, (Replica, Recovered)>, OpenError> {
    let abandoned = rows.iter().filter(|(_, row)| is_abandoned(row));
    let rows: Rows = abandoned.map(|(&id, row)| (id, rewound(row))).collect();
    let mut logs = BTreeMap::<_, ReplayedLog>::new();
    let mut found = BTreeMap::new();
    if rows.is_empty() {
        return Ok(found);
    }
    // The batches may have been released, so the catalog's start of the journal does not apply.
    for (_, record, row) in read_journal(files, store.shape, tag, &rows, None)?.records(&rows) {
        logs.entry(record.replica()).or_default().add(record, row);
    }
    for (id, row) in rows {
        let mut log = logs.remove(&id).unwrap_or_default();
        for (entry, slot) in &mut log.entries {
            // A slot that has been reused fails the entry's checksums, which ends the log there.
            if let Some(slot) = slot.take() {
                fetch(store, slot, entry)?;
            }
        }
        // The ordinary recovery accounts for the slots.
        let unused = (&mut Reservations::default(), &mut Mixed::default());
        let (state, mut recovered) = revive(store, id, row, log, true, unused)?;
        if recovered.left.take().is_some() {
            found.insert(id, (state, recovered));
        }
    }
    Ok(found)
}

/// Restores the checkpoint, which was overwritten with the last log position, from the operations applied as of the checkpoint.
fn rewound(row: &ReplicaRow) -> ReplicaRow {
    let operations = row.applied.sessions.iter().flat_map(|session| &session.applied);
    let positions = operations.map(|(_, at)| at).chain(&row.applied.epochs);
    let checkpoint = positions.max().copied().unwrap_or_default().min(row.base);
    ReplicaRow { base: checkpoint, left: Some(checkpoint.sequence), ..row.clone() }
}
