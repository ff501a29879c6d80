//! Drives one NBD connection, running requests concurrently and replying in completion order.

use std::{
    convert::Infallible,
    future::pending,
    io,
    pin::{Pin, pin},
    rc::Rc,
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    channel::{Channel, Input},
    command::{Answer, Finished, errno},
};
use crate::{
    device::LocalBlockDevice,
    error::Kind,
    gateway::{
        admission::{Denial, hang_up},
        exports::Export,
        metrics::{GatewayMetrics, OpenSession},
    },
    nbd::{Close, Command, Errno, ExportInfo, Lookup, Request, Step},
    throttle,
};

/// Queued reply bytes at which the connection stops accepting requests.
const OUT_BYTES_MAX: usize = 4 << 20;

/// Time for a client to choose an export. Lookups do not count, because they may wait for a meta leader.
const HANDSHAKE_MAX: Duration = Duration::from_secs(30);

/// Minimum interval between failure log lines, since a client may retry in a tight loop.
const FAILURES_EVERY: Duration = Duration::from_secs(1);

/// The age of a handshake's lookup at which it is logged.
const SLOW_LOOKUP: Duration = Duration::from_secs(5);

/// Timeout for completing requests and sending their replies when a connection closes.
const GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub(super) enum Ended {
    #[error("client closed the session: {0:?}")]
    Closed(Close),
    #[error("client disconnected without NBD_CMD_DISC")]
    Left,
    #[error("client chose no export within {} s", HANDSHAKE_MAX.as_secs())]
    HandshakeTimeout,
    #[error(transparent)]
    Denied(#[from] Denial),
    #[error("the volume has grown, and the client will reconnect")]
    Resized,
    #[error("gateway is stopping")]
    Stopping,
    #[error("connection failed: {0}")]
    Io(#[from] io::Error),
}

impl Ended {
    /// Whether the client disconnected deliberately, and therefore will not reconnect.
    pub(super) fn is_by_client(&self, is_stopping: bool) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        let has_hung_up = matches!(self, Self::Left)
            || matches!(self, Self::Io(e) if matches!(e.kind(), BrokenPipe | ConnectionReset | UnexpectedEof));
        // During a shutdown, the end of the input may be the client's answer to it.
        matches!(self, Self::Closed(_)) || has_hung_up && !is_stopping
    }

    pub(super) fn is_reset(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == io::ErrorKind::ConnectionReset)
    }
}

/// Resolves to whether a client that reconnects would reach the same export.
type ResizeCheck = BoxFuture<'static, bool>;

/// A connection starts with the handshake, and then stays in one of the other phases until it closes.
pub(super) enum Phase<D> {
    Handshake,
    /// Requests run on `export`. With a `resize` check, the client is made to reconnect when the volume has grown.
    Transmission {
        export: Rc<Export<D>>,
        open: OpenSession,
        resize: Option<ResizeCheck>,
    },
    /// The client's cache is stale, so every request fails (INV-CONTINUITY).
    Stale {
        why: String,
        has_requested: bool,
    },
}

/// The reason why the session stopped parsing the buffered input.
enum Pause {
    /// The next message lacks this many bytes.
    Read(usize),
    /// Too many requests or replies are pending.
    Full,
    /// A handshake option refers to exports.
    Lookup(Lookup),
    /// The client has chosen the export with this index.
    Opened(usize),
}

/// `F` is the future of one request. It is generic to avoid boxing.
pub(super) struct Connection<D, F> {
    pub(super) channel: Channel,
    phase: Phase<D>,
    execute: fn(Rc<Export<D>>, Request) -> F,
    running: FuturesUnordered<F>,
    /// A `Lost` error was queued for the client, which may not have read it yet.
    has_unread_loss: bool,
    /// When a failure was last logged, and how many there were since.
    failures: (Option<Instant>, u64),
}

