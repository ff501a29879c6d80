//! Reads the requests of a FUSE connection, on its volume's event loop or on a separate thread.
//!
//! The descriptor must stay in blocking mode. `O_NONBLOCK` would also apply to the keeper's copy, and a server of 0.4.0
//! takes `EAGAIN` for an unmount. `/dev/fuse` supports neither `RWF_NOWAIT` nor `SPLICE_F_NONBLOCK`, and closing a
//! cloned descriptor fails its unanswered requests. The event loop therefore reads only after a poll has found a request.
//!
//! Such a read can still block, because the kernel withdraws an unread request if its caller is killed. The loop would
//! then answer nothing, and the next request might never come. An [`Alarm`] interrupts that read.

use std::{
    convert::Infallible,
    fs::File,
    io::{self, Read as _},
    os::fd::OwnedFd,
    sync::Arc,
    thread,
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tidewater_proto::read_ring;
use tokio::{
    io::{Interest, unix::AsyncFd},
    runtime::Handle,
    sync::watch,
    task::{spawn_local, yield_now},
};

use super::{PAGE_BYTES, Request, Session, WRITE_BYTES_MAX, alarm::Alarm};
use crate::sys::blocking;

/// The loop runs its other tasks after reading this much. Each request counts as at least a page.
const BATCH_BYTES: usize = 32 * PAGE_BYTES;

/// The only reader of a connection. An error of its methods means that the connection has ended.
pub(super) struct Reader {
    session: Arc<Session>,
    buffer: Vec<u8>,
    /// Dropping this reports an unmount.
    _running: watch::Sender<()>,
}

/// The resources with which the current event loop reads a connection.
struct Registration {
    readiness: AsyncFd<OwnedFd>,
    alarm: Alarm,
}

impl Registration {
    fn new(device: &File) -> io::Result<Self> {
        Ok(Self { readiness: read_ring::watch(device.try_clone()?.into())?, alarm: Alarm::new()? })
    }
}

impl Reader {
    pub(super) fn new(session: Session, running: watch::Sender<()>) -> Self {
        // Filling the buffer makes its pages resident; see `send`.
        let buffer = vec![1; WRITE_BYTES_MAX + PAGE_BYTES];
        Self { session: Arc::new(session), buffer, _running: running }
    }

    /// Reads in the background until the connection ends. The requests that a separate thread reads run on the caller's
    /// runtime.
    pub(super) fn start(mut self) -> io::Result<()> {
        let runtime = Handle::current();
        if let Some(volume) = self.session.only_volume().cloned()
            && let Some(event_loop) = volume.event_loop()
        {
            // The job keeps the loop running after the volume is closed, so that later requests fail and do not hang.
            event_loop.run(async move || {
                let is_busy = move || volume.io_threads().is_some();
                let Err(error) = self.follow_load(runtime, is_busy).await;
                tracing::debug!(%error, "FUSE session ended");
            });
            return Ok(());
        }
        let read = move || {
            if let Err(error) = self.read_on_thread(&runtime, || true) {
                tracing::debug!(%error, "FUSE session ended");
            }
        };
        thread::Builder::new().name("fuse".to_owned()).spawn(read).map(drop)
    }

    /// Reads on the volume's loop, except while the volume uses I/O threads. Its loop is then the bottleneck, and must
    /// not also copy the data of every write.
    async fn follow_load(
        mut self,
        runtime: Handle,
        is_busy: impl Fn() -> bool + Clone + Send + 'static,
    ) -> io::Result<Infallible> {
        let mut needs_thread = false;
        loop {
            match Registration::new(&self.session.device) {
                Ok(registration) => {
                    let start = |request: Request| drop(spawn_local(request.answer()));
                    self.read_on_loop(&registration, start, || !is_busy()).await?;
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot serve the mount on its volume's thread");
                    needs_thread = true;
                }
            }
            let is_busy = is_busy.clone();
            let runtime = runtime.clone();
            let is_wanted = move || needs_thread || is_busy();
            self =
                blocking(move || self.read_on_thread(&runtime, is_wanted).map(|()| self)).await?;
        }
    }

    fn read_on_thread(&mut self, runtime: &Handle, is_wanted: impl Fn() -> bool) -> io::Result<()> {
        while is_wanted() {
            self.read(|request| {
                request.io_threads().as_ref().unwrap_or(runtime).spawn(request.answer());
            })?;
        }
        Ok(())
    }

    async fn read_on_loop(
        &mut self,
        registration: &Registration,
        start: impl Fn(Request),
        is_wanted: impl Fn() -> bool,
    ) -> io::Result<()> {
        while is_wanted() {
            // A connection that has ended reports an error, and is not readable.
            let mut ready =
                registration.readiness.ready(Interest::READABLE | Interest::ERROR).await?;
            if registration.alarm.interrupting(|| self.read_batch(&start))? {
                yield_now().await;
            } else {
                ready.clear_ready();
            }
        }
        Ok(())
    }

    /// Reads at least once, so a request should be waiting. Returns whether further requests are waiting.
    fn read_batch(&mut self, start: impl Fn(Request)) -> io::Result<bool> {
        let mut bytes = 0;
        while bytes < BATCH_BYTES {
            bytes += self.read(&start)?.max(PAGE_BYTES);
            // If the poll fails, the next read decides. Missing a request would leave it unanswered.
            let mut device = [PollFd::new(&self.session.device, PollFlags::IN)];
            if poll(&mut device, Some(&Timespec::default())) == Ok(0) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Waits for a request, and passes it to `start` if it is I/O. Returns its length, or 0 after an interruption.
    fn read(&mut self, start: impl FnOnce(Request)) -> io::Result<usize> {
        let len = match (&*self.session.device).read(&mut self.buffer) {
            Ok(len) => len,
            Err(error) if matches!(error.raw_os_error(), Some(libc::EINTR | libc::ENOENT)) => {
                return Ok(0);
            }
            Err(error) => return Err(error),
        };
        if let Some(request) = self.session.handle(&self.buffer[..len]) {
            start(request);
        }
        Ok(len)
    }
}

#[cfg(test)]
mod tests;
