//! Decides whether a disk answers so promptly that the shard's thread may wait for it.
//!
//! Waiting saves a thread hand-off. On a slow disk, however, it would also delay the answers to peers, which then take
//! the server for dead.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

/// The longest mean duration of a prompt disk's small operations.
const PROMPT: Duration = Duration::from_millis(1);
/// The most time by which recent operations may have exceeded [`PROMPT`] in total. It tolerates one short outlier.
const EXCESS_MAX: Duration = Duration::from_millis(5);
/// A disk that has stalled for this long tends to do so again, however fast it is in between.
const STALL: Duration = Duration::from_millis(100);
/// After a stall, a disk is distrusted for this many times the stall's duration.
const DISTRUST_FACTOR: u32 = 100;
const DISTRUST_MAX: Duration = Duration::from_mins(10);
/// An operation that is quicker than this delays other requests no more than a thread hand-off would.
const INSTANT: Duration = Duration::from_micros(100);
/// The credit that an instant operation earns. Any other operation costs 1, so a disk stays instant while a quarter of its
/// operations are. A busy CPU lengthens the others, which says nothing about the disk.
const INSTANT_CREDIT: u64 = 3;
const CREDIT_MAX: u64 = 64;

/// The recent latency of one kind of operation on one disk. Concurrent updates may lose a sample.
#[derive(Debug, Default)]
pub(crate) struct Promptness {
    excess_us: AtomicU64,
    distrusted_until_us: AtomicU64,
    credit: AtomicU64,
}

impl Promptness {
    /// Records an operation that is small enough for the shard's thread.
    pub(super) fn record(&self, began: Duration, ended: Duration) {
        let took = ended.saturating_sub(began);
        let credit = self.credit.load(Relaxed);
        let credit =
            if took < INSTANT { credit + INSTANT_CREDIT } else { credit.saturating_sub(1) };
        self.credit.store(credit.min(CREDIT_MAX), Relaxed);
        let before = Duration::from_micros(self.excess_us.load(Relaxed));
        let excess = (before + took).saturating_sub(PROMPT).min(STALL);
        if excess != before {
            self.excess_us.store(excess.as_micros() as u64, Relaxed);
        }
        self.record_large(began, ended);
    }

    /// Records an operation that may take longer because of its size.
    pub(super) fn record_large(&self, began: Duration, ended: Duration) {
        let took = ended.saturating_sub(began);
        if took >= STALL {
            let until = ended + (took * DISTRUST_FACTOR).min(DISTRUST_MAX);
            self.distrusted_until_us.fetch_max(until.as_micros() as u64, Relaxed);
        }
    }

    pub(super) fn is_prompt(&self, now: Duration) -> bool {
        Duration::from_micros(self.excess_us.load(Relaxed)) <= EXCESS_MAX
            && now >= Duration::from_micros(self.distrusted_until_us.load(Relaxed))
    }

    /// Whether the disk is usually so quick that waiting for it holds up no other request, as when its syncs are free.
    /// Whether the thread may wait now still depends on [`is_prompt`](Self::is_prompt).
    pub(super) fn is_instant(&self) -> bool {
        self.credit.load(Relaxed) > CREDIT_MAX / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs operations of these durations in microseconds, and returns those that the shard's thread waited for.
    fn waited_for(operations: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let disk = Promptness::default();
        let mut now = Duration::ZERO;
        let is_inline = |took: &u64| {
            let began = now;
            let is_prompt = disk.is_prompt(now);
            now += Duration::from_micros(*took);
            disk.record(began, now);
            is_prompt
        };
        operations.into_iter().filter(is_inline).collect()
    }

    #[test]
    fn a_fast_disk_stays_prompt_through_short_outliers() {
        let operations = (0..1_000).map(|n| if n % 50 == 0 { 4_000 } else { 200 });
        assert_eq!(waited_for(operations).len(), 1_000);
    }

    #[test]
    fn a_slow_disk_is_waited_for_once_and_again_after_it_recovers() {
        assert_eq!(waited_for([8_000; 1_000]), [8_000]);
        let waited = waited_for([8_000; 1_000].into_iter().chain([200; 200]));
        assert!(waited.len() > 50 && waited[1..].iter().all(|&took| took == 200), "{waited:?}");
    }

    #[test]
    fn a_disk_is_instant_while_a_quarter_of_its_operations_are() {
        let disk = Promptness::default();
        let is_instant_after = |pattern: &[u64]| {
            for &took in pattern.iter().cycle().take(1_000) {
                disk.record(Duration::ZERO, Duration::from_micros(took));
            }
            disk.is_instant()
        };
        assert!(!disk.is_instant(), "an unknown disk is not trusted");
        assert!(is_instant_after(&[30, 400, 400]));
        assert!(!is_instant_after(&[30, 150, 150, 150, 150]));
        assert!(is_instant_after(&[99]));
        assert!(!is_instant_after(&[100]));
    }

    #[test]
    fn recurring_stalls_of_a_fast_disk_block_the_thread_once() {
        let operations = (0..500_000).map(|n| if n % 25_000 == 0 { 700_000 } else { 200 });
        assert_eq!(waited_for(operations), [700_000]);
    }
}
