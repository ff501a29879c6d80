//! Bounds the demo's run time. A deadline caps each wait, and a watchdog catches any other hang.

use std::{
    io,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

/// A time limit shared by several waits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline(Instant);

impl Deadline {
    /// The moment `limit` from now.
    pub(super) fn after(limit: Duration) -> Self {
        Self(Instant::now() + limit)
    }

    /// Remaining time, or zero after the deadline.
    pub(super) fn left(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }

    /// Caps `limit` at the remaining time.
    pub(super) fn within(self, limit: Duration) -> Duration {
        limit.min(self.left())
    }
}

/// Runs a callback unless dropped before its timeout.
pub(super) struct Watchdog {
    _held: mpsc::Sender<()>,
}

impl Watchdog {
    /// Calls `overdue` on a thread of its own unless dropped within `limit`.
    ///
    /// # Errors
    ///
    /// Fails if the thread cannot be spawned.
    pub(super) fn start(
        limit: Duration,
        overdue: impl FnOnce() + Send + 'static,
    ) -> io::Result<Self> {
        let (held, watched) = mpsc::channel();
        thread::Builder::new().name("watchdog".to_owned()).spawn(move || {
            if watched.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
                overdue();
            }
        })?;
        Ok(Self { _held: held })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_are_capped_at_the_remaining_time() {
        let deadline = Deadline::after(Duration::from_secs(10));
        assert_eq!(deadline.within(Duration::from_secs(3)), Duration::from_secs(3));
        assert!(deadline.within(Duration::from_mins(1)) <= Duration::from_secs(10));
        assert_eq!(Deadline::after(Duration::ZERO).within(Duration::from_secs(3)), Duration::ZERO);
    }

    #[test]
    fn the_watchdog_fires_only_after_its_deadline() {
        let (sender, receiver) = mpsc::channel();
        let watchdog = Watchdog::start(Duration::from_millis(20), {
            let sender = sender.clone();
            move || sender.send("overdue").expect("the test waits")
        });
        assert_eq!(receiver.recv_timeout(Duration::from_secs(20)), Ok("overdue"));
        drop(watchdog);
        let in_time = Watchdog::start(Duration::from_mins(1), move || {
            sender.send("overdue").expect("the test waits");
        });
        drop(in_time);
        // The thread exited without running the callback, which dropped the last sender.
        assert_eq!(
            receiver.recv_timeout(Duration::from_secs(20)),
            Err(RecvTimeoutError::Disconnected)
        );
    }
}
