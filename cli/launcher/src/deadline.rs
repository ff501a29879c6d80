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

/// Polling interval. Child processes do not notify the launcher of state changes.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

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
        thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_that_never_holds_is_reported_with_what_was_seen() {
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
