//! Starts the background threads of a process that may be another language's program.

use std::{io, mem::MaybeUninit, ptr, thread};

use libc::{SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGPROF, SIGSEGV, SIGSYS, SIGTRAP};

/// Starts a thread that blocks asynchronous signals, as do the threads and programs that it starts in turn.
///
/// The program's own threads then receive its signals, and a write to a closed socket cannot end a C program, which
/// does not ignore SIGPIPE.
#[allow(unsafe_code, reason = "sets the signal mask")]
pub fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<thread::JoinHandle<T>> {
    let builder = thread::Builder::new().name(name.replace('\0', ""));
    let mut blocked = MaybeUninit::uninit();
    let mut previous = MaybeUninit::zeroed();
    // The thread inherits the mask. If it set the mask itself, a signal could reach it first.
    // SAFETY: `sigfillset` initialises `blocked`, and both pointers are valid.
    unsafe {
        libc::sigfillset(blocked.as_mut_ptr());
        for signal in [SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGPROF, SIGSEGV, SIGSYS, SIGTRAP] {
            libc::sigdelset(blocked.as_mut_ptr(), signal);
        }
        libc::pthread_sigmask(libc::SIG_BLOCK, blocked.as_ptr(), previous.as_mut_ptr());
    }
    let started = builder.spawn(work);
    // SAFETY: the call above has filled `previous`.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, previous.as_ptr(), ptr::null_mut()) };
    started
}

#[cfg(test)]
mod tests {
    fn blocks(signal: libc::c_int) -> bool {
        let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
        let mask = status.lines().find_map(|line| line.strip_prefix("SigBlk:")).unwrap();
        u64::from_str_radix(mask.trim(), 16).unwrap() & (1 << (signal - 1)) != 0
    }

    #[test]
    fn only_the_new_thread_blocks_signals_and_it_still_receives_faults() {
        let blocked = || [libc::SIGPIPE, libc::SIGTERM, libc::SIGSEGV].map(blocks);
        let before = blocked();
        assert_eq!(super::spawn("a\0b", blocked).unwrap().join().unwrap(), [true, true, false]);
        assert_eq!(blocked(), before);
    }
}
