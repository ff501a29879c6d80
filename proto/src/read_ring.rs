//! Asynchronous `io_uring` reads for an event loop. Submissions are batched, and an eventfd signals
//! completions.
#![allow(unsafe_code, reason = "the kernel writes to submitted buffers")]

use std::{
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd},
};

use io_uring::{IoUring, opcode, types};
use rustix::event::EventfdFlags;
use tokio::io::{Interest, unix::AsyncFd};

use crate::aligned::AlignedBuf;

/// Maximum reads in flight.
const DEPTH: usize = 256;
/// Number of queued reads that triggers a submission.
const GROUP: usize = 4;
/// The longest blocking wait for the only read in flight. A shorter timer could expire before the kernel's next tick,
/// and would cost more to set.
const LONE_WAIT: types::Timespec = types::Timespec::new().nsec(10_000_000);

/// A read ring that must be created, used and dropped on one thread.
pub struct ReadRing {
    ring: IoUring,
    /// In-flight reads, indexed by their `user_data`.
    flights: Vec<Option<Flight>>,
    free: Vec<u32>,
    queued: usize,
    /// A read has outlasted [`LONE_WAIT`], and the ring has not been empty since.
    is_overdue: bool,
    event: OwnedFd,
}

/// Memory that the kernel fills.
struct Flight {
    tag: u64,
    buf: AlignedBuf,
}

impl std::fmt::Debug for ReadRing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ReadRing({} under way)", self.in_flight())
    }
}

impl ReadRing {
    /// Creates the eventfd for completion signals.
    pub fn event() -> io::Result<OwnedFd> {
        Ok(rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?)
    }

    /// A ring that signals `event`.
    pub fn new(event: OwnedFd) -> io::Result<Self> {
        // Completions are dealt with when this thread asks, rather than by interrupting it (Linux 6.1).
        let ring = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_taskrun_flag()
            .build(DEPTH as u32)?;
        ring.submitter().register_eventfd(event.as_raw_fd())?;
        let flights = (0..DEPTH).map(|_| None).collect();
        Ok(Self {
            ring,
            flights,
            free: (0..DEPTH as u32).collect(),
            queued: 0,
            is_overdue: false,
            event,
        })
    }

    /// Number of further reads that can be queued.
    pub fn room(&self) -> usize {
        self.free.len()
    }

    /// Reads begun and not yet taken.
    pub fn in_flight(&self) -> usize {
        DEPTH - self.free.len()
    }

    /// The eventfd that signals completed reads.
    pub fn signal(&self) -> BorrowedFd<'_> {
        self.event.as_fd()
    }

    /// Queues a read that fills `buf`. There must be [`room`](Self::room), and `file` must stay open until the
    /// read is taken.
    pub fn push(&mut self, file: RawFd, offset: u64, buf: AlignedBuf, tag: u64) {
        self.is_overdue &= self.in_flight() > 0;
        let index = self.free.pop().expect("the caller asked for room");
        let flight = self.flights[index as usize].insert(Flight { tag, buf });
        let start = flight.buf.as_mut_ptr();
        let len = flight.buf.len() as u32;
        let read = opcode::Read::new(types::Fd(file), start, len).offset(offset);
        // SAFETY: the buffer stays in `flights` until the kernel completes the read, which `drop` also waits
        // for. The submission queue has an entry for each element of `flights`.
        unsafe { self.ring.submission().push(&read.build().user_data(index.into())) }
            .expect("the submission queue has room for every read");
        self.queued += 1;
        // Submit early so that the device works while more requests are processed.
        if self.queued >= GROUP {
            self.enter(0);
        }
    }

    /// Submits queued reads.
    pub fn submit(&mut self) {
        if self.queued > 0 {
            self.enter(0);
        }
    }

    /// Whether one read is in flight, and [`finish_lone`](Self::finish_lone) has not given up on it.
    pub fn is_lone(&self) -> bool {
        self.in_flight() == 1 && !self.is_overdue
    }

    /// Submits the only read in flight, and blocks until it completes or [`LONE_WAIT`] has passed. The eventfd is not
    /// signalled meanwhile, so the caller must then [`take`](Self::take) the read.
    pub fn finish_lone(&mut self) {
        assert_eq!(self.in_flight(), 1, "another read would lose its signal");
        self.ring.completion().disable_eventfd();
        if self.ring.completion().is_empty() {
            // `enter` below deals with any error other than the timeout.
            let limit = types::SubmitArgs::new().timespec(&LONE_WAIT);
            self.ring.submitter().submit_with_args(1, &limit).ok();
        }
        self.ring.completion().enable_eventfd();
        self.is_overdue = self.ring.completion().is_empty();
        if self.is_overdue {
            self.enter(0);
        }
        self.queued = 0;
    }

    fn enter(&mut self, want: usize) {
        loop {
            match self.ring.submit_and_wait(want) {
                Ok(_) if self.ring.submission().is_empty() => break,
                Ok(_) => {}
                Err(error) => {
                    assert!(is_transient(&error), "io_uring failed with reads under way: {error}");
                }
            }
        }
        self.queued = 0;
    }

    /// Returns the tag and result of the next completed read.
    pub fn take(&mut self) -> Option<(u64, io::Result<AlignedBuf>)> {
        if self.ring.submission().taskrun() {
            self.enter(0);
        }
        let done = self.ring.completion().next()?;
        let index = done.user_data() as u32;
        let Flight { tag, buf } =
            self.flights[index as usize].take().expect("the read was submitted");
        self.free.push(index);
        let read = match done.result() {
            n if n < 0 => Err(io::Error::from_raw_os_error(-n)),
            n if n as usize == buf.len() => Ok(buf),
            _ => Err(io::ErrorKind::UnexpectedEof.into()),
        };
        Some((tag, read))
    }
}

