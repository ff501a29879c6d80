//! Connects a [`Target`] to its sockets, its volumes and the clock, in one task.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tidewater_client::{BlockDevice, BlockError, Io, LocalBlockDevice, gateway::Export};
use tidewater_proto::link::poll_write_queue;
use tokio::{
    io::AsyncReadExt as _,
    net::TcpStream,
    sync::{mpsc, oneshot, watch},
    task::coop::unconstrained,
    time::{Instant, Sleep, sleep},
};
use tokio_util::sync::CancellationToken;

use super::{
    Joining, Request, execute,
    session::{Ending, SessionId},
    target::{Job, Target},
    task::TaskId,
};
use crate::{
    scsi::{Failure, Response},
    transport::Inbox,
};

/// The resolution of the time limits.
const TICK: Duration = Duration::from_millis(250);
/// How often the lease is checked while responses are held.
const HELD_TICK: Duration = Duration::from_millis(10);
/// The reads from one socket before other sockets and tasks get their turn.
const READS_MAX: usize = 16;
/// Minimum interval between warnings, since an initiator may retry in a tight loop.
const WARNINGS_EVERY: Duration = Duration::from_secs(1);

type Finished = (TaskId, Result<Response, BlockError>);

/// The inputs of a unit, apart from its connections.
pub(super) struct Controls {
    pub(super) requests: mpsc::Receiver<Request>,
    pub(super) size_bytes: watch::Receiver<u64>,
    pub(super) is_serving: Box<dyn Fn() -> bool + Send + Sync>,
    pub(super) lost: CancellationToken,
}

struct Connection {
    id: SessionId,
    stream: TcpStream,
    inbox: Inbox,
}

struct Driver {
    target: Target,
    controls: Controls,
    connections: Vec<Connection>,
    /// The callers that wait for writes to finish.
    drains: Vec<(Vec<TaskId>, oneshot::Sender<()>)>,
    began: Instant,
    is_stopped: bool,
    warned_at: Option<Instant>,
}

/// Serves the unit until it has stopped and its I/O has finished.
pub(super) async fn run<D: LocalBlockDevice>(
    target: Target,
    controls: Controls,
    export: Export<D>,
    state: impl BlockDevice,
) {
    let (export, state) = (&export, &state);
    let start = |id, job| async move {
        let result = match job {
            Job::Volume(operation) => execute::run(export, operation).await,
            Job::Store { offset, data } => {
                let written =
                    Box::pin(BlockDevice::submit(state, Io::Write { offset, data, fua: true }))
                        .await;
                written.map(|_| Ok(Bytes::new()))
            }
        };
        (id, result)
    };
    // The set polls its future only after a wake-up. Each poll of a cancellation token takes two locks.
    let mut lost = FuturesUnordered::from_iter([controls.lost.clone().cancelled_owned()]);
    let mut running = FuturesUnordered::new();
    let mut timer = pin!(sleep(TICK));
    let mut driver = Driver {
        target,
        controls,
        connections: Vec::new(),
        drains: Vec::new(),
        began: Instant::now(),
        is_stopped: false,
        warned_at: None,
    };
    let serve = poll_fn(|context| {
        if lost.poll_next_unpin(context) == Poll::Ready(Some(())) {
            driver.stop();
        }
        driver.target.tick(driver.began.elapsed());
        driver.take_requests(context);
        driver.read(context);
        let mut is_held = false;
        loop {
            driver.target.advance();
            // The set first polls its futures in the order of their insertion.
            running.extend(
                std::iter::from_fn(|| driver.target.take_job()).map(|(id, job)| start(id, job)),
            );
            let mut has_finished = false;
            while let Poll::Ready(Some(finished)) = running.poll_next_unpin(context) {
                driver.finish(finished);
                has_finished = true;
            }
            // The responses of all finished commands share one write.
            if !has_finished && !driver.write(context, &mut is_held) {
                break;
            }
        }
        driver.answer_drains();
        if driver.is_stopped && running.is_empty() {
            return Poll::Ready(());
        }
        if !driver.connections.is_empty() {
            wake_within(timer.as_mut(), if is_held { HELD_TICK } else { TICK }, context);
        }
        Poll::Pending
    });
    // The window and `READS_MAX` bound each turn. Tokio's budget would let the first sockets starve the others.
    unconstrained(serve).await;
}

