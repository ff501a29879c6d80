//! Detects that the process is the child of a `fork`. The child has none of the library's threads, and would wait for
//! them forever.
#![allow(unsafe_code, reason = "registers a fork handler")]

use std::{
    os::fd::{IntoRawFd as _, OwnedFd},
    sync::{
        Once,
        atomic::{AtomicBool, AtomicI32, Ordering::Relaxed},
    },
};

static IS_FORKED: AtomicBool = AtomicBool::new(false);
/// The descriptor registered with [`keep_in_parent`], which a forked child must not keep, or -1 if there is none.
static PARENT_ONLY: AtomicI32 = AtomicI32::new(-1);

/// Returns whether this process was forked from one that had used the library.
///
/// Such a child cannot use the library, even through new handles, until it calls `exec`. I/O fails with
/// [`Kind::Forked`](crate::Kind::Forked). The parent's handles are not affected.
pub fn is_forked() -> bool {
    IS_FORKED.load(Relaxed)
}

/// Makes [`is_forked`] true in the children of later forks. Call it before starting a thread or a connection.
pub(crate) fn watch() {
    static REGISTERED: Once = Once::new();
    // SAFETY: the handler uses only atomics and `close`, which are async-signal-safe.
    REGISTERED.call_once(|| _ = unsafe { libc::pthread_atfork(None, None, Some(in_child)) });
}

/// Keeps `descriptor` open until this process exits, and closes it in each child. Call it at most once.
pub(crate) fn keep_in_parent(descriptor: OwnedFd) {
    watch();
    let previous = PARENT_ONLY.swap(descriptor.into_raw_fd(), Relaxed);
    assert!(previous < 0, "only one descriptor can be kept from children");
}

extern "C" fn in_child() {
    IS_FORKED.store(true, Relaxed);
    let descriptor = PARENT_ONLY.swap(-1, Relaxed);
    if descriptor >= 0 {
        // SAFETY: `PARENT_ONLY` owned the descriptor.
        unsafe { libc::close(descriptor) };
    }
}
