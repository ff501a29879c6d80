//! Guesses the next pieces from the order of earlier misses, with the predictor that also guesses chunks.

use std::time::Duration;

use super::{PieceId, Run};
use crate::tiering::{
    history::ENTRIES_MAX,
    prediction::{Predictor, Terms},
};

#[derive(Debug, Default)]
pub(super) struct Guesses {
    pub(super) predictor: Predictor,
    /// The volume of the latest followed guess.
    volume: u64,
    /// The time at which the disk ends that guess's load.
    busy_until: Duration,
}

impl Guesses {
    pub(super) fn new(miss_cost: Duration) -> Self {
        let mut guesses = Self::default();
        guesses.predictor.miss_cost = miss_cost;
        guesses
    }

    /// Records a read, and the first piece that it `missed`. Returns the pieces to load or keep, the most urgent first.
    pub(super) fn read(
        &mut self,
        time: Duration,
        run: &Run,
        missed: Option<PieceId>,
        is_absent: impl Fn(PieceId) -> bool,
    ) -> Vec<PieceId> {
        if missed.is_some() {
            // Only the first miss is charged, because later ones would queue behind it anyway.
            let delay = std::mem::take(&mut self.busy_until).saturating_sub(time);
            self.predictor.delayed(self.volume, delay);
        }
        let guessed = run.ids().filter_map(PieceId::unit).find(|&id| self.predictor.is_unread(id));
        let Some(cold) = guessed.or_else(|| missed?.unit()) else { return Vec::new() };
        let is_absent = |unit| is_absent(PieceId::of_unit(unit));
        let wanted =
            self.predictor.read(cold, missed.is_some(), ENTRIES_MAX, Terms::FREE, is_absent);
        wanted.into_iter().map(PieceId::of_unit).collect()
    }

    /// Records the start of a guessed piece's load, which occupies the disk until `end`.
    pub(super) fn followed(&mut self, id: PieceId, end: Duration) {
        if let Some(unit) = id.unit() {
            self.predictor.promoted(unit);
            self.volume = id.segment.0;
            self.busy_until = end;
        }
    }

    pub(super) fn dropped(&mut self, id: PieceId) {
        if let Some(unit) = id.unit() {
            self.predictor.evicted(unit);
        }
    }
}
