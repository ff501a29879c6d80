//! Rate limiting. Times are relative to any fixed origin.

use std::time::Duration;

/// A token bucket that starts empty. It may go into debt, so that work larger than the burst makes progress.
///
/// The rate and the burst are arguments of each refill, because most callers adapt them to the load.
#[derive(Clone, Copy, Debug, Default)]
pub struct TokenBucket {
    tokens: f64,
    refilled_at: Duration,
}

impl TokenBucket {
    /// Adds the tokens earned since the last refill, up to a balance of `burst`.
    pub fn refill(&mut self, now: Duration, per_second: f64, burst: f64) {
        self.add(per_second * now.saturating_sub(self.refilled_at).as_secs_f64(), burst);
        self.refilled_at = now;
    }

    /// Adds `tokens`, up to a balance of `burst`.
    pub fn add(&mut self, tokens: f64, burst: f64) {
        self.tokens = (self.tokens + tokens).min(burst);
    }

    /// Removes `tokens`, whatever the balance.
    pub fn take(&mut self, tokens: f64) {
        self.tokens -= tokens;
    }

    /// The available tokens. A negative balance is a debt.
    pub fn balance(&self) -> f64 {
        self.tokens
    }
}

/// A [`TokenBucket`] whose tokens are time. Work costs the time that it would take at the permitted rate, so a
/// change of rate does not reprice earlier work.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pacer(TokenBucket);

impl Pacer {
    /// Returns the time from `now` until all charged work is paid for.
    pub fn delay(&self, now: Duration) -> Duration {
        let debt = Duration::from_secs_f64((-self.0.tokens).max(0.0));
        (self.0.refilled_at + debt).saturating_sub(now)
    }

    /// Charges `cost`. Up to `burst` of earlier idle time counts as payment.
    pub fn charge(&mut self, now: Duration, cost: Duration, burst: Duration) {
        self.0.refill(now, 1.0, burst.as_secs_f64());
        self.0.take(cost.as_secs_f64());
    }

    /// Returns an unused part of the last charge.
    pub fn refund(&mut self, unused: Duration) {
        self.0.add(unused.as_secs_f64(), f64::INFINITY);
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[test]
    fn a_bucket_saves_up_to_its_burst_and_repays_debt() {
        let mut bucket = TokenBucket::default();
        let mut balances = Vec::new();
        for (second, taken) in [(60, 0.0), (60, 45.0), (61, 0.0), (63, 0.0)] {
            bucket.refill(Duration::from_secs(second), 10.0, 20.0);
            bucket.take(taken);
            balances.push(bucket.balance() as i64);
        }
        assert_eq!(balances, [20, -25, -15, 5]);
    }

    proptest! {
        /// The model is the time at which the charged work would finish, in integers.
        #[test]
        fn a_pacer_is_exact_to_the_nanosecond(
            steps in vec((0..90_000_000_u64, 0..90_000_000_u64, 0..3_u32), 1..300),
        ) {
            let burst = Duration::from_millis(50);
            let (mut pacer, mut now, mut paid) = (Pacer::default(), Duration::ZERO, Duration::ZERO);
            for (gap, cost, refunded_halves) in steps {
                now += Duration::from_nanos(gap);
                prop_assert_eq!(pacer.delay(now), paid.saturating_sub(now));
                let cost = Duration::from_nanos(cost);
                let unused = cost * refunded_halves / 2;
                pacer.charge(now, cost, burst);
                pacer.refund(unused);
                paid = (paid.max(now.saturating_sub(burst)) + cost).saturating_sub(unused);
            }
        }
    }
}
