//! Decides whether new pieces replace the resident ones, or only each other.
//!
//! If reads loop over more pieces than fit, eviction by recency always removes the piece that is read next, and nothing
//! hits. Keeping the resident pieces serves a part of the loop instead. A sample of the misses detects this case: each
//! starts a [trial](Trials) between the new piece and its victim.

use std::time::Duration;

use super::{PieceId, Run};
use crate::tiering::payback::Trials;

/// Trials that start while misses replace the whole cache once. At this rate, a trial stays open long enough to detect a
/// loop of several times the cache's size.
const TRIALS_PER_CACHE: usize = 64;
/// At most one miss in this many starts a trial, because each trial evicts a resident piece.
const MISSES_PER_TRIAL_MIN: usize = 8;
/// Weight of the newest outcome in the share of lost trials.
const OUTCOME_WEIGHT: f32 = 1.0 / 32.0;
/// The share of lost trials from which the resident pieces are protected. Under uniform random reads, half are lost.
const PROTECT_FROM: f32 = 0.75;
/// The share below which the protection ends. It is lower, so that chance does not end the protection of a loop.
const PROTECT_UNTIL: f32 = 0.6;

#[derive(Debug)]
pub(super) struct Admission {
    trials: Trials,
    /// The new piece and the victim of the trial that begins at the next miss. Earlier reads of the new piece do not count,
    /// because they hit in either case.
    next_trial: Option<(PieceId, PieceId)>,
    /// The fraction of recent trials that the new piece lost: the piece that it evicted was read again first.
    losses: f32,
    protects_residents: bool,
    misses_since_trial: usize,
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            trials: Trials::default(),
            next_trial: None,
            losses: 0.5,
            protects_residents: false,
            misses_since_trial: 0,
        }
    }
}

impl Admission {
    /// Ends the trials that a read decides.
    pub(super) fn read(&mut self, run: &Run, is_miss: bool) {
        if let Some((new, victim)) = self.next_trial.take_if(|_| is_miss)
            && let Some((new, victim)) = new.unit().zip(victim.unit())
        {
            self.trials.begin(new, Some(victim), Duration::ZERO);
        }
        for unit in run.ids().filter_map(PieceId::unit) {
            self.trials.accessed(unit, Duration::ZERO, |_, won| {
                self.losses += OUTCOME_WEIGHT * (f32::from(!won) - self.losses);
            });
        }
        let threshold = if self.protects_residents { PROTECT_UNTIL } else { PROTECT_FROM };
        self.protects_residents = self.losses >= threshold;
    }

    /// Whether the victims have lately been read sooner than the pieces that would replace them.
    pub(super) fn protects_residents(&self) -> bool {
        self.protects_residents
    }

    /// Records a miss in a full cache of `residents` pieces. Returns whether it starts a trial. The caller must then let the
    /// new piece replace `victim`, so that each trial has a different one.
    pub(super) fn starts_trial(&mut self, new: PieceId, victim: PieceId, residents: usize) -> bool {
        self.misses_since_trial += 1;
        if self.misses_since_trial < MISSES_PER_TRIAL_MIN.max(residents / TRIALS_PER_CACHE) {
            return false;
        }
        self.misses_since_trial = 0;
        self.next_trial = Some((new, victim));
        true
    }
}
