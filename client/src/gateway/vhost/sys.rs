//! The two calls that have no safe wrapper. `vm-memory` makes all accesses to shared memory.
#![allow(unsafe_code, reason = "registers descriptors with the runtime, and calls madvise")]

use std::{io, os::fd::OwnedFd};

use rustix::mm::{Advice, madvise};
use tokio::io::{Interest, unix::AsyncFd};
use vm_memory::MmapRegion;

/// Registers `file` with the current thread's runtime, for reading only.
pub(super) fn watch(file: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an owned descriptor stays open and unchanged for as long as the `AsyncFd` exists.
    Ok(unsafe { AsyncFd::register_with_interest(file, Interest::READABLE) }?)
}

/// A core dump of the gateway would otherwise contain the memory of all its guests.
pub(super) fn exclude_from_core_dumps(mapping: &MmapRegion) -> io::Result<()> {
    // SAFETY: the range is a live mapping, and this advice changes neither its contents nor its protection.
    Ok(unsafe { madvise(mapping.as_ptr().cast(), mapping.size(), Advice::LinuxDontDump) }?)
}
