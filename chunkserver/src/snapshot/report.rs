//! Reports cuts, and tables that differ from their record, to the metadata cluster. Reports may be lost, so they repeat.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::time::Duration;

use tidewater_proto::{
    ids::{Revision, SegmentId},
    rpc,
    snapshot::{Cut, Origin, SnapshotSet},
};

use super::{cut::Outcome, table::Table};
use crate::replica::Time;

/// Interval between reports while writes are held.
const HOLD_REPEAT: Duration = Duration::from_millis(200);
const SLOW_REPEAT: Duration = Duration::from_secs(1);

/// Whether the metadata cluster has something to learn from the table.
pub(super) fn differs(table: &Table, set: &SnapshotSet) -> bool {
    let has_other_origin = table.origin().is_clone() && set.origin == Origin::Empty
        || table.origin() == Origin::Flattened && set.origin.is_clone();
    let has_other_snapshots = !set.deleted.is_empty() || !table.snapshots().keys().eq(&set.live);
    set.cut.is_none() && (set.is_origin_unknown || has_other_origin || has_other_snapshots)
}

#[derive(Debug, Default)]
pub(super) struct Reporter {
    segment: SegmentId,
    reported_at: Option<Time>,
}

impl Reporter {
    pub(super) fn new(segment: SegmentId) -> Self {
        Self { segment, reported_at: None }
    }

    /// Makes the next report due at once.
    pub(super) fn reset(&mut self) {
        self.reported_at = None;
    }

    pub(super) fn cut(
        &mut self,
        now: Time,
        cut: Cut,
        outcome: Outcome,
    ) -> Option<rpc::SnapshotReport> {
        let prepared = cut.is_preparing();
        let blank = self.start(now, if prepared { SLOW_REPEAT } else { HOLD_REPEAT })?;
        let no_space = outcome == Outcome::NoSpace;
        Some(rpc::SnapshotReport { cut: cut.id, no_space, prepared, ..blank })
    }

    pub(super) fn table(
        &mut self,
        now: Time,
        revision: Revision,
        table: &Table,
    ) -> Option<rpc::SnapshotReport> {
        let blank = self.start(now, SLOW_REPEAT)?;
        let listed = |(&id, &segments)| rpc::SnapshotCut { id, segments, hold_ms: 0 };
        let snapshots = table.snapshots().iter().map(listed).collect();
        let origin = Some(table.origin().into());
        Some(rpc::SnapshotReport { revision: revision.0, snapshots, origin, ..blank })
    }

    /// Starts a report for the caller to fill in. Returns `None` within `interval` of the previous report.
    fn start(&mut self, now: Time, interval: Duration) -> Option<rpc::SnapshotReport> {
        if self.reported_at.is_some_and(|at| now.since(at) < interval) {
            return None;
        }
        self.reported_at = Some(now);
        let volume = self.segment.volume.0;
        Some(rpc::SnapshotReport { volume, index: self.segment.index, ..Default::default() })
    }
}
