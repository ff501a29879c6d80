//! Exponential back-off.

use std::time::Duration;

/// A length of time: a [`Duration`], or a count in the caller's unit.
pub trait Delay: Copy + Ord {
    /// Returns twice the delay, saturating on overflow.
    #[must_use]
    fn doubled(self) -> Self;
}

impl Delay for u64 {
    fn doubled(self) -> Self {
        self.saturating_mul(2)
    }
}

impl Delay for Duration {
    fn doubled(self) -> Self {
        self.saturating_mul(2)
    }
}

/// A sequence of delays that doubles up to a maximum. The caller stores its position and adds any jitter.
#[derive(Clone, Copy, Debug)]
pub struct Backoff<T> {
    first: T,
    max: T,
}

impl<T: Delay> Backoff<T> {
    /// The sequence from `first` to `max`.
    pub const fn new(first: T, max: T) -> Self {
        Self { first, max }
    }

    /// The sequence that starts at `first` and doubles at most `doublings` times.
    pub fn with_doublings(first: T, doublings: u32) -> Self {
        Self { first, max: (0..doublings).fold(first, |delay, _| delay.doubled()) }
    }

    /// Returns the delay that follows `previous`. The first delay follows zero.
    pub fn after(&self, previous: T) -> T {
        previous.doubled().max(self.first).min(self.max)
    }

    /// Returns the delay at position `n`, counted from zero.
    pub fn nth(&self, n: u32) -> T {
        // Any delay has saturated after this many doublings.
        (0..n.min(u128::BITS)).fold(self.first.min(self.max), |delay, _| self.after(delay))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_from_the_first_to_the_maximum() {
        let backoff = Backoff::new(5_u64, 30);
        assert_eq!([0, 5, 10, 20, 30].map(|delay| backoff.after(delay)), [5, 10, 20, 30, 30]);
        assert_eq!([0, 1, 2, 3, u32::MAX].map(|n| backoff.nth(n)), [5, 10, 20, 30, 30]);
        assert_eq!(Backoff::new(50_u64, 30).nth(0), 30);
    }

    #[test]
    fn doublings_are_limited_and_saturate() {
        let second = Duration::from_secs(1);
        assert_eq!(Backoff::with_doublings(second, 3).nth(9), 8 * second);
        assert_eq!(Backoff::with_doublings(u64::MAX / 3, 5).nth(4), u64::MAX);
    }
}
