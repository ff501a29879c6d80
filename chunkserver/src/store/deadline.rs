//! Notices disk operations that do not return.
//!
//! The I/O path only counts. The [watchdog](super::Watchdog) supplies the time, so a pause of the whole process is
//! not blamed on a disk.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

/// The deadline of one operation while others complete. A saturated disk may have a long queue.
const OVERTAKEN_MAX: Duration = Duration::from_secs(20);
/// Writes in flight extend a deadline by the time that a disk of this speed would need for them.
const BYTES_PER_MS: usize = 16 << 10;
const MS_PER_SEEK: usize = 5;
const ALLOWANCE_MAX: Duration = Duration::from_secs(4);

/// Counts the operations of one kind on one disk.
#[derive(Debug, Default)]
pub(crate) struct Operations {
    /// The element of `pending` that new operations join.
    generation: AtomicUsize,
    pending: [AtomicU32; 2],
    finished: AtomicU64,
    allowance_ms: AtomicU64,
}

/// An operation that must be passed to [`Operations::end`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Begun(usize);

impl Operations {
    pub(crate) fn begin(&self) -> Begun {
        let generation = self.generation.load(Relaxed);
        self.pending[generation].fetch_add(1, Relaxed);
        Begun(generation)
    }

    pub(crate) fn end(&self, begun: Begun) {
        self.finished.fetch_add(1, Relaxed);
        self.pending[begun.0].fetch_sub(1, Relaxed);
    }

    pub(crate) fn run<T>(&self, operation: impl FnOnce() -> T) -> T {
        let begun = self.begin();
        let result = operation();
        self.end(begun);
        result
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.pending.iter().all(|pending| pending.load(Relaxed) == 0)
    }

    /// Runs an operation that writes `bytes` to a number of separate `places`. Its deadline starts again whenever it calls
    /// its argument, which it does after completions.
    pub(crate) fn run_large<T>(
        &self,
        bytes: usize,
        places: usize,
        write: impl FnOnce(&mut dyn FnMut()) -> T,
    ) -> T {
        let ms = (bytes / BYTES_PER_MS + places * MS_PER_SEEK) as u64;
        self.allowance_ms.fetch_add(ms, Relaxed);
        let mut begun = self.begin();
        let result = write(&mut || self.end(std::mem::replace(&mut begun, self.begin())));
        self.end(begun);
        self.allowance_ms.fetch_sub(ms, Relaxed);
        result
    }

    /// The extra time that the large operations in flight may take.
    pub(crate) fn allowance(&self) -> Duration {
        Duration::from_millis(self.allowance_ms.load(Relaxed)).min(ALLOWANCE_MAX)
    }
}

/// Times one [`Operations`], of which it must be the only observer.
#[derive(Debug, Default)]
pub(super) struct Timer {
    finished: u64,
    /// The age of the generation that new operations no longer join.
    oldest: Duration,
    /// The part of `oldest` since any operation completed.
    stalled: Duration,
}

impl Timer {
    /// The time for which operations have been in flight without any completing.
    pub(super) fn stalled(&self) -> Duration {
        self.stalled
    }

    /// Returns how long an operation has waited, if none has completed within `deadline` or it has been overtaken
    /// for too long.
    pub(super) fn overdue(
        &mut self,
        operations: &Operations,
        elapsed: Duration,
        deadline: Duration,
    ) -> Option<Duration> {
        let closed = 1 - operations.generation.load(Relaxed);
        let finished = operations.finished.load(Relaxed);
        if operations.pending[closed].load(Relaxed) == 0 {
            operations.generation.store(closed, Relaxed);
            *self = Self { finished, ..Self::default() };
            return None;
        }
        let stalled =
            if finished == self.finished { self.stalled + elapsed } else { Duration::ZERO };
        *self = Self { finished, oldest: self.oldest + elapsed, stalled };
        (stalled >= deadline || self.oldest >= OVERTAKEN_MAX).then_some(self.oldest)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn only_stalled_or_long_overtaken_operations_are_overdue(steps in vec(0..8u8, 0..400)) {
            const DEADLINE: u64 = 3;
            let (operations, mut timer) = (Operations::default(), Timer::default());
            let (mut now, mut progress, mut open) = (0, 0, Vec::new());
            for step in steps {
                match step {
                    0..2 => open.push((now, operations.begin())),
                    2..4 if !open.is_empty() => {
                        let at = if step == 2 && now % 5 == 0 { 0 } else { open.len() - 1 };
                        operations.end(open.remove(at).1);
                        progress = now;
                    }
                    _ => {
                        now += 1;
                        let [second, deadline] = [1, DEADLINE].map(Duration::from_secs);
                        let age = open.first().map_or(0, |(since, _)| now - since);
                        let (stalled, most) = (age.min(now - progress), OVERTAKEN_MAX.as_secs());
                        match timer.overdue(&operations, second, deadline) {
                            Some(found) => prop_assert!(found.as_secs() <= age && (stalled >= DEADLINE || age >= most)),
                            // The clock of an operation starts once those of the previous generation have ended.
                            None => prop_assert!(stalled <= DEADLINE && timer.oldest < OVERTAKEN_MAX),
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn a_long_batch_is_overdue_only_once_its_completions_stop() {
        let operations = Operations::default();
        let mut timer = Timer::default();
        let mut tick =
            || timer.overdue(&operations, Duration::from_secs(1), Duration::from_secs(3));
        operations.run_large(16 << 20, 4_096, |completed| {
            for _ in 0..100 {
                assert_eq!([tick(), tick()], [None, None]);
                completed();
            }
            assert!((0..4).any(|_| tick().is_some()));
        });
        assert!(operations.is_idle());
    }

    #[test]
    fn one_hung_operation_is_found_among_many_that_complete() {
        let operations = Operations::default();
        let mut timer = Timer::default();
        let _hung = operations.begin();
        let found = (0..100).position(|_| {
            operations.run(|| ());
            timer.overdue(&operations, Duration::from_secs(1), Duration::from_secs(2)).is_some()
        });
        assert_eq!(found, Some(OVERTAKEN_MAX.as_secs() as usize));
    }
}
