//! System calls that the drivers and the supervisor share.
#![allow(unsafe_code, reason = "ioctl, signal and unshare have no safe wrappers")]

use std::{fs::File, io, sync::OnceLock};

/// Keeps this thread's allocations, and those of its future threads, from waiting for writeback to the devices
/// that they serve. This needs `CAP_SYS_RESOURCE`; without it, memory pressure can stall the mount.
pub fn set_io_flusher(enabled: bool) {
    if let Err(error) = rustix::process::configure_io_flusher_behavior(enabled) {
        tracing::debug!(%error, "cannot set PR_SET_IO_FLUSHER");
    }
}

/// Issues an ioctl whose argument is an integer, or the address of a value that outlives the call.
pub(crate) fn ioctl(file: &File, request: u32, argument: usize) -> io::Result<i32> {
    use std::os::fd::AsRawFd as _;
    // SAFETY: the descriptor is open, and the only request that writes through its argument, FITRIM, gets a mutable one.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), request.into(), argument) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Moves the calling thread to a new mount namespace. This needs `CAP_SYS_ADMIN`.
pub fn unshare_mounts() -> io::Result<()> {
    unshare(libc::CLONE_NEWNS)
}

pub(crate) fn unshare(flags: libc::c_int) -> io::Result<()> {
    // SAFETY: `unshare` takes no pointers, and no caller unshares the descriptor table.
    if unsafe { libc::unshare(flags) } == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Keeps a descriptor of the mount namespace open until this process exits. Every holder of a FUSE connection needs one.
///
/// An exiting process releases its namespace before its files. As the last process of a killed container, it would
/// unmount the volume and wait for I/O on the connection that it still holds. With the descriptor, the kernel queues the
/// unmount behind the release of all files, so the connection ends first and that I/O fails. Moving to another namespace
/// would not do, because its copies of the mounts would keep other volumes in use.
pub(crate) fn hold_mount_namespace() {
    static NAMESPACE: OnceLock<Option<File>> = OnceLock::new();
    NAMESPACE.get_or_init(|| {
        File::open("/proc/thread-self/ns/mnt")
            .inspect_err(|error| tracing::warn!(%error, "cannot open the mount namespace"))
            .ok()
    });
}

/// Keeps this process running when its caller's terminal, process group or service is asked to stop.
pub(crate) fn outlive_caller() {
    // This fails only for a group leader, which has left its caller's group already.
    let _ = rustix::process::setsid();
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM] {
        // SAFETY: ignoring a signal installs no handler.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}

/// Runs blocking work away from the thread that serves I/O.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}
