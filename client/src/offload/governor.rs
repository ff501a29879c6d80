//! Decides when a volume uses the I/O threads.
//!
//! Hand-offs cost CPU time and latency. They pay only if the session's thread is the bottleneck, other requests can
//! proceed meanwhile, and other cores are free.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::time::Duration;

/// The shortest time over which the load is measured.
const WINDOW: Duration = Duration::from_millis(200);
/// With fewer requests in flight, each would only wait for its hand-offs.
const DEPTH_MIN: usize = 4;
/// The share of a core at which the session's thread counts as saturated.
const START_CORES: f64 = 0.8;
/// Work below this share of a core, hand-offs included, fits on the session's thread again.
const STOP_CORES: f64 = 0.6;
/// The cores that the process must leave unused: one for an I/O thread, and some for the volume's user.
const SPARE_CORES: f64 = 1.5;

/// Cumulative CPU times.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Clocks {
    /// Of the session's thread, which other volumes may share.
    pub(super) session: Duration,
    /// Of the volume's jobs on I/O threads.
    pub(super) jobs: Duration,
    pub(super) process: Duration,
}

#[derive(Debug)]
pub(super) struct Governor {
    cores: f64,
    is_on: bool,
    /// The start of the present window.
    since: Duration,
    /// The clocks at that time. They are not read while the queue is shallow.
    clocks: Option<Clocks>,
    /// The most requests in flight within the window.
    depth: usize,
}

impl Governor {
    /// Returns `None` if there are too few cores for I/O threads ever to start.
    pub(super) fn new(cores: usize) -> Option<Self> {
        let cores = cores as f64;
        let new = Self { cores, is_on: false, since: Duration::ZERO, clocks: None, depth: 0 };
        (cores >= START_CORES + SPARE_CORES).then_some(new)
    }

    /// Takes the most requests in flight since the last call, and returns whether to use the I/O threads.
    pub(super) fn observe(
        &mut self,
        now: Duration,
        depth: usize,
        read_clocks: impl FnOnce() -> Clocks,
    ) -> bool {
        self.depth = self.depth.max(depth);
        let window = now.saturating_sub(self.since);
        if window < WINDOW {
            return self.is_on;
        }
        let after = (self.depth >= DEPTH_MIN).then(read_clocks);
        self.is_on = self.clocks.zip(after).is_some_and(|(before, after)| {
            let cores = |clock: fn(Clocks) -> Duration| {
                clock(after).saturating_sub(clock(before)).div_duration_f64(window)
            };
            if self.is_on {
                cores(|of| of.session + of.jobs) >= STOP_CORES
            } else {
                cores(|of| of.session) >= START_CORES
                    && self.cores - cores(|of| of.process) >= SPARE_CORES
            }
        });
        self.since = now;
        self.clocks = after;
        self.depth = 0;
        self.is_on
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TICK: Duration = Duration::from_millis(50);

    struct Machine {
        governor: Governor,
        now: Duration,
        clocks: Clocks,
    }

    impl Machine {
        fn new(cores: usize) -> Self {
            let governor = Governor::new(cores).expect("enough cores");
            Self { governor, now: Duration::ZERO, clocks: Clocks::default() }
        }

        /// Runs for three windows, with the given shares of a core. Returns the last decision.
        fn run(&mut self, depth: usize, session: f64, jobs: f64, others: f64) -> bool {
            let mut is_on = false;
            for _ in 0..12 {
                self.now += TICK;
                self.clocks.session += TICK.mul_f64(session);
                self.clocks.jobs += TICK.mul_f64(jobs);
                self.clocks.process += TICK.mul_f64(session + jobs + others);
                is_on = self.governor.observe(self.now, depth, || self.clocks);
            }
            is_on
        }
    }

    #[test]
    fn io_threads_start_when_the_session_saturates_and_stop_when_the_load_falls() {
        let mut machine = Machine::new(4);
        assert!(!machine.run(32, 0.7, 0.0, 0.0));
        assert!(machine.run(32, 0.95, 0.0, 0.0));
        assert!(machine.run(32, 0.2, 2.5, 0.0), "the work has only moved");
        assert!(machine.run(32, 0.2, 0.5, 0.0), "a small dip changes nothing");
        assert!(!machine.run(32, 0.2, 0.3, 0.0));
        assert!(machine.run(32, 0.95, 0.0, 0.0));
        assert!(!machine.run(1, 0.5, 0.5, 0.0), "one request at a time only waits for hand-offs");
    }

    #[test]
    fn io_threads_need_spare_cores() {
        assert!(Governor::new(2).is_none());
        assert!(Machine::new(3).run(32, 1.0, 0.0, 0.0));
        assert!(!Machine::new(16).run(32, 1.0, 0.0, 14.0));
    }

    proptest! {
        #[test]
        fn a_shallow_queue_or_a_light_load_returns_to_one_thread_after_any_history(
            history in prop::collection::vec((0..64_usize, 0.0..1.0, 0.0..4.0), 0..8),
            is_shallow in any::<bool>(),
        ) {
            let mut machine = Machine::new(8);
            for (depth, session, jobs) in history {
                machine.run(depth, session, jobs, 0.0);
            }
            let (depth, share) = if is_shallow { (DEPTH_MIN - 1, 1.0) } else { (64, 0.25) };
            prop_assert!(!machine.run(depth, share, share, 0.0));
        }
    }
}