impl Drop for ReadRing {
    fn drop(&mut self) {
        while self.in_flight() > 0 {
            if self.take().is_none() {
                self.enter(1);
            }
        }
    }
}

/// Whether `io_uring_enter(2)` should be retried: it was interrupted or briefly lacked resources.
pub fn is_transient(error: &io::Error) -> bool {
    use io::ErrorKind::{Interrupted, ResourceBusy, WouldBlock};
    matches!(error.kind(), Interrupted | ResourceBusy | WouldBlock)
}

/// Registers `file`, such as a ring's eventfd, with the current thread's runtime, for reading only.
pub fn watch(file: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an owned descriptor stays open and unchanged for as long as the `AsyncFd` exists.
    Ok(unsafe { AsyncFd::register_with_interest(file, Interest::READABLE) }?)
}

#[cfg(test)]
mod tests {
    use std::{io::Write as _, os::unix::fs::FileExt, sync::mpsc, thread, time::Duration};

    use super::*;

    fn ring() -> Option<ReadRing> {
        crate::testing::has_io_uring()
            .then(|| ReadRing::event().and_then(ReadRing::new).expect("a ring"))
    }

    #[test]
    fn every_read_fills_its_buffer_or_reports_why_not() {
        let Some(mut ring) = ring() else { return };
        let file = tempfile::tempfile().expect("a file");
        for block in 0..300_u64 {
            file.write_all_at(&[block as u8; 512], block * 512).expect("written");
        }
        let mut seen = 0;
        for tag in 0..400 {
            if ring.room() == 0 {
                ring.enter(1);
                seen += check(&mut ring);
            }
            ring.push(file.as_raw_fd(), tag * 512, AlignedBuf::stale(512), tag);
        }
        while ring.in_flight() > 0 {
            ring.enter(1);
            seen += check(&mut ring);
        }
        assert_eq!(seen, 400);
    }

    #[test]
    fn only_a_read_that_is_not_awaited_signals_the_eventfd() {
        let Some(mut ring) = ring() else { return };
        let file = tempfile::tempfile().expect("a file");
        file.write_all_at(&[0; 512], 0).expect("written");
        let is_signalled =
            |ring: &ReadRing| rustix::io::read(ring.signal(), &mut [0_u8; 8]).is_ok();
        ring.push(file.as_raw_fd(), 0, AlignedBuf::stale(512), 0);
        ring.finish_lone();
        // On a busy machine, the read may outlast the wait.
        let was_awaited = !ring.is_overdue;
        ring.enter(1);
        assert_eq!(check(&mut ring), 1);
        assert!(!is_signalled(&ring) || !was_awaited);
        ring.push(file.as_raw_fd(), 0, AlignedBuf::stale(512), 0);
        ring.enter(1);
        assert!(is_signalled(&ring));
    }

    #[test]
    fn a_lone_read_that_hangs_is_awaited_once_and_then_signals_the_eventfd() {
        let Some(mut ring) = ring() else { return };
        let (reader, mut writer) = io::pipe().expect("a pipe");
        ring.push(reader.as_raw_fd(), 0, AlignedBuf::stale(512), 1);
        assert!(ring.is_lone());
        ring.finish_lone();
        assert!(ring.take().is_none() && !ring.is_lone());
        writer.write_all(&[1; 512]).expect("written");
        let is_signalled = |_| {
            thread::sleep(Duration::from_millis(1));
            rustix::io::read(ring.signal(), &mut [0_u8; 8]).is_ok()
        };
        assert!((0..20_000).any(is_signalled));
        assert_eq!(check(&mut ring), 1);
    }

    fn check(ring: &mut ReadRing) -> usize {
        std::iter::from_fn(|| ring.take())
            .inspect(|(tag, read)| match read {
                Ok(buf) => assert!(buf.iter().all(|&b| b == *tag as u8), "block {tag}"),
                Err(error) => {
                    assert!(*tag >= 300, "{tag}: {error}");
                    assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
                }
            })
            .count()
    }

    #[test]
    fn a_ring_dropped_with_reads_under_way_waits_for_them() {
        let Some(mut ring) = ring() else { return };
        let (reader, mut writer) = io::pipe().expect("a pipe");
        // A read from an empty pipe stays in flight until the other thread writes.
        ring.push(reader.as_raw_fd(), 0, AlignedBuf::stale(4096), 1);
        ring.submit();
        let (dropped, has_dropped) = mpsc::channel();
        let device = thread::spawn(move || {
            let dropped_early = has_dropped.recv_timeout(Duration::from_millis(200)).is_ok();
            writer.write_all(&[1; 4096]).expect("written");
            dropped_early
        });
        drop(ring);
        dropped.send(()).ok();
        assert!(!device.join().expect("no panic"), "the buffer was freed with its read in flight");
        assert_eq!(rustix::io::ioctl_fionread(&reader), Ok(0), "the read did not complete");
    }
}
