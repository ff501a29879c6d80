//! Scheduler time slices for background threads.
#![allow(unsafe_code, reason = "sched_setattr has no safe wrapper")]

use std::{io, mem::size_of, time::Duration};

/// Background time slice, longer than any client-facing work.
const LONG: Duration = Duration::from_millis(20);

/// Requests a long time slice with `sched_setattr(2)`. Threads with shorter slices then run first on wake-up,
/// while this thread keeps its CPU share. Ignored before Linux 6.12.
///
/// # Errors
///
/// Fails without effect if the system forbids the call.
pub(crate) fn lengthen() -> io::Result<()> {
    let attr = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: 0,
        sched_flags: libc::SCHED_FLAG_KEEP_POLICY as u64,
        sched_nice: rustix::process::getpriority_process(None)?,
        sched_priority: 0,
        sched_runtime: LONG.as_nanos() as u64,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the kernel reads `size` bytes of `attr`, and changes how the calling thread is scheduled, no memory.
    let changed = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attr, 0) };
    if changed == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slice() -> Duration {
        // SAFETY: all fields are numbers, for which zero is a value.
        let mut attr: libc::sched_attr = unsafe { std::mem::zeroed() };
        let size = size_of::<libc::sched_attr>();
        // SAFETY: the kernel writes `size` bytes at most.
        let read = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attr, size, 0) };
        assert_eq!(read, 0, "{}", io::Error::last_os_error());
        Duration::from_nanos(attr.sched_runtime)
    }

    #[test]
    fn a_longer_time_slice_applies_only_to_the_calling_thread() {
        let before = slice();
        if before.is_zero() {
            tidewater_proto::testing::skip_on_this_kernel(
                "this kernel has no time slices per thread",
            );
            return;
        }
        let nice = rustix::process::getpriority_process(None).expect("a number");
        std::thread::spawn(move || {
            lengthen().expect("allowed");
            assert_eq!(slice(), LONG);
            assert_eq!(rustix::process::getpriority_process(None).expect("a number"), nice);
        })
        .join()
        .expect("no assertion fails");
        assert_eq!(slice(), before);
    }
}
