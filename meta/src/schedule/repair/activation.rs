#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Detects live primaries that fail to activate.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::{Epoch, SegmentId, Token},
    record::SegmentRecord,
};

use crate::{health::detector::Millis, schedule::World};

/// Tracks when each inactive segment started waiting for its current epoch and token.
#[derive(Clone, Debug, Default)]
pub(super) struct ActivationTimers {
    waiting: BTreeMap<SegmentId, (Epoch, Token, Millis)>,
}

impl ActivationTimers {
    /// Drops the timers of segments that no longer need repair.
    pub(super) fn retain(&mut self, segments: &BTreeSet<SegmentId>) {
        self.waiting.retain(|segment, _| segments.contains(segment));
    }

    /// Whether the primary has exceeded the timeout for activating the current epoch and token.
    pub(super) fn is_stuck(&mut self, record: &SegmentRecord, world: &World<'_>) -> bool {
        if record.is_active() {
            self.waiting.remove(&record.segment);
            return false;
        }
        let fresh = (record.epoch, record.token, world.now);
        let (epoch, token, since) = self.waiting.entry(record.segment).or_insert(fresh);
        if (*epoch, *token) != (record.epoch, record.token) {
            (*epoch, *token, *since) = fresh;
        }
        world.now.saturating_sub(*since) >= world.timeouts.activation
    }
}
