//! Measures, without moving anything, whether promoting a volume's chunks on a miss would pay off.
//!
//! A trial pairs a chunk that missed with a chunk that its promotion would evict, and the first of the two to be
//! accessed wins. The candidate's accesses count only after the promotion delay. Candidates win nothing in a scan and
//! at most half the trials under uniform random access. In both cases the volume stops promoting on a miss.

use std::{collections::VecDeque, time::Duration};

use super::table::ChunkId;

/// Open trials per shard. The oldest ends in a draw.
const TRIALS_MAX: usize = 256;
/// Weight that a volume's record keeps at each new trial.
const MEMORY: f32 = 1.0 - 1.0 / 256.0;
const TRIALS_MIN: f32 = 32.0;
/// Wins needed per loss, and per trial.
const WINS_PER_LOSS: f32 = 1.5;
const WINS_PER_TRIAL: f32 = 0.005;

/// The decayed outcomes of a volume's trials.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Payback {
    trials: f32,
    wins: f32,
    losses: f32,
}

impl Payback {
    pub(super) fn begin(&mut self) {
        self.trials = self.trials * MEMORY + 1.0;
        self.wins *= MEMORY;
        self.losses *= MEMORY;
    }

    pub(super) fn end(&mut self, won: bool) {
        *(if won { &mut self.wins } else { &mut self.losses }) += 1.0;
    }

    /// Whether there have been too few trials to judge by.
    pub(super) fn is_new(&self) -> bool {
        self.trials < TRIALS_MIN
    }

    pub(super) fn has_reuse(&self) -> bool {
        self.wins > WINS_PER_TRIAL * self.trials
    }

    pub(super) fn pays(&self) -> bool {
        self.wins > WINS_PER_LOSS * self.losses + WINS_PER_TRIAL * self.trials
    }
}

#[derive(Debug)]
struct Trial {
    candidate: ChunkId,
    /// `None` if the promotion would use free space.
    rival: Option<ChunkId>,
    /// When the promotion would have finished.
    from: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Trials {
    open: VecDeque<Trial>,
    pub(super) begun: usize,
}

impl Trials {
    pub(super) fn begin(&mut self, candidate: ChunkId, rival: Option<ChunkId>, from: Duration) {
        if self.open.len() == TRIALS_MAX {
            self.open.pop_front();
        }
        self.open.push_back(Trial { candidate, rival, from });
        self.begun += 1;
    }

    /// Ends the trials that an access decides, passing each candidate's volume and whether it won to `decided`.
    /// Returns whether the chunk is still on trial.
    pub(super) fn accessed(
        &mut self,
        chunk: ChunkId,
        now: Duration,
        mut decided: impl FnMut(u64, bool),
    ) -> bool {
        let mut is_open = false;
        self.open.retain(|trial| {
            let won = trial.candidate == chunk;
            if !won && trial.rival != Some(chunk) {
                return true;
            }
            if won && now < trial.from {
                is_open = true;
                return true;
            }
            decided(trial.candidate.segment.0, won);
            false
        });
        is_open
    }
}
