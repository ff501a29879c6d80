//! Many writes at once through `io_uring`: one thread keeps a drive busy.
#![allow(unsafe_code, reason = "the kernel reads from submitted buffers")]

use std::{cell::RefCell, io, os::fd::AsRawFd};

use io_uring::{IoUring, opcode, types};
use tidewater_proto::read_ring::is_transient;

use super::Part;

/// Maximum writes in flight. A deeper queue delays journal writes more than it speeds up destaging.
const DEPTH: usize = 16;
/// Completions to await before submitting more, which amortises the system call.
const GROUP: usize = 8;

thread_local! {
    /// Per-thread ring, created on first use. `None` if `io_uring` is unavailable.
    static RING: RefCell<Option<IoUring>> = RefCell::new(IoUring::new(DEPTH as u32).ok());
}

/// Writes all parts. Returns when every one has ended. `None` if this thread has no ring, and nothing was written.
pub(super) fn write_all(
    file: &impl AsRawFd,
    parts: &[Part<'_>],
    completed: &mut dyn FnMut(),
) -> Option<io::Result<()>> {
    RING.with_borrow_mut(|ring| ring.as_mut().map(|ring| run(ring, file, parts, completed)))
}

fn run(
    ring: &mut IoUring,
    file: &impl AsRawFd,
    parts: &[Part<'_>],
    completed: &mut dyn FnMut(),
) -> io::Result<()> {
    let fd = types::Fd(file.as_raw_fd());
    let mut result = Ok(());
    let mut next = 0;
    let mut in_flight = 0;
    while next < parts.len() || in_flight > 0 {
        while in_flight < DEPTH && next < parts.len() && result.is_ok() {
            let (offset, pieces) = &parts[next];
            // `IoSlice` is guaranteed to be ABI-compatible with `iovec`.
            let start = pieces.as_ptr().cast();
            let count = pieces.len() as u32;
            let write = opcode::Writev::new(fd, start, count).offset(*offset);
            // SAFETY: the pieces outlive the write, for this function returns only when none is in flight;
            // at most DEPTH entries are in the queue.
            unsafe { ring.submission().push(&write.build().user_data(next as u64)) }
                .map_err(|_| io::ErrorKind::WouldBlock)?;
            next += 1;
            in_flight += 1;
        }
        if in_flight == 0 {
            break;
        }
        wait(ring, GROUP.min(in_flight));
        completed();
        for done in ring.completion() {
            in_flight -= 1;
            let want: usize = parts[done.user_data() as usize].1.iter().map(|p| p.len()).sum();
            let ended = match done.result() {
                n if n < 0 => Err(io::Error::from_raw_os_error(-n)),
                n if n as usize == want => Ok(()),
                _ => Err(io::ErrorKind::WriteZero.into()),
            };
            result = result.and(ended);
        }
    }
    result
}

/// Submits the queued writes, and waits until at least `want` have completed. An interrupted wait is retried, because the
/// kernel uses the buffers until every write has completed.
fn wait(ring: &mut IoUring, want: usize) {
    while let Err(error) = ring.submit_and_wait(want) {
        assert!(is_transient(&error), "io_uring failed with writes under way: {error}");
    }
}

#[cfg(test)]
mod tests {
    use std::{io::IoSlice, os::unix::fs::FileExt};

    use super::*;

    #[test]
    fn every_part_is_written_to_its_place() {
        if !tidewater_proto::testing::has_io_uring() {
            return;
        }
        let file = tempfile::tempfile().expect("a file");
        let blocks: Vec<Vec<u8>> = (0..300_u64).map(|i| vec![i as u8; 512]).collect();
        let mut parts: Vec<Part<'_>> = Vec::new();
        for (i, block) in blocks.iter().enumerate() {
            let (first, second) = block.split_at(100);
            let pieces = vec![IoSlice::new(first), IoSlice::new(second)];
            parts.push(((i as u64 * 7 % 300) * 512, pieces));
        }
        let mut reports = 0;
        let written = write_all(&file, &parts, &mut || reports += 1).expect("a ring");
        written.expect("written");
        assert!(reports >= parts.len() / DEPTH, "progress was reported {reports} times");
        for ((offset, _), data) in parts.iter().zip(&blocks) {
            let mut found = vec![0; 512];
            file.read_exact_at(&mut found, *offset).expect("read");
            assert_eq!(found, *data);
        }
    }

    #[test]
    fn one_failed_write_fails_the_batch() {
        let path = tempfile::NamedTempFile::new().expect("a file");
        let read_only = std::fs::File::open(path.path()).expect("opened");
        let data = [0; 512];
        let part = |offset| (offset, vec![IoSlice::new(&data)]);
        if let Some(result) = write_all(&read_only, &[part(0), part(512)], &mut || ()) {
            assert!(result.is_err());
        }
    }
}
