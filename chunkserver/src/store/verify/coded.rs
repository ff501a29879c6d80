//! Checks that no coded chunk also has data in a slot, which reads would never see.

use super::{CopyState, Finding, Report, StoreView, finding::ChunkName, survey::Survey};
use crate::store::catalog::{
    Catalog as _,
    rows::{self, ChunkRow, Owner},
};

pub(super) fn verify(view: &StoreView, survey: &Survey, report: &mut Report) {
    for held in report.copies.iter().filter(|held| held.state == CopyState::Whole) {
        let replica = held.replica;
        let Some(row) = survey.rows.get(&replica) else { continue };
        for chunk in row.applied.coded.chunks().iter() {
            // The other checks report unreadable rows.
            let stored = view.catalog.get(&rows::chunk_key(replica, chunk, Owner::Volume));
            let stored = stored.ok().flatten().and_then(|stored| ChunkRow::decode(&stored).ok());
            // An interrupted destage round may have stored a later thaw.
            if stored.is_some_and(|s| s.place.is_some() && s.changed <= row.base.sequence) {
                report
                    .findings
                    .add(Finding::CodedChunkStored { chunk: ChunkName { replica, chunk } });
            }
        }
    }
}
