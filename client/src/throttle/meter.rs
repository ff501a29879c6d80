//! The part of a throttle that other threads use: its counters, and its share of the volume's limits.

use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tidewater_proto::{ids::SessionId, rpc};
use tokio::time::Instant;

/// The period over which [`Meter::is_held`] judges. It is well below the time after which a worker hangs.
const HELD_PERIOD: Duration = Duration::from_millis(200);
/// Keeps a rate positive, whatever the leader sends.
const SHARE_MIN: f64 = 1e-6;

/// The totals at one moment.
#[derive(Clone, Copy, Default)]
struct Reading {
    at: Duration,
    throttled: Duration,
    operations: u64,
    bytes: u64,
}

pub(crate) struct Meter {
    origin: Instant,
    /// The lowest bit is set while requests wait. The other bits then hold the nanoseconds since `origin` in which
    /// none waited, and otherwise the throttled nanoseconds. One load therefore gives the exact total.
    clock: AtomicU64,
    /// Only the requests that were subject to a limit count.
    operations: AtomicU64,
    bytes: AtomicU64,
    is_limited: AtomicBool,
    /// The bits of the session's parts of the IOPS limit and of the bandwidth limit.
    shares: [AtomicU64; 2],
    reported: Mutex<Reading>,
    judged: Mutex<(Reading, bool)>,
}

impl Default for Meter {
    fn default() -> Self {
        Self {
            origin: Instant::now(),
            clock: AtomicU64::new(0),
            operations: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            is_limited: AtomicBool::new(false),
            shares: [1.0_f64; 2].map(|share| AtomicU64::new(share.to_bits())),
            reported: Mutex::default(),
            judged: Mutex::default(),
        }
    }
}

impl Meter {
    pub(super) fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    /// The total time during which at least one request waited for a limit.
    pub(crate) fn throttled(&self) -> Duration {
        let clock = self.clock.load(Relaxed);
        let time = Duration::from_nanos(clock >> 1);
        if clock & 1 == 0 { time } else { self.now().saturating_sub(time) }
    }

    /// Starts or stops the throttled time. Only the session's thread calls this.
    pub(super) fn set_waiting(&self, is_waiting: bool) {
        let throttled = self.throttled();
        let time = if is_waiting { self.now().saturating_sub(throttled) } else { throttled };
        self.clock.store((time.as_nanos() as u64) << 1 | u64::from(is_waiting), Relaxed);
    }

    pub(super) fn count(&self, bytes: u64) {
        self.operations.fetch_add(1, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
    }

    pub(super) fn set_limited(&self, is_limited: bool) {
        self.is_limited.store(is_limited, Relaxed);
    }

    pub(super) fn shares(&self) -> [f64; 2] {
        self.shares.each_ref().map(|share| f64::from_bits(share.load(Relaxed)))
    }

    pub(crate) fn set_shares(&self, shares: [f64; 2]) {
        for (stored, share) in self.shares.iter().zip(shares) {
            if !share.is_nan() {
                stored.store(share.clamp(SHARE_MIN, 1.0).to_bits(), Relaxed);
            }
        }
    }

    fn read(&self) -> Reading {
        Reading {
            at: self.now(),
            throttled: self.throttled(),
            operations: self.operations.load(Relaxed),
            bytes: self.bytes.load(Relaxed),
        }
    }

    /// Returns the use since the previous call, or `None` if the session has no limit.
    pub(crate) fn report(&self, session: SessionId) -> Option<rpc::SessionUsage> {
        let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.read();
        let before = std::mem::replace(&mut *reported, now);
        self.is_limited.load(Relaxed).then(|| rpc::SessionUsage {
            session: session.0,
            elapsed_us: now.at.saturating_sub(before.at).as_micros() as u64,
            operations: now.operations - before.operations,
            bytes: now.bytes - before.bytes,
            throttled_us: now.throttled.saturating_sub(before.throttled).as_micros() as u64,
            throttled_total_ms: now.throttled.as_millis() as u64,
        })
    }

    /// Whether requests waited for at least half of the latest period. The caller must poll often.
    pub(crate) fn is_held(&self) -> bool {
        let mut judged = self.judged.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.read();
        let before = judged.0;
        let elapsed = now.at.saturating_sub(before.at);
        if elapsed >= HELD_PERIOD {
            *judged = (now, now.throttled.saturating_sub(before.throttled) >= elapsed / 2);
        }
        judged.1
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn throttled_time_includes_the_current_wait_and_only_long_waits_count_as_held() {
        let meter = Meter::default();
        let mut seen = Vec::new();
        for (is_waiting, ms) in [(false, 300), (true, 50), (false, 150), (true, 150), (true, 100)] {
            meter.set_waiting(is_waiting);
            advance(Duration::from_millis(ms)).await;
            seen.push((meter.throttled().as_millis(), meter.is_held()));
        }
        assert_eq!(seen, [(0, false), (50, false), (50, false), (200, false), (300, true)]);

        assert_eq!(meter.report(SessionId(1)), None);
        meter.set_limited(true);
        advance(Duration::from_millis(20)).await;
        let usage = meter.report(SessionId(1)).expect("limited");
        assert_eq!(
            (usage.elapsed_us, usage.throttled_us, usage.throttled_total_ms),
            (20_000, 20_000, 320)
        );
    }
}
