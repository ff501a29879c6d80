//! Runs a session's direct reads through `io_uring`, so that a hung disk cannot block its thread.

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::BTreeMap,
    fs::File,
    future::poll_fn,
    io,
    os::fd::{AsRawFd as _, OwnedFd},
    rc::{Rc, Weak},
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use tidewater_proto::{
    aligned::{self, AlignedBuf},
    read_ring::{ReadRing, watch},
};
use tokio::{io::unix::AsyncFd, sync::oneshot, task::spawn_local};
use tokio_util::task::AbortOnDropHandle;

/// The limit on the buffers that the kernel holds, including those of abandoned reads (INV-BOUND).
const BYTES_MAX: usize = 16 << 20;

/// A read that the kernel has not completed. It outlives a caller that has stopped waiting.
struct Flight {
    done: oneshot::Sender<io::Result<AlignedBuf>>,
    len: usize,
    _file: Rc<File>,
    /// Keeps the ring alive, because dropping it would block until this read returns. If the runtime stops first, the ring leaks.
    _ring: Rc<Ring>,
}

pub(super) struct Ring {
    reads: RefCell<ReadRing>,
    flights: RefCell<BTreeMap<u64, Flight>>,
    last_tag: Cell<u64>,
    bytes: Cell<usize>,
    /// Set while the driver has no read to submit.
    idle_driver: Cell<Option<Waker>>,
    driver: OnceCell<AbortOnDropHandle<()>>,
}

impl Ring {
    pub(super) fn start() -> io::Result<Rc<Self>> {
        let event = ReadRing::event()?;
        let signal = watch(event.try_clone()?)?;
        let ring = Rc::new(Self {
            reads: RefCell::new(ReadRing::new(event)?),
            flights: RefCell::default(),
            last_tag: Cell::new(0),
            bytes: Cell::new(0),
            idle_driver: Cell::new(None),
            driver: OnceCell::new(),
        });
        let driver = spawn_local(drive(Rc::downgrade(&ring), signal));
        ring.driver.get_or_init(|| AbortOnDropHandle::new(driver));
        Ok(ring)
    }

    /// Fails with [`WouldBlock`](io::ErrorKind::WouldBlock) if too many reads are in flight.
    pub(super) async fn read(
        self: &Rc<Self>,
        file: &Rc<File>,
        offset: u64,
        len: usize,
    ) -> io::Result<Bytes> {
        if self.reads.borrow().room() == 0 || self.bytes.get() + len > BYTES_MAX {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let (done, result) = oneshot::channel();
        let tag = self.last_tag.replace(self.last_tag.get() + 1);
        let flight = Flight { done, len, _file: Rc::clone(file), _ring: Rc::clone(self) };
        self.flights.borrow_mut().insert(tag, flight);
        self.bytes.update(|bytes| bytes + len);
        self.reads.borrow_mut().push(file.as_raw_fd(), offset, AlignedBuf::stale(len), tag);
        // The driver runs after the current task, so the reads of one turn share a system call.
        if let Some(driver) = self.idle_driver.take() {
            driver.wake();
        }
        result.await.map_err(io::Error::other)?.map(AlignedBuf::freeze)
    }

    /// Submits the queued reads, and completes those that have ended.
    fn turn(&self, context: &Context<'_>) {
        let mut reads = self.reads.borrow_mut();
        reads.submit();
        while let Some((tag, result)) = reads.take() {
            let flight = self.flights.borrow_mut().remove(&tag).expect("each read has a flight");
            self.bytes.update(|bytes| bytes - flight.len);
            drop(flight.done.send(result));
        }
        self.idle_driver.set(Some(context.waker().clone()));
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        aligned::trim();
    }
}

async fn drive(ring: Weak<Ring>, signal: AsyncFd<OwnedFd>) {
    let poll = |context: &mut Context<'_>| {
        // Each signal is a new edge, so the eventfd's counter need not be read.
        while let Poll::Ready(Ok(mut ready)) = signal.poll_read_ready(context) {
            ready.clear_ready();
        }
        let Some(ring) = ring.upgrade() else { return Poll::Ready(()) };
        ring.turn(context);
        Poll::Pending
    };
    poll_fn(poll).await;
}

#[cfg(test)]
mod tests {
    use std::{io::Write as _, time::Duration};

    use tokio::{
        task::LocalSet,
        time::{sleep, timeout},
    };

    use super::*;

    #[tokio::test]
    async fn a_hung_read_keeps_its_buffer_and_blocks_neither_other_reads_nor_the_session() {
        if !tidewater_proto::testing::has_io_uring() {
            return;
        }
        let test = async {
            let ring = Ring::start().unwrap();
            let (reader, mut writer) = io::pipe().unwrap();
            let hung = Rc::new(File::from(OwnedFd::from(reader)));
            let read = ring.read(&hung, 0, BYTES_MAX - 512);
            assert!(timeout(Duration::from_millis(20), read).await.is_err());

            let healthy = Rc::new(File::open("/dev/zero").unwrap());
            assert_eq!(ring.read(&healthy, 0, 512).await.unwrap(), [0; 512][..]);
            let refusal = ring.read(&healthy, 0, 1_024).await.unwrap_err();
            assert_eq!(refusal.kind(), io::ErrorKind::WouldBlock);

            let weak = Rc::downgrade(&ring);
            drop(ring);
            assert_eq!(weak.strong_count(), 1, "the kernel still has the buffer");
            writer.write_all(&[1]).unwrap();
            drop(writer);
            while weak.strong_count() > 0 {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(Duration::from_mins(1), LocalSet::new().run_until(test)).await.unwrap();
    }
}
