#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Detects live primaries whose activation has stalled.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::{Epoch, SegmentId, Token},
    record::SegmentRecord,
};

use crate::{fleet::Millis, schedule::World};

/// The timer for the activation of one epoch and token.
#[derive(Clone, Copy, Debug)]
struct Wait {
    of: (Epoch, Token),
    /// The most steps that the primary has reported. A transfer that keeps starting again is no progress.
    steps: u64,
    since: Millis,
}

/// Tracks since when each inactive segment has waited without progress.
#[derive(Clone, Debug, Default)]
pub(super) struct ActivationTimers {
    waiting: BTreeMap<SegmentId, Wait>,
}

impl ActivationTimers {
    /// Drops the timers of segments that no longer need repair.
    pub(super) fn retain(&mut self, segments: &BTreeSet<SegmentId>) {
        self.waiting.retain(|segment, _| segments.contains(segment));
    }

    /// Whether the primary has gone for the activation timeout without progress on the current epoch and token.
    pub(super) fn is_stuck(&mut self, record: &SegmentRecord, world: &World<'_>) -> bool {
        if record.is_active() {
            self.waiting.remove(&record.segment);
            return false;
        }
        let fresh = Wait { of: (record.epoch, record.token), steps: 0, since: world.now };
        let wait = self.waiting.entry(record.segment).or_insert(fresh);
        if wait.of != fresh.of {
            *wait = fresh;
        }
        // Most activations end at once, and need no search of the reports.
        if world.now.saturating_sub(wait.since) >= world.timeouts.activation / 5 {
            let SegmentId { volume, index } = record.segment;
            let own = (record.primary_member().server, volume.0, index, record.epoch.0);
            let mut reports = world.activations.iter();
            let report = reports.find(|(by, at)| (*by, at.volume, at.index, at.epoch) == own);
            if let Some((_, report)) = report.filter(|(_, report)| report.steps > wait.steps) {
                // The first report only shows where the activation began.
                let since = if wait.steps == 0 { wait.since } else { world.now };
                *wait = Wait { steps: report.steps, since, ..fresh };
            }
        }
        world.now.saturating_sub(wait.since) >= world.timeouts.activation
    }
}