fn wake_within(mut timer: Pin<&mut Sleep>, period: Duration, context: &mut Context<'_>) {
    let deadline = Instant::now() + period;
    if timer.is_elapsed() || timer.deadline() > deadline {
        timer.as_mut().reset(deadline);
    }
    if timer.poll(context).is_ready() {
        context.waker().wake_by_ref();
    }
}

impl Driver {
    /// Returns the writes that have started.
    fn stop(&mut self) -> Vec<TaskId> {
        self.is_stopped = true;
        self.target.close_all(None, &Ending::Stopped)
    }

    fn take_requests(&mut self, context: &mut Context<'_>) {
        // An initiator learns of a new size in a response, so the change need not wake this task.
        if self.controls.size_bytes.has_changed().unwrap_or(false) {
            self.target.grow(*self.controls.size_bytes.borrow_and_update());
        }
        while let Poll::Ready(request) = self.controls.requests.poll_recv(context) {
            match request {
                Some(Request::Join(joining)) => self.join(*joining),
                Some(Request::Evict(initiator, done)) => {
                    self.drains
                        .push((self.target.close_all(Some(&initiator), &Ending::Evicted), done));
                }
                Some(Request::Stop(done)) => {
                    let writes = self.stop();
                    self.drains.push((writes, done));
                }
                Some(Request::Status(reply)) => drop(reply.send(self.target.status())),
                None => return drop(self.stop()),
            }
        }
    }

    /// If the login is no longer valid, the connection closes, and the initiator's next attempt gets the reason.
    fn join(&mut self, Joining { stream, inbox, arrival, is_allowed }: Joining) {
        if self.is_stopped || !is_allowed() {
            return;
        }
        match TcpStream::from_std(stream) {
            Ok(stream) => {
                self.connections.push(Connection { id: self.target.join(arrival), stream, inbox });
            }
            Err(error) => tracing::warn!(%error, "cannot register an iSCSI connection"),
        }
    }

    fn answer_drains(&mut self) {
        for (_, done) in self.drains.extract_if(.., |(writes, _)| self.target.has_finished(writes))
        {
            // The caller may have given up.
            done.send(()).unwrap_or_default();
        }
    }

    fn read(&mut self, context: &mut Context<'_>) {
        for Connection { id, stream, inbox } in &mut self.connections {
            for reads in 0.. {
                if self.target.link(*id).is_none() {
                    break;
                }
                if reads == READS_MAX {
                    context.waker().wake_by_ref();
                    break;
                }
                let read = pin!(stream.read_buf(&mut inbox.space())).poll(context);
                match read {
                    Poll::Pending => break,
                    Poll::Ready(Ok(0)) => self.target.close(*id, &Ending::Disconnected),
                    Poll::Ready(Err(error)) => self.target.close(*id, &Ending::Io(error.kind())),
                    Poll::Ready(Ok(_)) => {
                        // The process may have been paused since the turn began.
                        self.target.tick(self.began.elapsed());
                        self.target.receive(*id, inbox);
                    }
                }
            }
        }
    }

    fn finish(&mut self, (id, result): Finished) {
        let response = result.unwrap_or_else(|error| {
            if self.warned_at.is_none_or(|at| at.elapsed() >= WARNINGS_EVERY) {
                tracing::warn!(%error, "an iSCSI command failed");
                self.warned_at = Some(Instant::now());
            }
            let sense = execute::sense_of(&error);
            if sense.is_none() {
                self.stop();
            }
            Err(sense.map_or(Failure::Aborted, Into::into))
        });
        self.target.finish(id, response);
    }

    /// Writes once to each socket, and closes those of ended sessions. Returns whether anything has changed.
    fn write(&mut self, context: &mut Context<'_>, is_held: &mut bool) -> bool {
        let mut has_changed = false;
        self.connections.retain_mut(|Connection { id, stream, .. }| {
            let Some(link) = self.target.link(*id) else { return false };
            if link.unsent_bytes() == 0 {
                return true;
            }
            // A fenced instance could answer from its memory, while its successor has changed the data or the reservations.
            if !(self.controls.is_serving)() {
                *is_held = true;
                return true;
            }
            match poll_write_queue(context, stream, link.unsent()) {
                Poll::Pending => return true,
                Poll::Ready(Ok(written)) => link.advance(written),
                Poll::Ready(Err(error)) => self.target.close(*id, &Ending::Io(error.kind())),
            }
            has_changed = true;
            true
        });
        has_changed
    }
}
