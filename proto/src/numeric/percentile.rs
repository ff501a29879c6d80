//! Percentiles of a set of samples.

use std::{cmp::Ordering, time::Duration};

/// How to choose a percentile that falls between two samples. The choice matters for small sets: of two
/// samples, the median may be the lower, the upper or their mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rank {
    /// The lowest sample that, with those below it, covers the share: the nearest-rank method.
    Covering,
    /// The lowest sample that, with those below it, covers more than the share.
    Exceeding,
    /// Linear interpolation, with the minimum at 0 % and the maximum at 100 %.
    Interpolated,
    /// The sample closest to the interpolated position.
    Closest,
}

impl Rank {
    /// Returns the position of a percentile among `count` sorted samples, or `None` if there are none. Only
    /// [`Interpolated`](Self::Interpolated) gives fractions.
    pub fn position(self, count: usize, percent: f64) -> Option<f64> {
        let last = count.checked_sub(1)? as f64;
        let position = match self {
            Self::Covering => (count as f64 * percent / 100.0).ceil() - 1.0,
            Self::Exceeding => (count as f64 * percent / 100.0).floor(),
            Self::Interpolated => last * percent / 100.0,
            Self::Closest => (last * percent / 100.0).round(),
        };
        Some(position.clamp(0.0, last))
    }
}

/// A totally ordered quantity.
pub trait Sample: Copy {
    /// Compares two samples.
    fn order(&self, other: &Self) -> Ordering;

    /// Returns the value at `fraction` of the way from `self` up to `above`.
    #[must_use]
    fn towards(self, above: Self, fraction: f64) -> Self;
}

impl Sample for f64 {
    fn order(&self, other: &Self) -> Ordering {
        self.total_cmp(other)
    }

    fn towards(self, above: Self, fraction: f64) -> Self {
        if self.is_infinite() { self } else { self + (above - self) * fraction }
    }
}

impl Sample for f32 {
    fn order(&self, other: &Self) -> Ordering {
        self.total_cmp(other)
    }

    fn towards(self, above: Self, fraction: f64) -> Self {
        f64::from(self).towards(above.into(), fraction) as Self
    }
}

impl Sample for u64 {
    fn order(&self, other: &Self) -> Ordering {
        self.cmp(other)
    }

    fn towards(self, above: Self, fraction: f64) -> Self {
        self + ((above - self) as f64 * fraction) as Self
    }
}

impl Sample for Duration {
    fn order(&self, other: &Self) -> Ordering {
        self.cmp(other)
    }

    fn towards(self, above: Self, fraction: f64) -> Self {
        self + above.saturating_sub(self).mul_f64(fraction)
    }
}

/// Returns a percentile of `samples`, or `None` if there are none. Reorders them, in linear time.
pub fn percentile<T: Sample>(samples: &mut [T], percent: f64, rank: Rank) -> Option<T> {
    let position = rank.position(samples.len(), percent)?;
    let (_, &mut sample, higher) = samples.select_nth_unstable_by(position as usize, T::order);
    if position.fract() > 0.0 {
        return Some(sample.towards(higher.iter().copied().min_by(T::order)?, position.fract()));
    }
    Some(sample)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    const RANKS: [Rank; 4] = [Rank::Covering, Rank::Exceeding, Rank::Interpolated, Rank::Closest];

    #[test]
    fn ranks_differ_between_samples_and_agree_at_the_ends() {
        let at = |percent| {
            RANKS.map(|rank| percentile(&mut [40_u64, 10, 30, 20], percent, rank).expect("samples"))
        };
        assert_eq!([0.0, 50.0, 100.0].map(at), [[10; 4], [20, 30, 25, 30], [40; 4]]);
        assert_eq!(RANKS.map(|rank| percentile::<u64>(&mut [], 50.0, rank)), [None; 4]);
    }

    proptest! {
        #[test]
        fn percentiles_match_integer_ranks_in_the_sorted_samples(
            mut samples in vec(0..1_000_u64, 1..300),
            percent in 1..100_usize,
        ) {
            let mut sorted = samples.clone();
            sorted.sort_unstable();
            let share = samples.len() * percent;
            let [covering, exceeding, ..] =
                RANKS.map(|rank| percentile(&mut samples, percent as f64, rank));
            prop_assert_eq!(covering, Some(sorted[share.div_ceil(100) - 1]));
            prop_assert_eq!(exceeding, Some(sorted[share / 100]));
        }
    }
}
