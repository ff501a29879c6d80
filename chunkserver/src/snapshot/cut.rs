//! A segment's part in a cut: it lists the new snapshot in the table, and holds writes.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::time::Duration;

use tidewater_proto::snapshot::Cut;

use super::{
    Context, Stored,
    table::{SNAPSHOTS_MAX, Table},
    table_store::{Edit, TableStore},
};
use crate::replica::Time;

/// The result of a cut's current phase in this segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The committed table lists the snapshot.
    Listed,
    NoSpace,
}

/// The progress of the cut in the segment's record.
#[derive(Debug, Default)]
pub(super) struct CutState {
    current: Option<Cut>,
    /// Writes are held until this time, or until the record ends the hold. The timer starts when this primary learns of
    /// the hold, so it starts afresh after a failover.
    hold_until: Option<Time>,
    /// A cut for whose marker there was no space.
    failed: Option<u64>,
}

/// Whether the table lists the cut's snapshot, with its current number of segments.
fn lists(table: &Table, cut: Cut) -> bool {
    table.snapshots().get(&cut.id) == Some(&cut.segments)
}

impl CutState {
    pub(super) fn configure(&mut self, now: Time, cut: Option<Cut>) {
        if cut == self.current {
            return;
        }
        self.current = cut;
        let holding = cut.filter(|cut| !cut.is_preparing());
        self.hold_until = holding.map(|cut| now.after(Duration::from_millis(cut.hold_ms.into())));
    }

    pub(super) fn expire_hold(&mut self, now: Time) {
        self.hold_until.take_if(|until| now >= *until);
    }

    pub(super) fn holds_writes(&self) -> bool {
        self.hold_until.is_some()
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.holds_writes() && !self.current.is_some_and(Cut::is_preparing)
    }

    fn can_list(&self, table: &Table, cut: Cut) -> bool {
        let listed = table.snapshots();
        self.failed != Some(cut.id)
            && (listed.contains_key(&cut.id) || listed.len() < SNAPSHOTS_MAX)
    }

    pub(super) fn unprepared(&self, store: &TableStore) -> Option<Cut> {
        // `cut.segments` is 0 if this segment was placed during the preparation. It then joins the cut at the hold.
        let cut = self.current.filter(|cut| cut.is_preparing() && cut.segments > 0)?;
        let table = store.table();
        (store.is_current() && !lists(table, cut) && self.can_list(table, cut)).then_some(cut)
    }

    /// Adds the snapshot to the table while writes continue. A table that is about to be written anyway does not wait for
    /// its turn, so that a restarted cut keeps the table that the abandoned one allocated.
    pub(super) fn prepare(&self, store: &mut TableStore, context: &Context<'_>) {
        if let Some(cut) = self.unprepared(store)
            && !store.has_round()
            && (context.may_prepare || store.table().is_dirty())
        {
            store.edit(Edit::Preparation).add_snapshot(cut.id, cut.segments);
            let newest = store.table().newest();
            assert_ne!(newest, Some(cut.id), "INV-CUT: nothing is preserved before the hold");
        }
    }

    /// Writes the header as a marker, which commits after every write that the snapshot contains. `live` lists the
    /// snapshots that include this segment.
    pub(super) fn mark(&self, live: &[u64], store: &mut TableStore, stored: &dyn Stored) {
        let Some(cut) = self.current.filter(|cut| live.contains(&cut.id)) else { return };
        let is_prepared = lists(store.table(), cut) && !store.is_saving(Edit::Preparation);
        // A prepared segment needs no marker if those writes are already committed.
        let needs_marker = !is_prepared || !stored.is_current();
        if needs_marker && self.can_list(store.table(), cut) {
            store.edit(Edit::Header).add_snapshot(cut.id, cut.segments);
        }
    }

    /// Gives up on a cut for whose table there is no space.
    pub(super) fn fail(&mut self) {
        self.failed = self.current.map(|cut| cut.id);
        self.hold_until = None;
    }

    /// Returns `None` while there is nothing to report.
    pub(super) fn outcome(&self, store: &TableStore) -> Option<Outcome> {
        let cut = self.current?;
        if self.failed == Some(cut.id) {
            return Some(Outcome::NoSpace);
        }
        let is_committed = store.is_synced() && !store.is_saving(Edit::Preparation);
        if !is_committed || !lists(store.table(), cut) {
            return None;
        }
        assert!(store.is_stored(), "INV-CUT: a reported snapshot is in the stored table");
        Some(Outcome::Listed)
    }
}
