//! Runs a future on the calling thread. The connections and timers that it needs belong to one background thread.

use std::{
    io,
    pin::pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll, Wake, Waker},
    thread::{self, Thread},
    time::{Duration, Instant},
};

use tidewater_proto::tls::Choice;
use tokio::{runtime::Handle, task::coop::unconstrained};
use tokio_util::sync::CancellationToken;

use crate::event_loop;

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Returns the runtime of the blocking API, after starting its thread if necessary.
pub(crate) fn try_runtime() -> io::Result<&'static Handle> {
    static RUNTIME: OnceLock<Handle> = OnceLock::new();
    if let Some(runtime) = RUNTIME.get() {
        return Ok(runtime);
    }
    let surplus = CancellationToken::new();
    let stop = surplus.clone().cancelled_owned();
    let (started, _) = event_loop::start("tw-calls", Choice::Unset, || stop)?;
    // Another thread may have started a runtime meanwhile.
    if RUNTIME.set(started).is_err() {
        surplus.cancel();
    }
    Ok(RUNTIME.wait())
}

/// Returns the runtime of the blocking API. Its tasks must not block.
///
/// # Panics
///
/// Panics if its thread cannot be started.
#[doc(hidden)]
pub fn runtime() -> Handle {
    try_runtime().expect("cannot start the library's thread").clone()
}

/// Runs a future of this crate to completion on the calling thread, which needs no async runtime.
pub fn wait<F: Future>(future: F) -> F::Output {
    wait_while(future, Duration::MAX, || true).expect("the wait is never interrupted")
}

/// Like [`wait`], but calls `keep_waiting` after each `period`. If that returns false, drops the future and returns
/// `None`.
///
/// An interrupted operation of a [`Volume`](crate::Volume#cancel-safety) may still take effect. It never touches the
/// caller's buffer again, and later overlapping writes wait for it.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
/// use tidewater_client::{BlockDeviceExt, MemDevice, blocking::wait_while};
///
/// let disk = MemDevice::new(1 << 20);
/// match wait_while(disk.read_at(0, 512), Duration::from_secs(5), || false) {
///     Some(result) => assert_eq!(result?, vec![0; 512]),
///     None => println!("no answer within 5 seconds"),
/// }
/// # Ok::<(), tidewater_client::BlockError>(())
/// ```
pub fn wait_while<F: Future>(
    future: F,
    period: Duration,
    mut keep_waiting: impl FnMut() -> bool,
) -> Option<F::Output> {
    // A volume's I/O needs no runtime, and the constructors of the other handles have reported this error.
    let _entered = try_runtime().ok().map(Handle::enter);
    // A caller in async code may have used up its task's budget, which nothing would renew during this wait.
    let mut future = pin!(unconstrained(future));
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut since = Instant::now();
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        if period == Duration::MAX {
            thread::park();
        } else if let Some(left) = period.checked_sub(since.elapsed()) {
            thread::park_timeout(left);
        } else if keep_waiting() {
            // Poll again before parking, because a wait within `keep_waiting` may have consumed the wake-up.
            since = Instant::now();
        } else {
            return None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_has_timers_and_ends_when_its_caller_gives_up() {
        const PERIOD: Duration = Duration::from_millis(1);
        let mut asked = 0;
        let keep_waiting = || {
            wait(async { tokio::time::sleep(PERIOD).await });
            asked += 1;
            asked < 3
        };
        assert_eq!(wait_while(std::future::pending::<()>(), PERIOD, keep_waiting), None);
        assert_eq!(asked, 3);
    }
}
