//! Drives one front end's device on its export's event loop.

use std::{
    cell::Cell,
    future::poll_fn,
    io,
    os::fd::OwnedFd,
    pin::pin,
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use rustix::{net::sockopt::socket_peercred, process::geteuid};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::{
    block::{Command, Failure, serial},
    device::{Device, MemoryUpdates, Origin, Request},
    fault::Fault,
    message::Socket,
};
use crate::{
    device::{DeviceInfo, Io, LocalBlockDevice},
    error::{BlockError, Kind},
    gateway::{admission::Denial, exports::Export, metrics::GatewayMetrics},
    throttle,
};

/// Limits for all queues of a device together. The request that reaches a limit is still started.
const REQUESTS_MAX: usize = 512;
const BYTES_MAX: u64 = 64 << 20;
/// Interval between checks of the volume's size.
const TICK: Duration = Duration::from_millis(500);
/// Pause before a held request is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Minimum interval between failure log lines.
const FAILURES_EVERY: Duration = Duration::from_secs(10);
/// Timeout for completing the running requests when the gateway ends a connection.
const GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub(super) enum Ended {
    #[error("the client disconnected")]
    Left,
    #[error("the client disconnected without a request")]
    LeftUnused,
    #[error(transparent)]
    Denied(#[from] Denial),
    #[error("the client was refused: {0}")]
    Refused(String),
    #[error("the gateway is stopping")]
    Stopping,
    #[error("the guest seems paused, and QEMU must reconnect before it can save the guest")]
    Reconnecting,
    #[error(transparent)]
    Fault(Fault),
}

impl From<Fault> for Ended {
    fn from(fault: Fault) -> Self {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        match fault {
            Fault::Io(e) if matches!(e.kind(), BrokenPipe | ConnectionReset | UnexpectedEof) => {
                Self::Left
            }
            fault => Self::Fault(fault),
        }
    }
}

pub(super) enum Disk<D> {
    Export(Rc<Export<D>>),
    /// The guest's cache is stale, so every request fails (INV-CONTINUITY).
    Stale {
        name: String,
        size_bytes: u64,
    },
}

/// The part of a connection that its running requests share.
struct Backend<D> {
    disk: Disk<D>,
    metrics: GatewayMetrics,
    is_closing: Cell<bool>,
    /// Whether the guest has sent a request, or a front end that is not stale has stopped a queue.
    has_requested: Cell<bool>,
    logged_at: Cell<Option<Instant>>,
}

struct Finished {
    origin: Origin,
    cost_bytes: u64,
    /// `None` leaves the request in flight, for the next connection to resubmit.
    result: Option<Result<Bytes, Failure>>,
}

impl<D: LocalBlockDevice> Backend<D> {
    fn name(&self) -> &str {
        match &self.disk {
            Disk::Export(export) => export.name(),
            Disk::Stale { name, .. } => name,
        }
    }

    fn info(&self) -> DeviceInfo {
        match self.disk {
            Disk::Export(ref export) => export.device().info(),
            Disk::Stale { size_bytes, .. } => {
                DeviceInfo { size_bytes, read_only: false, fast_zero: true }
            }
        }
    }

    async fn execute(self: Rc<Self>, request: Request) -> Finished {
        let Request { origin, command, fua } = request;
        let cost_bytes = command.cost_bytes();
        if origin.is_guest() || matches!(self.disk, Disk::Export(_)) {
            self.has_requested.set(true);
        }
        let Disk::Export(export) = &self.disk else {
            return Finished { origin, cost_bytes, result: Some(Err(Failure::Io)) };
        };
        GatewayMetrics::request_started(&export.counters);
        let result = loop {
            let done = |()| Bytes::new();
            let attempt = match command {
                Command::Read { offset, len } => export.read(offset, len).await,
                Command::Write { offset, ref data } => {
                    export.write(offset, data.clone(), fua).await.map(done)
                }
                Command::Flush => export.device().submit(Io::Flush).await.map(|_| Bytes::new()),
                // Box the rare commands to keep the future small for reads and writes.
                Command::Zero { offset, len, may_unmap: true } => {
                    Box::pin(export.zero(offset, len, fua)).await.map(done)
                }
                Command::Zero { offset, len, may_unmap: false } => {
                    Box::pin(export.fill(offset, len, fua)).await.map(done)
                }
                Command::Identify { len } => Ok(serial(export.name()).slice(..len)),
                Command::Refuse(failure) => break Some(Err(failure)),
            };
            let error = match attempt {
                Ok(data) => break Some(Ok(data)),
                Err(error) => error,
            };
            // The guest sees neither the result of a stop's flush, nor any result after a disconnection.
            if error.kind == Kind::Lost && (!origin.is_guest() || self.is_closing.get()) {
                export.device().loss_untold();
            }
            if !self.is_closing.get() && !self.holds(&error) {
                break Some(Err(Failure::Io));
            }
            if !self.is_closing.get() {
                Box::pin(sleep(RETRY_DELAY)).await;
            }
            // A retry could now overwrite data that the guest has written through its next connection.
            if self.is_closing.get() {
                break None;
            }
        };
        self.metrics.request_finished(&export.counters, matches!(result, Some(Err(_))));
        Finished { origin, cost_bytes, result }
    }

    /// Logs an error, and returns whether to retry its request. QEMU cannot pause the guest at an error of this device, so
    /// failing the request would turn the guest's file systems read-only.
    fn holds(&self, error: &BlockError) -> bool {
        let is_held = matches!(
            error.kind,
            Kind::NoSpace | Kind::TimedOut | Kind::Busy | Kind::Contended | Kind::SourceActive
        );
        if self.logged_at.get().is_none_or(|at| at.elapsed() >= FAILURES_EVERY) {
            self.logged_at.set(Some(Instant::now()));
            let outcome = if is_held { "is held, and will be retried" } else { "failed" };
            tracing::warn!(export = self.name(), %error, "request {outcome}");
        }
        is_held
    }
}

/// Serves a front end until it disconnects or `interrupt` resolves, and then waits for the running requests.
pub(super) async fn serve<D: LocalBlockDevice>(
    socket: OwnedFd,
    disk: Disk<D>,
    memory_updates: MemoryUpdates,
    metrics: GatewayMetrics,
    interrupt: impl Future<Output = Ended>,
) -> Ended {
    let is_trusted = socket_peercred(&socket).is_ok_and(|peer| peer.uid == geteuid());
    let socket = match Socket::new(socket) {
        Ok(socket) => socket,
        Err(error) => return Ended::Fault(error.into()),
    };
    let backend = Rc::new(Backend {
        disk,
        metrics,
        is_closing: Cell::new(false),
        has_requested: Cell::new(false),
        logged_at: Cell::new(None),
    });
    let mut connection = Connection {
        socket,
        device: Device::new(backend.name().to_owned(), is_trusted),
        backend,
        execute: Backend::execute,
        running: FuturesUnordered::new(),
        running_bytes: 0,
    };
    connection.device.memory_updates = memory_updates;
    connection.device.hazards.has_lost_writes =
        matches!(connection.backend.disk, Disk::Stale { .. });
    let ended = match connection.run(interrupt).await {
        Ended::Left if !connection.backend.has_requested.get() => Ended::LeftUnused,
        ended => ended,
    };
    connection.close(matches!(ended, Ended::Stopping | Ended::Denied(_))).await;
    ended
}

/// `F` is the future of one request. It is generic to avoid boxing.
struct Connection<D, F> {
    socket: Socket,
    device: Device,
    backend: Rc<Backend<D>>,
    execute: fn(Rc<Backend<D>>, Request) -> F,
    running: FuturesUnordered<F>,
    running_bytes: u64,
}

impl<D: LocalBlockDevice, F: Future<Output = Finished>> Connection<D, F> {
    async fn run(&mut self, interrupt: impl Future<Output = Ended>) -> Ended {
        // The set polls its future only after a wake-up. Each poll of a cancellation token takes two locks.
        let mut interrupt = FuturesUnordered::from_iter([interrupt]);
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        poll_fn(|cx| {
            if let Poll::Ready(Some(ended)) = interrupt.poll_next_unpin(cx) {
                return Poll::Ready(ended);
            }
            while tick.poll_tick(cx).is_ready() {
                self.device.tick(self.backend.info().size_bytes);
                if self.device.needs_reconnection() {
                    return Poll::Ready(Ended::Reconnecting);
                }
            }
            match self.step(cx) {
                Ok(()) => Poll::Pending,
                Err(fault) => Poll::Ready(fault.into()),
            }
        })
        .await
    }

    /// Does a bounded amount of work, so that no guest can occupy the loop. tokio's task budget bounds the messages.
    fn step(&mut self, cx: &mut Context<'_>) -> Result<(), Fault> {
        let info = self.backend.info();
        while let Poll::Ready(message) = self.socket.poll_receive(cx)? {
            if let Some(reply) = self.device.handle(message, info)? {
                reply.send(&self.socket.file)?;
            }
        }
        self.device.poll_kicks(cx)?;
        let Self { device, backend, execute, running, running_bytes, .. } = self;
        let mut had_room = has_room(running.len(), *running_bytes);
        if had_room {
            device.take(info.size_bytes, |request| {
                *running_bytes += request.command.cost_bytes();
                running.push(execute(Rc::clone(backend), request));
                had_room = has_room(running.len(), *running_bytes);
                had_room
            });
        }
        self.finish(cx)?;
        // No kick announces the requests that a limit has left in a ring, or the end of a drain or a piece.
        if has_room(self.running.len(), self.running_bytes)
            && (!had_room || self.device.has_follow_up())
        {
            cx.waker().wake_by_ref();
        }
        Ok(())
    }

    /// Polls the running requests, and returns all finished ones to the guest as one batch.
    fn finish(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while let Poll::Ready(Some(finished)) = self.running.poll_next_unpin(cx) {
            let Finished { origin, cost_bytes, result } = finished;
            self.running_bytes -= cost_bytes;
            if let Some(reply) = result.and_then(|result| self.device.complete(origin, result)) {
                reply.send(&self.socket.file)?;
            }
        }
        self.device.publish();
        Ok(())
    }

    /// Unless the front end `is_listening`, its memory may already serve another connection, and must not be touched.
    async fn close(mut self, is_listening: bool) {
        self.backend.is_closing.set(true);
        if is_listening {
            let finished = poll_fn(|cx| {
                let is_done = self.finish(cx).is_err() || self.running.is_empty();
                if is_done { Poll::Ready(()) } else { Poll::Pending }
            });
            timeout(GRACE, finished).await.unwrap_or_default();
            // The guest may move before the gateway returns, and the next host would not know of a loss.
            if let Disk::Export(export) = &self.backend.disk
                && !matches!(timeout(GRACE, export.device().submit(Io::Flush)).await, Ok(Ok(_)))
            {
                self.device.hazards.has_lost_writes = true;
                self.device.publish();
            }
        }
        let Self { socket, device, running, .. } = self;
        device.release();
        drop(socket);
        // Dropping a started write would unlock its range while it can still be applied.
        throttle::abandon(pin!(running.for_each(async |_| ()))).await;
    }
}

fn has_room(requests: usize, bytes: u64) -> bool {
    requests < REQUESTS_MAX && bytes < BYTES_MAX
}
