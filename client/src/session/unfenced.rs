//! The segments that had not acknowledged the session's token when its attach returned (docs/internals/protocol.md).
//!
//! Such a segment's primary may still be serving an earlier holder, and granting it leases for reads without the primary.

use std::{cell::RefCell, collections::BTreeSet, time::Duration};

use tidewater_proto::{locations::LEASE, rpc};

/// Outlasts a lease that a primary granted just before it learned the new token. The holder's margin covers clock drift.
pub(super) const LEASE_WAIT: Duration = LEASE;

#[derive(Default)]
pub(super) struct Unfenced(RefCell<BTreeSet<u32>>);

impl Unfenced {
    /// Takes the segments of an attach reply.
    pub(super) fn learn(&self, volume: &str, own: &rpc::Attachment, segments: &[rpc::Segment]) {
        // No writer changes a snapshot.
        if own.ready || own.snapshot != 0 {
            return;
        }
        // An acknowledged token also binds later primaries. A higher value marks a forced recovery, and acknowledges nothing.
        let unfenced = segments.iter().filter(|segment| segment.active_token != Some(own.token));
        self.0.replace(unfenced.map(|segment| segment.index).collect());
        if let Some(first) = self.0.borrow().first() {
            let count = self.0.borrow().len();
            tracing::warn!(
                volume,
                count,
                first,
                "segments are inactive, and their requests will wait; `tidewater health` shows why"
            );
        }
    }

    pub(super) fn contains(&self, segment: u32) -> bool {
        self.0.borrow().contains(&segment)
    }

    pub(super) fn remove(&self, segment: u32) {
        self.0.borrow_mut().remove(&segment);
    }
}
