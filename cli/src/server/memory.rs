//! Returns a server's unused memory to the operating system.
#![allow(unsafe_code, reason = "calls the allocators' C interfaces")]

use std::{thread, time::Duration};

// Links the functions declared below, also into programs with another global allocator.
use mimalloc as _;

/// A file system writes dirty pages back in bursts, by default about 30 s apart. With a shorter interval, each burst would
/// pay a page fault for every buffer.
const TRIM_INTERVAL: Duration = Duration::from_secs(30);

// SAFETY: the signatures match `mimalloc.h`, and any thread may call these functions at any time.
unsafe extern "C" {
    safe fn mi_thread_init();
    safe fn mi_collect(force: bool);
}

/// Keeps a small, sparse heap from being rounded up to 2 MiB pages, which mimalloc requests.
pub(super) fn disable_huge_pages() {
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "cannot disable transparent huge pages");
    }
}

/// Starts a thread that trims the buffer pool and the allocators for the rest of the process's life.
pub(super) fn start_trimming() {
    let started = thread::Builder::new().name("trim".to_owned()).spawn(|| {
        loop {
            thread::sleep(TRIM_INTERVAL);
            trim();
        }
    });
    if let Err(error) = started {
        tracing::warn!(%error, "cannot start the thread that returns unused memory");
    }
}

fn trim() {
    tidewater_proto::aligned::trim();
    // mimalloc returns free pages only during later calls, which an idle server rarely makes. Collecting does nothing
    // on a thread that has no heap yet.
    mi_thread_init();
    mi_collect(true);
    // RocksDB uses the C library's allocator, which keeps the pages of flushed memtables.
    #[cfg(target_env = "gnu")]
    // SAFETY: the function is thread-safe, and releases only free memory.
    unsafe {
        libc::malloc_trim(0);
    }
}
