//! Tells a busy leader from a broken path, so that hedged calls do not add to the leader's load.

use std::time::Duration;

/// The durations of the latest answered calls. Load delays all of them, and packet loss only some.
#[derive(Default)]
pub(super) struct Pace([Duration; 3]);

impl Pace {
    pub(super) fn record(&mut self, took: Duration) {
        self.0.rotate_right(1);
        self.0[0] = took;
    }

    /// How long a call waits before it is hedged. `least` applies while the leader answers promptly.
    pub(super) fn hedge_delay(&self, least: Duration) -> Duration {
        let fastest = self.0.into_iter().min().unwrap_or_default();
        least.max(4 * fastest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_run_of_slow_answers_postpones_the_hedge() {
        let mut pace = Pace::default();
        let delays = [300, 2, 400, 250, 150, 300, 2].map(|took_ms| {
            pace.record(Duration::from_millis(took_ms));
            pace.hedge_delay(Duration::from_millis(200)).as_millis()
        });
        assert_eq!(delays, [200, 200, 200, 200, 600, 600, 200]);
    }
}
