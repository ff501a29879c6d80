//! Tracks segments whose last replica is lost. Only that replica's server can detect the loss, and it repeats
//! its report periodically.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;

use tidewater_proto::ids::{ReplicaId, SegmentId};

use crate::fleet::Millis;

/// A report may be dropped if it is not repeated within this time.
const KEPT: Millis = 60_000;

/// The lost replica of each affected segment, with the time of the latest report.
#[derive(Debug, Default)]
pub(crate) struct LostReplicas {
    reported: BTreeMap<SegmentId, (ReplicaId, Millis)>,
    tidied: Millis,
}

impl LostReplicas {
    /// Records a report that the segment's last replica is lost.
    pub(crate) fn note(&mut self, segment: SegmentId, copy: ReplicaId, now: Millis) {
        if now.saturating_sub(self.tidied) >= KEPT {
            self.reported.retain(|_, (_, at)| now.saturating_sub(*at) < KEPT);
            self.tidied = now;
        }
        self.reported.insert(segment, (copy, now));
    }

    /// Whether the replica is known to be lost. Replica ids are never reused, so a report cannot become
    /// wrong.
    pub(crate) fn contains(&self, segment: SegmentId, copy: ReplicaId) -> bool {
        self.reported.get(&segment).is_some_and(|(lost, _)| *lost == copy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::segment;

    #[test]
    fn only_reported_replicas_are_lost_and_unrepeated_reports_expire() {
        let mut lost = LostReplicas::default();
        lost.note(segment(0), ReplicaId(1), 70_000);
        assert!(lost.contains(segment(0), ReplicaId(1)));
        assert!(
            !lost.contains(segment(0), ReplicaId(2)) && !lost.contains(segment(1), ReplicaId(1))
        );
        lost.note(segment(1), ReplicaId(1), 70_000 + KEPT);
        assert!(
            !lost.contains(segment(0), ReplicaId(1)) && lost.contains(segment(1), ReplicaId(1))
        );
    }
}
