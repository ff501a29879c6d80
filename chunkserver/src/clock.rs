//! The lease clock.

use rustix::time::{ClockId, clock_gettime};

use crate::replica::Time;

/// Time source for leases. Includes time spent suspended, so that a resumed machine does not rely on expired
/// leases.
pub trait Clock {
    /// Returns the current time.
    fn now(&self) -> Time;
}

/// `CLOCK_BOOTTIME`.
#[derive(Clone, Copy, Debug, Default)]
pub struct BootClock;

impl Clock for BootClock {
    fn now(&self) -> Time {
        let now = clock_gettime(ClockId::Boottime);
        Time(now.tv_sec as u64 * 1_000_000 + now.tv_nsec as u64 / 1_000)
    }
}

/// A manually advanced clock for tests and simulation.
#[derive(Debug, Default)]
pub struct SimClock(std::cell::Cell<u64>);

impl SimClock {
    /// Moves the clock forward by `by`.
    pub fn advance(&self, by: std::time::Duration) {
        self.0.set(self.0.get() + by.as_micros() as u64);
    }
}

impl Clock for SimClock {
    fn now(&self) -> Time {
        Time(self.0.get())
    }
}

/// Lets several owners share a clock.
impl<C: Clock + ?Sized> Clock for std::rc::Rc<C> {
    fn now(&self) -> Time {
        (**self).now()
    }
}

#[cfg(test)]
mod tests {
    use std::{env, process::Command};

    use super::*;

    /// Checks that the clock advances and does not go backwards.
    fn contract(clock: &impl Clock, mut pass: impl FnMut()) {
        let first = clock.now();
        while clock.now() == first {
            pass();
        }
        assert!(clock.now() > first);
    }

    #[test]
    fn the_boot_clock_keeps_the_contract() {
        contract(&BootClock, || {});
    }

    /// Uses a time namespace (`time_namespaces(7)`) to simulate a long suspension.
    #[test]
    fn the_boot_clock_counts_time_asleep() {
        const ASLEEP: &str = "1000000";
        const HAS_SLEPT: &str = "TIDEWATER_TEST_HAS_SLEPT";
        let now = BootClock.now();
        if env::var_os(HAS_SLEPT).is_some() {
            println!("now: {}", now.0);
            return;
        }
        let asleep = Command::new("unshare")
            .args(["--time", "--boottime", ASLEEP])
            .arg(env::current_exe().expect("this program"))
            .args(["--exact", "clock::tests::the_boot_clock_counts_time_asleep", "--nocapture"])
            .env(HAS_SLEPT, "1")
            .output();
        let printed = asleep.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
        let then = printed.as_ref().ok().and_then(|printed| {
            printed.lines().find_map(|line| line.split("now: ").nth(1)?.trim().parse::<u64>().ok())
        });
        let Some(then) = then else {
            tidewater_proto::testing::skip(&format!("no time namespace: {printed:?}"));
            return;
        };
        let asleep: u64 = ASLEEP.parse().expect("a number");
        assert!(then >= now.0 + asleep * 1_000_000, "{} then {then}", now.0);
    }

    #[test]
    fn the_simulated_clock_keeps_the_contract() {
        let clock = SimClock::default();
        contract(&clock, || clock.advance(std::time::Duration::from_millis(1)));
    }
}
