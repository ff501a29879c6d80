//! Polling with a timeout, interruptible by signals.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use tidewater_base::{
    failure::Failure,
    process::{runtime, stop_signal},
};

use super::ClusterError;

/// Bounds on the pause between polls. Child processes do not notify the launcher of state changes.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Set once SIGINT or SIGTERM arrives.
static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Makes SIGINT and SIGTERM fail every wait with [`ClusterError::Interrupted`], so that callers can clean up.
///
/// # Errors
///
/// Fails if the signal handlers cannot be installed.
pub fn stop_at_signal() -> Result<(), Failure> {
    let runtime = runtime()?;
    let stop = {
        let _entered = runtime.enter();
        stop_signal()?
    };
    let wait = move || {
        runtime.block_on(stop);
        INTERRUPTED.store(true, Ordering::Relaxed);
    };
    thread::Builder::new().name("signals".to_owned()).spawn(wait).map_err(anyhow::Error::from)?;
    Ok(())
}

/// Whether SIGINT or SIGTERM has arrived since [`stop_at_signal`].
pub fn is_interrupted() -> bool {
    INTERRUPTED.load(Ordering::Relaxed)
}

/// Polls `look` until it returns `Ok`. An `Err` describes the current state.
///
/// # Errors
///
/// [`ClusterError::Timeout`] with the last observed state.
pub fn wait_until<T>(
    what: &str,
    limit: Duration,
    mut look: impl FnMut() -> Result<T, String>,
) -> Result<T, ClusterError> {
    let start = Instant::now();
    loop {
        let polled = Instant::now();
        let last = match look() {
            Ok(found) => return Ok(found),
            Err(last) => last,
        };
        if start.elapsed() >= limit {
            return Err(ClusterError::Timeout { what: what.to_owned(), waited: limit, last });
        }
        if is_interrupted() {
            return Err(ClusterError::Interrupted);
        }
        thread::sleep(pause(start.elapsed(), polled.elapsed()));
    }
}

/// Backs off until polling takes a tenth of the time. Cheap polls and short waits keep their resolution, which
/// benchmarks and waits for a brief state depend on.
fn pause(waited: Duration, poll: Duration) -> Duration {
    (poll * 9).min(waited / 4).clamp(PAUSE_MIN, PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_expensive_polls_of_long_waits_back_off() {
        let ms = Duration::from_millis;
        for (waited, poll, expected) in
            [(60_000, 1, 10), (40, 40, 10), (400, 40, 100), (5_000, 6, 54), (5_000, 40, 200)]
        {
            assert_eq!(pause(ms(waited), ms(poll)), ms(expected), "{waited} ms, {poll} ms");
        }
    }

    #[test]
    fn a_wait_timeout_reports_the_last_observation() {
        let mut looks = 0;
        let error = wait_until("the tide", Duration::from_millis(30), || -> Result<(), _> {
            looks += 1;
            Err("low water".to_owned())
        })
        .expect_err("never holds");
        assert!(looks > 1);
        assert!(error.to_string().ends_with("last seen: low water"), "{error}");
    }

    #[test]
    fn a_condition_that_holds_is_not_waited_for() {
        let found = wait_until("now", Duration::ZERO, || Ok::<_, String>(7));
        assert_eq!(found.expect("holds"), 7);
    }
}