impl<D: LocalBlockDevice, F: Future<Output = Finished> + 'static> Connection<D, F> {
    pub(super) fn new(channel: Channel, execute: fn(Rc<Export<D>>, Request) -> F) -> Self {
        let phase = Phase::Handshake;
        let running = FuturesUnordered::new();
        Self { channel, phase, execute, running, has_unread_loss: false, failures: (None, 0) }
    }

    /// Runs the handshake, and returns the index of the chosen export in the last result of `look_up`.
    pub(super) async fn negotiate(
        &mut self,
        mut look_up: impl AsyncFnMut(Lookup) -> Result<Vec<ExportInfo>, String>,
    ) -> Result<usize, Ended> {
        self.channel.note_handshake_start();
        let mut deadline = Instant::now() + HANDSHAKE_MAX;
        loop {
            let expired = sleep_until(deadline).map(|()| Ended::HandshakeTimeout);
            let interrupt = pin!(stop_or(self.channel.stop.clone(), expired));
            match self.run(interrupt).await? {
                Pause::Lookup(lookup) => {
                    let began = Instant::now();
                    let left = hang_up(&self.channel.duplicate).map(|()| Ended::Left);
                    let found = tokio::select! {
                        found = Box::pin(look_up(lookup)) => found,
                        ended = stop_or(self.channel.stop.clone(), left) => return Err(ended),
                        never = Box::pin(warn_of_slow_lookup(began)) => match never {},
                    };
                    self.channel.session.resolve(found);
                    deadline += began.elapsed();
                }
                Pause::Opened(index) => return Ok(index),
                Pause::Read(_) | Pause::Full => unreachable!("`run` waits for these itself"),
            }
        }
    }

    /// Serves requests in `phase` until the connection ends, the gateway stops or the client's access is `revoked`.
    pub(super) async fn serve(
        &mut self,
        phase: Phase<D>,
        revoked: impl Future<Output = Denial>,
    ) -> Ended {
        self.phase = phase;
        self.channel.note_handshake_end();
        let interrupt = pin!(stop_or(self.channel.stop.clone(), revoked.map(Ended::Denied)));
        let Err(ended) = self.run(interrupt).await else { unreachable!("the handshake is over") };
        ended
    }

    pub(super) fn has_failed_stale_request(&self) -> bool {
        matches!(self.phase, Phase::Stale { has_requested: true, .. })
    }

    /// Exchanges messages until the connection ends, or the handshake pauses for a lookup or with the client's choice.
    async fn run(&mut self, until: Pin<&mut dyn Future<Output = Ended>>) -> Result<Pause, Ended> {
        // The set polls its future only after a wake-up. Each poll of a cancellation token takes two locks.
        let mut interrupt = FuturesUnordered::from_iter([until]);
        let mut is_resizing = false;
        loop {
            if self.channel.is_abandoned().await? {
                return Err(Ended::Left);
            }
            if let Some(check) = self.take_resize_check() {
                is_resizing = check.await;
                self.channel.input = Input::HeldBack;
                continue;
            }
            // The client resends the requests that have not started. None may still be running by then.
            if is_resizing && self.running.is_empty() && self.channel.out.bytes() == 0 {
                return Err(Ended::Resized);
            }
            let missing = match if is_resizing { Pause::Full } else { self.take_requests()? } {
                Pause::Read(bytes) => Some(bytes),
                Pause::Full => None,
                pause @ (Pause::Lookup(_) | Pause::Opened(_)) => return Ok(pause),
            };
            self.channel.note_consumed(missing.is_none());
            let Channel { reader, writer, session, out, offload, .. } = &mut self.channel;
            tokio::select! {
                biased;
                Some(finished) = self.running.next(), if !self.running.is_empty() => {
                    self.channel.note_finished();
                    self.queue(finished);
                    // The replies of all finished requests share one write.
                    while let Some(Some(finished)) = self.running.next().now_or_never() {
                        self.queue(finished);
                    }
                }
                written = out.write_some(writer, offload), if out.bytes() > 0 => {
                    written?;
                    self.channel.note_write();
                }
                read = reader.read(session.input(), missing.unwrap_or(0), offload), if missing.is_some() => {
                    if read? == 0 {
                        return Err(Ended::Left);
                    }
                    self.channel.note_read();
                }
                Some(ended) = interrupt.next() => return Err(ended),
            }
        }
    }

    /// NBD reports a size only in the handshake, so a client must reconnect to see that its volume has grown. Returns the
    /// check of whether it can, but only at its next request, because QEMU does not notice a closed connection earlier.
    fn take_resize_check(&mut self) -> Option<ResizeCheck> {
        let Phase::Transmission { export, resize, .. } = &mut self.phase else { return None };
        let session = &mut self.channel.session;
        resize.take_if(|_| {
            Some(export.device().info().size_bytes) > session.size_bytes()
                && !session.input().is_empty()
                && !session.ends_in_goodbye()
        })
    }

    /// Starts buffered requests until the input runs out or a limit is reached.
    fn take_requests(&mut self) -> Result<Pause, Ended> {
        while self.channel.out.bytes() < OUT_BYTES_MAX {
            match self.channel.session.step() {
                Step::Read { bytes } => return Ok(Pause::Read(bytes)),
                Step::Send(bytes) => self.channel.out.push(bytes),
                Step::Opened { export } => return Ok(Pause::Opened(export)),
                Step::Request(request) => self.start(request),
                Step::Full => break,
                Step::Close(why) => return Err(Ended::Closed(why)),
            }
        }
        Ok(self.channel.session.wanted().map_or(Pause::Full, Pause::Lookup))
    }

    fn start(&mut self, request: Request) {
        let Channel { session, out, .. } = &mut self.channel;
        match &mut self.phase {
            Phase::Transmission { export, .. } => {
                // Clients issue one flush at a time, so a new flush shows that the previous result was read.
                self.has_unread_loss &=
                    !matches!(request.command, Command::Flush) || out.bytes() > 0;
                GatewayMetrics::request_started(&export.counters);
                self.running.push((self.execute)(Rc::clone(export), request));
            }
            Phase::Stale { why, has_requested } => {
                *has_requested = true;
                session.finish(request.cost_bytes);
                out.put(|head| session.replies().put_error(head, request.cookie, Errno::Io, why));
            }
            Phase::Handshake => unreachable!("a request comes after an export was opened"),
        }
    }

    /// Queues the reply to a finished request.
    fn queue(&mut self, Finished { cookie, cost_bytes, result }: Finished) {
        let Channel { session, out, metrics, .. } = &mut self.channel;
        if let Phase::Transmission { export, .. } = &self.phase {
            metrics.request_finished(&export.counters, result.is_err());
        }
        session.finish(cost_bytes);
        let replies = session.replies();
        match result {
            Ok(Answer::Done) => out.put(|head| replies.put_done(head, cookie)),
            Ok(Answer::Data { offset, data }) => {
                out.put(|head| replies.put_read_header(head, cookie, offset, data.len() as u32));
                out.push(data);
            }
            Ok(Answer::Status { len, one, runs }) => {
                out.put(|head| replies.put_status(head, cookie, len, one, &runs));
            }
            Err(error) => {
                self.has_unread_loss |= error.kind == Kind::Lost;
                let (logged_at, since) = &mut self.failures;
                *since += 1;
                if logged_at.is_none_or(|at| at.elapsed() >= FAILURES_EVERY) {
                    tracing::warn!(%error, failures = *since, "request failed");
                    *logged_at = Some(Instant::now());
                    *since = 0;
                }
                out.put(|head| replies.put_error(head, cookie, errno(&error), &error.to_string()));
            }
        }
    }

    /// Closes the connection, and waits for its in-flight requests. The connection counts against the limit until then,
    /// so that reconnecting clients cannot accumulate unbounded work (INV-BOUND).
    pub(super) async fn close(mut self, ended: Ended) -> Ended {
        let is_gone = matches!(ended, Ended::Left | Ended::Io(_));
        // The requests before an `NBD_CMD_DISC` must be executed, even if the client does not wait for them.
        let has_died = is_gone && !self.channel.session.ends_in_goodbye();
        // A failure here leaves `ended` unchanged, so that a client that was cut off does not count as having left.
        let has_unsent_replies =
            is_gone || !matches!(timeout(GRACE, self.send_last_replies()).await, Ok(Ok(())));
        let Self { channel, phase, mut running, has_unread_loss, .. } = self;
        let Phase::Transmission { export, open, .. } = phase else { return ended };
        if has_unread_loss && (has_unsent_replies || matches!(ended, Ended::Resized)) {
            // The client may have missed the `Lost` error. Reporting it twice is harmless.
            export.device().loss_untold();
        }
        let metrics = channel.metrics.clone();
        drop((channel, open));
        let drained = Box::pin(async move {
            while let Some(Finished { result, .. }) = running.next().await {
                let failure = result.err().map(|error| error.kind);
                // Requests that were dropped after the client died end as `Closed`, and do not count as errors.
                let has_failed = failure.is_some_and(|kind| kind != Kind::Closed);
                metrics.request_finished(&export.counters, has_failed);
                if failure == Some(Kind::Lost) {
                    export.device().loss_untold();
                }
            }
        });
        if has_died {
            throttle::abandon(drained).await;
        } else {
            drained.await;
        }
        ended
    }

    async fn send_last_replies(&mut self) -> io::Result<()> {
        while !self.running.is_empty() || self.channel.out.bytes() > 0 {
            let Channel { writer, out, offload, .. } = &mut self.channel;
            tokio::select! {
                Some(finished) = self.running.next(), if !self.running.is_empty() => self.queue(finished),
                written = out.write_some(writer, offload), if out.bytes() > 0 => written?,
            }
        }
        self.channel.writer.shutdown().await
    }
}

async fn warn_of_slow_lookup(began: Instant) -> Infallible {
    sleep_until(began + SLOW_LOOKUP).await;
    tracing::warn!(
        "an NBD handshake is waiting for the cluster, which may have no meta leader; see `tidewater health`"
    );
    pending().await
}

async fn stop_or(stop: CancellationToken, other: impl Future<Output = Ended>) -> Ended {
    stop.run_until_cancelled(other).await.unwrap_or(Ended::Stopping)
}
