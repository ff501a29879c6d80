//! Frame delay, duplication and reordering.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::time::Duration;

use rand::{Rng as _, rngs::StdRng};

/// Extra delay that lets later frames overtake a reordered one.
const OVERTAKEN: Duration = Duration::from_millis(5);

/// Faults applied to one host's frames. The default applies none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Wire {
    /// Fixed delay of every frame.
    pub delay: Duration,
    /// Maximum extra random delay. Jitter preserves frame order.
    pub jitter: Duration,
    /// Percentage of frames duplicated.
    pub duplicate_percent: u8,
    /// Percentage of frames reordered.
    pub reorder_percent: u8,
}

/// Counts of frames affected by faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Happened {
    /// Frames delayed.
    pub delayed: u64,
    /// Frames duplicated.
    pub duplicated: u64,
    /// Frames reordered.
    pub reordered: u64,
}

impl Happened {
    /// The sum of all counts.
    pub fn all(self) -> u64 {
        self.delayed + self.duplicated + self.reordered
    }
}

/// The faults drawn for one frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Passage {
    pub(super) delay: Duration,
    /// Whether later frames may overtake this one.
    pub(super) overtaken: bool,
    pub(super) twice: bool,
}

impl Wire {
    pub(super) fn draw(&self, random: &mut StdRng) -> Passage {
        if *self == Self::default() {
            return Passage::default();
        }
        let mut percent = |of| random.random_range(0..100) < of;
        let twice = percent(self.duplicate_percent);
        let overtaken = percent(self.reorder_percent);
        let jitter = self.jitter.mul_f64(random.random());
        let late = if overtaken { OVERTAKEN } else { Duration::ZERO };
        Passage { delay: self.delay + jitter + late, overtaken, twice }
    }
}

impl Passage {
    /// Combines the faults of two consecutive links.
    pub(super) fn and(self, other: Self) -> Self {
        Self {
            delay: self.delay + other.delay,
            overtaken: self.overtaken || other.overtaken,
            twice: self.twice || other.twice,
        }
    }

    pub(super) fn count(self, happened: &mut Happened) {
        happened.reordered += u64::from(self.overtaken);
        happened.duplicated += u64::from(self.twice);
        happened.delayed += u64::from(!self.overtaken && !self.delay.is_zero());
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn frames_are_delayed_duplicated_and_reordered_at_the_configured_rates() {
        let mut random = StdRng::seed_from_u64(1);
        let mut count = |wire: Wire| {
            let mut happened = Happened::default();
            (0..1000).for_each(|_| wire.draw(&mut random).count(&mut happened));
            happened
        };
        assert_eq!(count(Wire::default()), Happened::default());
        let slow = count(Wire { delay: Duration::from_millis(1), ..Wire::default() });
        assert_eq!(slow, Happened { delayed: 1000, ..Happened::default() });
        let twice = count(Wire { duplicate_percent: 20, ..Wire::default() });
        assert!((150..250).contains(&twice.duplicated) && twice.all() == twice.duplicated);
        let mixed = count(Wire { reorder_percent: 20, ..Wire::default() });
        assert!((150..250).contains(&mixed.reordered) && mixed.all() == mixed.reordered);
    }
}
