//! The servers' log. A log that cannot be written loses lines, but never stops or stalls the server.

use std::{
    fs::File,
    io::{self, IsTerminal as _, Write},
    os::unix::fs::OpenOptionsExt as _,
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tidewater_base::process::DEFAULT_LOG_FILTER;

/// In memory, because a mount's server must not wait for a file system that it may serve itself.
const MOUNT_LOG: &str = "/run/tidewater-mounts.log";
const MOUNT_LOG_BYTES_MAX: u64 = 1 << 20;

/// Standard error, except that a line is dropped if its reader has stopped reading.
struct Lossy;

impl Write for Lossy {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // The lock keeps other threads from filling the pipe between the check and the write.
        let mut stderr = io::stderr().lock();
        let mut polled = [PollFd::new(&stderr, PollFlags::OUT)];
        if poll(&mut polled, Some(&Timespec::default())) == Ok(0) {
            return Ok(line.len());
        }
        // A writable pipe takes this much without blocking.
        stderr.write(&line[..line.len().min(rustix::pipe::PIPE_BUF)])
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Logs to standard error, filtered by `RUST_LOG`.
pub(super) fn start() {
    let filter = tracing_subscriber::EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new(DEFAULT_LOG_FILTER));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(io::stderr().is_terminal())
        .with_writer(|| Lossy)
        // The subscriber would report a failed write with `eprintln!`, which panics for the same reason.
        .log_internal_errors(false)
        .init();
}

/// Standard error, which a server in the background lacks, and the file that the mounts of a host share.
struct MountLog;

impl Write for MountLog {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        drop(Lossy.write(line));
        let mut file = File::options().create(true).append(true).mode(0o600).open(MOUNT_LOG)?;
        if file.metadata()?.len() >= MOUNT_LOG_BYTES_MAX {
            file.set_len(0)?;
        }
        file.write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Logs the warnings of a mount's server, such as those about stuck requests.
pub(crate) fn start_for_mount() {
    let log = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_ansi(false);
    log.with_writer(|| MountLog).log_internal_errors(false).init();
}
