//! Decides when a request may start under an IOPS limit and a bandwidth limit.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::time::Duration;

use tidewater_proto::numeric::TokenBucket;

/// What a session may use. The rates are positive.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Allowance {
    /// Requests and bytes per second, or `None` without a limit.
    pub(super) rates: [Option<f64>; 2],
    /// How much unused time can be saved.
    pub(super) burst: Duration,
}

/// One token bucket per limit. A request starts when no bucket is in debt, and then pays in full, so a request of
/// any size passes. Debt is counted in tokens, so a raised limit repays it sooner.
#[derive(Debug, Default)]
pub(super) struct Limiter {
    allowance: Allowance,
    buckets: [TokenBucket; 2],
}

impl Limiter {
    /// Applies `allowance` from `now` on. A limit that is new starts with its full burst.
    pub(super) fn set(&mut self, now: Duration, allowance: Allowance) {
        self.refill(now);
        let before = std::mem::replace(&mut self.allowance, allowance);
        for ((bucket, old), new) in self.buckets.iter_mut().zip(before.rates).zip(allowance.rates) {
            if let (None, Some(rate)) = (old, new) {
                let burst = rate * allowance.burst.as_secs_f64();
                *bucket = TokenBucket::default();
                bucket.refill(now, 0.0, burst);
                bucket.add(burst, burst);
            }
        }
    }

    /// Charges a request of `bytes`, or returns the time until it may start.
    pub(super) fn admit(&mut self, now: Duration, bytes: u64) -> Result<(), Duration> {
        self.refill(now);
        let limits = self.buckets.iter().zip(self.allowance.rates);
        let debts = limits.filter_map(|(bucket, rate)| Some(-bucket.balance() / rate?));
        let seconds = debts.fold(0.0, f64::max);
        let wait = Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX);
        if !wait.is_zero() {
            return Err(wait);
        }
        let [requests, volume] = &mut self.buckets;
        requests.take(1.0);
        volume.take(bytes as f64);
        Ok(())
    }

    fn refill(&mut self, now: Duration) {
        let Allowance { rates, burst } = self.allowance;
        for (bucket, rate) in self.buckets.iter_mut().zip(rates) {
            if let Some(rate) = rate {
                bucket.refill(now, rate, rate * burst.as_secs_f64());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn limiter(rates: [Option<f64>; 2], burst_ms: u64) -> Limiter {
        let mut limiter = Limiter::default();
        limiter.set(Duration::ZERO, Allowance { rates, burst: Duration::from_millis(burst_ms) });
        limiter
    }

    /// The time at which a request starts, if its timer fires `late`.
    fn start(limiter: &mut Limiter, mut now: Duration, bytes: u64, late: Duration) -> Duration {
        while let Err(wait) = limiter.admit(now, bytes) {
            now += wait + late;
        }
        now
    }

    #[test]
    fn a_huge_request_passes_and_its_debt_follows_the_limit() {
        let mut limiter = limiter([None, Some(MIB as f64)], 1_000);
        let second = Duration::from_secs(1);
        assert_eq!(limiter.admit(Duration::ZERO, 32 * MIB), Ok(()));
        assert_eq!(limiter.admit(second, 512), Err(30 * second));
        let raised = Allowance { rates: [None, Some(10.0 * MIB as f64)], burst: second };
        limiter.set(second, raised);
        assert_eq!(limiter.admit(second, 512), Err(3 * second));
        limiter.set(second, Allowance::default());
        assert_eq!(limiter.admit(second, 99 * MIB), Ok(()));
        limiter.set(second, raised);
        assert_eq!(limiter.admit(second, 512), Ok(()), "unlimited requests leave no debt");
    }

    proptest! {
        #[test]
        fn no_period_exceeds_the_rate_by_more_than_the_burst_and_one_request(
            rates in [option::of(1.0..1e5_f64), option::of(65_536.0..1e9_f64)],
            burst_ms in 10..5_000_u64,
            requests in vec((prop_oneof![9 => Just(0), 1 => 0..9_000_u64], 0..32 * MIB), 1..80),
        ) {
            let (mut limiter, mut now, mut started) = (limiter(rates, burst_ms), Duration::ZERO, Vec::new());
            for (idle_ms, bytes) in requests {
                now = start(&mut limiter, now + Duration::from_millis(idle_ms), bytes, Duration::ZERO);
                let mut used = [0.0; 2];
                for &(at, bytes) in started.iter().rev() {
                    used = [used[0] + 1.0, used[1] + bytes as f64];
                    let seconds = now.saturating_sub(at).as_secs_f64() + burst_ms as f64 / 1e3 + 1e-6;
                    for (used, rate) in used.into_iter().zip(rates) {
                        prop_assert!(rate.is_none_or(|rate| used <= rate * seconds), "{used} in {seconds} s");
                    }
                }
                started.push((now, bytes));
            }
        }

        #[test]
        fn late_timers_cost_no_throughput(
            iops in 1.0..1e5_f64, bandwidth in 65_536.0..1e9_f64, bytes in 512..4 * MIB, late_ms in 0..90_u64,
        ) {
            let (mut limiter, late) = (limiter([Some(iops), Some(bandwidth)], 100), Duration::from_millis(late_ms));
            let last = (0..=500).fold(Duration::ZERO, |now, _| start(&mut limiter, now, bytes, late));
            let ideal = 500.0 * (1.0 / iops).max(bytes as f64 / bandwidth);
            prop_assert!(last.as_secs_f64() <= ideal, "{last:?}, not {ideal} s");
        }
    }
}
