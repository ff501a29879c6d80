//! Decides whether pieces serve the load better than a tier of the most frequently read chunks.
//!
//! Pieces lose if popularity is stable and spread evenly within each chunk: every fill then lengthens a miss, and
//! evicts a more popular piece.

use crate::tiering::shadow::SLOTS_MAX;

/// A change of sides refills the tier, so the other side must first lead by this many misses per sampled slot.
const LEAD_PER_SLOT: f32 = 4.0;
/// A smaller lead may be chance.
const LEAD_MIN: f32 = 128.0;

#[derive(Debug)]
pub(super) struct Contest {
    pieces_lead: bool,
    /// The waiting that the other side would have saved since it last trailed, in misses.
    regret: f32,
    regret_max: f32,
}

impl Contest {
    pub(super) fn new(slots: u64) -> Self {
        let regret_max = LEAD_MIN.max(LEAD_PER_SLOT * slots.min(SLOTS_MAX) as f32);
        Self { pieces_lead: true, regret: 0.0, regret_max }
    }

    pub(super) fn pieces_lead(&self) -> bool {
        self.pieces_lead
    }

    /// Records the waiting that pieces save on one read, in misses. Returns whether the lead changes.
    pub(super) fn record(&mut self, saved: f32) -> bool {
        self.regret = (self.regret + if self.pieces_lead { -saved } else { saved }).max(0.0);
        let changes = self.regret > self.regret_max;
        if changes {
            self.pieces_lead = !self.pieces_lead;
            self.regret = 0.0;
        }
        changes
    }
}
