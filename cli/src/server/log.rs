//! The servers' log. A log that cannot be written loses lines, but never stops or stalls the server.

use std::io::{self, IsTerminal as _, Write};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tidewater_base::process::DEFAULT_LOG_FILTER;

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
