//! The node's sources of time and randomness. Sleeps and timeouts use tokio's clock, which tests can pause.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use uuid::Uuid;

/// Clocks and randomness.
pub(crate) trait Environment: Send + Sync + 'static {
    /// Milliseconds of this process's monotonic clock.
    fn now(&self) -> u64;
    /// Unix time in milliseconds, used to timestamp proposals for display. No scheduling decision depends on
    /// it.
    fn wall_ms(&self) -> u64;
    /// Generates a unique identifier.
    fn unique_name(&self) -> String;
}

/// The operating system's clocks and random number generator.
pub(crate) struct System {
    started: Instant,
}

impl System {
    pub(crate) fn new() -> Self {
        Self { started: Instant::now() }
    }
}

impl Environment for System {
    fn now(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    fn wall_ms(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
    }

    fn unique_name(&self) -> String {
        Uuid::new_v4().to_string()
    }
}

#[cfg(test)]
pub(crate) mod simulated {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::Environment;

    /// Uses tokio's clock and generates sequential names.
    pub(crate) struct Simulated {
        started: tokio::time::Instant,
        started_wall_ms: u64,
        names: AtomicU64,
    }

    impl Simulated {
        /// The wall clock begins at `wall_ms`.
        pub(crate) fn new(wall_ms: u64) -> Self {
            let started = tokio::time::Instant::now();
            Self { started, started_wall_ms: wall_ms, names: AtomicU64::new(0) }
        }
    }

    impl Environment for Simulated {
        fn now(&self) -> u64 {
            self.started.elapsed().as_millis() as u64
        }

        fn wall_ms(&self) -> u64 {
            self.started_wall_ms + self.now()
        }

        fn unique_name(&self) -> String {
            self.names.fetch_add(1, Ordering::Relaxed).to_string()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{simulated::Simulated, *};

    /// Checks that both clocks advance during a sleep and that names are unique.
    async fn contract(environment: &impl Environment) {
        let now = environment.now();
        let wall_ms = environment.wall_ms();
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(environment.now() >= now + 20);
        assert!(environment.wall_ms() > wall_ms);
        assert_ne!(environment.unique_name(), environment.unique_name());
    }

    #[tokio::test]
    async fn the_operating_system_keeps_the_contract() {
        contract(&System::new()).await;
    }

    #[tokio::test(start_paused = true)]
    async fn simulated_time_and_randomness_keep_the_contract() {
        contract(&Simulated::new(7)).await;
    }
}
