//! Limits the time for which a system call can block its thread.
#![allow(unsafe_code, reason = "signal handlers and POSIX timers have no safe wrappers")]

use std::{io, mem, ptr};

/// Longer than the kernel's tick. An earlier deadline would make the kernel reprogram its timer device, which is slow.
const PERIOD_NANOS: libc::c_long = 20_000_000;
/// A process ignores this signal by default, so a handler that does nothing changes little else.
const SIGNAL: libc::c_int = libc::SIGURG;

/// A timer that signals the thread that created it. It is not `Send`.
pub(super) struct Alarm(libc::timer_t);

extern "C" fn ignore(_: libc::c_int) {}

impl Alarm {
    pub(super) fn new() -> io::Result<Self> {
        let mut timer = ptr::null_mut();
        // SAFETY: zeroes are valid for these structs, every pointer is valid or optional, and the handler does nothing.
        let has_failed = unsafe {
            // Without `SA_RESTART`, an interrupted call returns.
            let mut action: libc::sigaction = mem::zeroed();
            action.sa_sigaction = ignore as extern "C" fn(libc::c_int) as libc::sighandler_t;
            // The library's threads start with all asynchronous signals blocked.
            let mut unblocked: libc::sigset_t = mem::zeroed();
            libc::sigaddset(&raw mut unblocked, SIGNAL);
            libc::pthread_sigmask(libc::SIG_UNBLOCK, &raw const unblocked, ptr::null_mut());
            let mut event: libc::sigevent = mem::zeroed();
            event.sigev_notify = libc::SIGEV_THREAD_ID;
            event.sigev_notify_thread_id = rustix::thread::gettid().as_raw_pid();
            event.sigev_signo = SIGNAL;
            libc::sigaction(SIGNAL, &raw const action, ptr::null_mut()) != 0
                || libc::timer_create(libc::CLOCK_MONOTONIC, &raw mut event, &raw mut timer) != 0
        };
        if has_failed { Err(io::Error::last_os_error()) } else { Ok(Self(timer)) }
    }

    /// Runs `work`, in which a call that blocks fails with `EINTR` within 20 ms. No signal arrives after the return.
    pub(super) fn interrupting<T>(&self, work: impl FnOnce() -> T) -> T {
        self.set_period(PERIOD_NANOS);
        let result = work();
        self.set_period(0);
        result
    }

    /// The signal repeats, because the first one may arrive before the call blocks. A period of 0 stops the timer.
    fn set_period(&self, nanos: libc::c_long) {
        let period = libc::timespec { tv_sec: 0, tv_nsec: nanos };
        let setting = libc::itimerspec { it_interval: period, it_value: period };
        // SAFETY: the timer exists, and the last argument is optional.
        let result = unsafe { libc::timer_settime(self.0, 0, &raw const setting, ptr::null_mut()) };
        assert_eq!(result, 0, "a valid timer accepts a valid period");
    }
}

impl Drop for Alarm {
    fn drop(&mut self) {
        // SAFETY: the timer exists, and is not used again.
        unsafe { libc::timer_delete(self.0) };
    }
}
