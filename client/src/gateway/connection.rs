//! Serves one NBD connection, running requests concurrently and replying in completion order.
//!
//! A client that abandons a connection may resend its requests on another and then write newer data.
//! Executing the abandoned requests afterwards would overwrite that data, so this module checks for a
//! disconnect before it starts requests that were delayed.

use std::{io, pin::pin, rc::Rc, sync::Arc, time::Duration};

use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use tidewater_proto::tls::Caller;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    access::Access,
    export::{Answer, Export, errno},
    ledger::{Ticket, Visitor},
    metrics::{GatewayMetrics, OpenSession},
    on_demand::Catalog,
    qemu::CommandLine,
    resize::{ReconnectOnResize, ReturnCheck},
    roster::Arrival,
    server::Server,
    starttls::Greeted,
    transport::ClientSocket,
};
use crate::{
    device::LocalBlockDevice,
    error::Kind,
    nbd::{Close, Command, Errno, Request, Session, Step, handshake},
    offload::Offload,
    socket::Outbox,
    throttle,
};

/// Queued reply bytes at which the connection stops accepting requests.
const OUT_BYTES_MAX: usize = 4 << 20;

/// Time for a client to choose an export.
const HANDSHAKE_MAX: Duration = Duration::from_secs(30);

/// Timeout for sending a rejection to a client.
const REFUSAL_MAX: Duration = Duration::from_secs(1);

/// After a stall this long, a client may have given up and resent its requests on a new connection.
const RECONNECT_THRESHOLD: Duration = Duration::from_secs(1);

/// After silence this long, a multi-connection client may have failed over to another existing connection.
const FAILOVER_THRESHOLD: Duration = Duration::from_secs(10);

/// Minimum interval between failure log lines, since a client may retry in a tight loop.
const FAILURES_EVERY: Duration = Duration::from_secs(1);

/// Time allowed for the client's kernel to signal that its socket is closed.
const CLOSE_DETECTION_DELAY: Duration = Duration::from_millis(50);

/// Timeout for completing requests and sending their replies when a connection closes.
const GRACE: Duration = Duration::from_secs(5);

pub(super) const STALE: &str =
    "the volume may have changed while this client was disconnected; restart the client";

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Ended {
    #[error("client closed the session: {0:?}")]
    Closed(Close),
    #[error("client disconnected without NBD_CMD_DISC")]
    Left,
    #[error("client chose no export within {} s", HANDSHAKE_MAX.as_secs())]
    HandshakeTimeout,
    #[error("the export was withdrawn")]
    Withdrawn,
    #[error("the client's certificate no longer grants the volume")]
    GrantLost,
    #[error("the export has another client")]
    Refused,
    #[error("the volume has grown, and the client will reconnect")]
    Resized,
    #[error("connection continues on its export's event loop")]
    Moving,
    #[error("gateway is stopping")]
    Stopping,
    #[error("connection failed: {0}")]
    Io(#[from] io::Error),
}

impl Ended {
    /// Whether the client closed the connection itself.
    fn is_by_client(&self) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        matches!(self, Self::Closed(_) | Self::Left)
            || matches!(self, Self::Io(e) if matches!(e.kind(), BrokenPipe | ConnectionReset | UnexpectedEof))
    }
}

/// A connection's entry in the gateway's ledger. It stays on the first event loop.
struct Visit {
    visitor: Visitor,
    /// Set once the client has chosen an export.
    ticket: Option<Ticket>,
    /// Whether a request of a stale client has failed.
    has_failed: bool,
}

impl Visit {
    fn is_stale(&self) -> bool {
        self.ticket.as_ref().is_some_and(|ticket| ticket.arrival == Arrival::Stale)
    }
}

/// The state of a client connection that does not depend on an event loop.
struct Client {
    socket: ClientSocket,
    session: Session,
    out: Outbox,
    heard: Heard,
    access: Access,
}

/// The client's latest input, as far as it matters for recognising abandoned requests.
#[derive(Clone, Copy)]
struct Heard {
    at: Instant,
    /// The number of connections that the gateway had accepted by then.
    accepted: u64,
    /// Whether the buffered input may be stale.
    is_late: bool,
}

struct Finished {
    cookie: u64,
    cost_bytes: u32,
    answer: Answer,
}

/// State of a client connection. `F` is the future of one request; it is generic to avoid boxing.
struct Connection<D, F> {
    socket: ClientSocket,
    /// That of the export's volume, once the connection has moved to its loop.
    offload: Arc<Offload>,
    metrics: GatewayMetrics,
    heard: Heard,
    session: Session,
    access: Access,
    /// The exports offered in the handshake. Emptied once the client has chosen.
    offered: Vec<Rc<Export<D>>>,
    catalog: Option<Catalog<D>>,
    visit: Option<Visit>,
    /// Set if the client should reconnect when the volume has grown.
    on_resize: Option<ReturnCheck>,
    export: Option<(Rc<Export<D>>, OpenSession)>,
    execute: fn(Rc<Export<D>>, Request) -> F,
    running: FuturesUnordered<F>,
    out: Outbox,
    /// A `Lost` error was queued for the client, which may not have read it yet.
    loss: bool,
    /// When a failure was last logged, and how many there were since.
    failures: (Option<Instant>, u64),
}

async fn execute<D: LocalBlockDevice>(on: Rc<Export<D>>, request: Request) -> Finished {
    let Request { cookie, cost_bytes, command } = request;
    let answer = on.run(command).await;
    Finished { cookie, cost_bytes, answer }
}

/// Rejects a client over the connection limit by answering its first option with an error.
pub(crate) async fn turn_away(mut socket: impl AsyncRead + AsyncWrite + Unpin) {
    let replied = async {
        socket.write_all(&handshake::greeting()).await?;
        let mut option = [0; handshake::FIRST_OPTION_BYTES];
        socket.read_exact(&mut option).await?;
        socket.write_all(&handshake::refusal(&option, "too many connections")).await?;
        socket.shutdown().await?;
        // Closing with unread input would reset the connection and discard the reply.
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    let replied: Result<io::Result<u64>, _> = timeout(REFUSAL_MAX, replied).await;
    if !matches!(replied, Ok(Ok(_))) {
        tracing::debug!("could not deliver the connection-limit error");
    }
}

/// Serves a client until it disconnects or `stop` is cancelled, then waits for its in-flight requests.
pub(super) async fn serve<D: LocalBlockDevice>(
    socket: ClientSocket,
    server: Rc<Server<D>>,
    stop: CancellationToken,
    greeted: Option<Greeted>,
) -> Ended {
    let caller = greeted.as_ref().map_or(Caller::Trusted, |greeted| greeted.caller.clone());
    let access = Access::of(caller, server.names.clone()).await;
    let visitor = match server.ledger.clone() {
        Some(ledger) => match socket.peer().await {
            Some(peer) => Some(Visitor { ledger, peer }),
            None => return Ended::Left,
        },
        None => None,
    };
    let pid = visitor.as_ref().and_then(|visitor| visitor.peer.pid());
    let (mut session, offered) = server.session(&access);
    let catalog = server.catalog(&access, &offered, visitor.as_ref());
    if catalog.is_some() {
        session.resolve_on_demand();
    }
    if let Some(Greeted { caller, input }) = greeted {
        session.resume(&input, caller != Caller::Trusted);
    }
    let metrics = server.metrics().clone();
    let heard = Heard { at: Instant::now(), accepted: metrics.accepted(), is_late: false };
    let client = Client { socket, session, out: Outbox::default(), heard, access };
    let mut connection = Connection::new(client, metrics, execute::<D>);
    (connection.offered, connection.catalog) = (offered, catalog);
    connection.visit = visitor.map(|visitor| Visit { visitor, ticket: None, has_failed: false });
    let outcome = connection.run(&stop).await;
    let visit = connection.visit.take();
    let export = connection.export.as_ref().map(|(export, _)| Rc::clone(export));
    let requests = || export.as_ref().map(|export| export.counters().requests());
    let before = requests();
    let ended = match outcome {
        Ok(Ended::Moving) => connection.move_home(&server, pid, stop.clone()).await,
        outcome => connection.end(outcome).await,
    };
    if let Some(Visit { visitor, ticket: Some(ticket), has_failed }) = visit {
        // During a shutdown, the end of the input may be the client's answer to it.
        let has_closed =
            matches!(ended, Ended::Closed(_)) || ended.is_by_client() && !stop.is_cancelled();
        visitor.depart(&ticket, has_closed, has_failed || requests() != before);
    }
    ended
}

impl<D, F> Connection<D, F>
where
    D: LocalBlockDevice,
    F: Future<Output = Finished> + 'static,
{
    fn new(
        client: Client,
        metrics: GatewayMetrics,
        execute: fn(Rc<Export<D>>, Request) -> F,
    ) -> Self {
        let Client { socket, session, out, heard, access } = client;
        Self {
            socket,
            offload: Arc::default(),
            metrics,
            heard,
            session,
            access,
            offered: Vec::new(),
            catalog: None,
            visit: None,
            on_resize: None,
            export: None,
            execute,
            running: FuturesUnordered::new(),
            out,
            loss: false,
            failures: (None, 0),
        }
    }

    /// Serves the rest of the connection on the event loop of the chosen export. No request has started yet, and
    /// the open session keeps the export from closing in between.
    async fn move_home(
        self,
        server: &Server<D>,
        pid: Option<i32>,
        stop: CancellationToken,
    ) -> Ended {
        let Self { socket, metrics, heard, session, access, export, out, .. } = self;
        let (export, open) = export.expect("a connection moves after it has chosen an export");
        let home = export.home().expect("only an export with a home makes a connection move");
        let command = match pid {
            Some(pid) => CommandLine::of(pid).await,
            None => CommandLine::default(),
        };
        let _guest = match (&server.guests, command.guest_name(), pid) {
            (Some(guests), Some(name), Some(pid)) => {
                guests.enter(&export, &access, &name, pid).await
            }
            _ => None,
        };
        let reconnects = match server.on_resize {
            ReconnectOnResize::Auto => command.reconnects_to(export.name()),
            ReconnectOnResize::Always => true,
            ReconnectOnResize::Never => false,
        };
        let (check, checking) = ReturnCheck::new(server.still_offers(&export));
        let served = home.call(move |export| async move {
            let client = Client { socket, session, out, heard, access };
            let mut connection = Connection::new(client, metrics, execute);
            connection.offload = Arc::clone(export.device().offload());
            connection.export = Some((export, open));
            connection.on_resize = reconnects.then_some(check);
            let outcome = connection.run(&stop).await;
            connection.end(outcome).await
        });
        tokio::select! {
            ended = served => ended.unwrap_or(Ended::Stopping),
            never = checking => never,
        }
    }

    /// Whether the volume is larger than the handshake reported.
    fn has_grown(&self) -> bool {
        let size = self.export.as_ref().map(|(export, _)| export.device().info().size_bytes);
        size > self.session.size_bytes()
    }

    /// Closes the connection after [`run`](Self::run), and waits for its in-flight requests.
    async fn end(mut self, outcome: io::Result<Ended>) -> Ended {
        // The requests before an `NBD_CMD_DISC` must be executed, even if the client does not wait for them.
        let has_died =
            matches!(outcome, Ok(Ended::Left) | Err(_)) && !self.session.ends_in_goodbye();
        let ended = match outcome {
            Ok(ended) => timeout(GRACE, self.finish(ended)).await.unwrap_or(Ended::Left),
            Err(error) => Ended::Io(error),
        };
        if self.loss && matches!(ended, Ended::Left | Ended::Io(_) | Ended::Resized) {
            // The client may have missed the `Lost` error. Reporting it twice is harmless.
            self.report_loss_again();
        }
        let detached = Box::pin(self.detach());
        if has_died {
            throttle::abandon(detached).await;
        } else {
            detached.await;
        }
        ended
    }

    async fn run(&mut self, stop: &CancellationToken) -> io::Result<Ended> {
        // Requests that were sent with the handshake have waited for the connection to move.
        let (mut waited, mut has_read) = (false, self.export.is_some());
        let (mut answered, mut stalled) = (Instant::now(), false);
        let Heard { at: mut heard, accepted: mut known, mut is_late } = self.heard;
        // When the first reply was sent after the input became suspect.
        let mut replied = None::<Instant>;
        let mut is_resizing = false;
        let mut undecided = pin!(sleep(HANDSHAKE_MAX));
        // The set polls only the futures that were woken. Each poll of a cancellation token takes two locks.
        let mut endings = FuturesUnordered::new();
        endings.push(stop.cancelled().map(|()| Ended::Stopping).boxed_local());
        loop {
            // Buffered requests may have been superseded by newer ones on another connection.
            let others = self.metrics.connections() > 1;
            if waited && others && std::mem::take(&mut stalled) {
                self.probe_client().await?;
            }
            let was_late = is_late;
            if was_late {
                // If the client has closed its socket, the close arrives shortly after the delayed data.
                sleep(CLOSE_DETECTION_DELAY).await;
            }
            // While an I/O thread held the input, a whole other connection may have come and gone.
            if (waited || has_read && (others || was_late || self.socket.reader.was_lent()))
                && self.socket.has_left()
                && !self.ends_with_disconnect().await?
            {
                return Ok(Ended::Left);
            }
            // A closed socket would have answered the reply with a reset by now, even after a retransmission.
            if replied.is_some_and(|at| at.elapsed() >= RECONNECT_THRESHOLD)
                && !self.socket.has_left()
            {
                is_late = false;
            }
            if self.on_resize.is_some()
                && self.has_grown()
                && !self.session.input().is_empty()
                && !self.session.ends_in_goodbye()
                && let Some(check) = self.on_resize.take()
            {
                (is_resizing, waited) = (check.passes().await, true);
                continue;
            }
            // The client resends the requests that have not started. None may still be running by then.
            if is_resizing && self.running.is_empty() && self.out.bytes() == 0 {
                return Ok(Ended::Resized);
            }
            let next = if is_resizing { Next::Wait } else { self.take_requests() };
            let missing = match next {
                Next::Read(bytes) => Some(bytes),
                Next::Wait => match self.catalog.as_ref().zip(self.session.wanted()) {
                    Some((catalog, lookup)) => {
                        let found = tokio::select! {
                            found = Box::pin(catalog.find(lookup)) => found,
                            () = stop.cancelled() => return Ok(Ended::Stopping),
                            () = &mut undecided => return Ok(Ended::HandshakeTimeout),
                        };
                        self.session.resolve(found.map(|found| {
                            self.offered = found.exports;
                            found.infos
                        }));
                        continue;
                    }
                    None => None,
                },
                Next::Move => {
                    is_late &= !self.session.input().is_empty();
                    self.heard = Heard { at: heard, accepted: known, is_late };
                    return Ok(Ended::Moving);
                }
                Next::Close(why) => return Ok(Ended::Closed(why)),
                Next::Withdrawn => return Ok(Ended::Withdrawn),
                Next::GrantLost => return Ok(Ended::GrantLost),
                Next::Refused => return Ok(Ended::Refused),
            };
            if let Some((export, _)) = self.export.as_ref().filter(|_| endings.len() == 1) {
                let withdrawn = export.disconnected().clone().cancelled_owned();
                endings.push(withdrawn.map(|()| Ended::Withdrawn).boxed_local());
                endings.push(self.access.lost(export).map(|()| Ended::GrantLost).boxed_local());
            }
            // Stay suspicious until the partly received request is consumed.
            is_late &= !self.session.input().is_empty();
            replied = replied.filter(|_| is_late);
            (waited, has_read) = (missing.is_none(), false);
            let ClientSocket { reader, writer, .. } = &mut self.socket;
            tokio::select! {
                biased;
                Some(finished) = self.running.next(), if !self.running.is_empty() => {
                    let before = std::mem::replace(&mut answered, Instant::now());
                    stalled = answered - before > RECONNECT_THRESHOLD;
                    self.queue(finished);
                    self.queue_ready();
                }
                result = self.out.write_some(writer, &self.offload), if self.out.bytes() > 0 => {
                    result?;
                    replied = replied.or_else(|| is_late.then(Instant::now));
                }
                read = reader.read(self.session.input(), missing.unwrap_or(0), &self.offload), if missing.is_some() => {
                    if read? == 0 {
                        return Ok(Ended::Left);
                    }
                    has_read = true;
                    // This data may have been delayed in the network and already resent on another
                    // connection.
                    let accepted = self.metrics.accepted();
                    let now = Instant::now();
                    let silent = now - heard;
                    is_late |= silent > RECONNECT_THRESHOLD && accepted > known
                        || silent > FAILOVER_THRESHOLD && self.metrics.connections() > 1;
                    (heard, known) = (now, accepted);
                }
                Some(ended) = endings.next() => return Ok(ended),
                () = &mut undecided, if self.export.is_none() && !self.visit.as_ref().is_some_and(Visit::is_stale) => return Ok(Ended::HandshakeTimeout),
            }
        }
    }

    /// Sends the queued replies to detect a closed client. Unsent data in the client's kernel delays its FIN,
    /// but a reply provokes an immediate reset.
    async fn probe_client(&mut self) -> io::Result<()> {
        let answered = async {
            while self.out.bytes() > 0 {
                self.out.write_some(&mut self.socket.writer, &self.offload).await?;
            }
            Ok::<_, io::Error>(())
        };
        timeout(CLOSE_DETECTION_DELAY, answered).await.unwrap_or(Ok(()))?;
        sleep(CLOSE_DETECTION_DELAY).await;
        Ok(())
    }

    /// Drains a half-closed socket and returns whether the input ends in `NBD_CMD_DISC`. If so, the client is
    /// disconnecting cleanly and its requests must still be executed.
    async fn ends_with_disconnect(&mut self) -> io::Result<bool> {
        loop {
            if self.socket.reader.read(self.session.input(), 1, &self.offload).await? == 0 {
                return Ok(self.session.ends_in_goodbye());
            }
        }
    }

    /// Starts buffered requests until the input runs out or a limit is reached.
    fn take_requests(&mut self) -> Next {
        while self.out.bytes() < OUT_BYTES_MAX {
            match self.session.step() {
                Step::Read { bytes } => return Next::Read(bytes),
                Step::Send(bytes) => self.out.push(bytes),
                Step::Opened { export } if self.offered.is_empty() => {
                    let Some(visit) = &mut self.visit else { return Next::Refused };
                    visit.ticket = visit.visitor.arrive_stale(self.session.export_name(export));
                    if !visit.is_stale() {
                        return Next::Refused;
                    }
                }
                Step::Opened { export } => {
                    let export = std::mem::take(&mut self.offered).swap_remove(export);
                    if export.disconnected().is_cancelled() {
                        return Next::Withdrawn;
                    }
                    // The volume may have been renamed during the handshake.
                    if !self.access.allows(&export) {
                        return Next::GrantLost;
                    }
                    if let Some(visit) = &mut self.visit {
                        if visit.visitor.refusal(&export).is_some() {
                            return Next::Refused;
                        }
                        visit.ticket = Some(visit.visitor.arrive(&export));
                        if visit.is_stale() {
                            continue;
                        }
                    }
                    let (session, moves) =
                        (OpenSession::new(export.counters()), export.home().is_some());
                    self.export = Some((export, session));
                    if moves {
                        return Next::Move;
                    }
                }
                Step::Request(request) => self.start(request),
                Step::Full => return Next::Wait,
                Step::Close(why) => return Next::Close(why),
            }
        }
        Next::Wait
    }

    fn start(&mut self, request: Request) {
        if let Some(visit) = self.visit.as_mut().filter(|visit| visit.is_stale()) {
            visit.has_failed = true;
            self.session.finish(request.cost_bytes);
            let replies = self.session.replies();
            return self.out.put(|head| replies.put_error(head, request.cookie, Errno::Io, STALE));
        }
        let opened = self.export.as_ref();
        let on = Rc::clone(&opened.expect("a request comes after an export was opened").0);
        // Clients issue one flush at a time, so a new flush shows that the previous result was read.
        self.loss &= !matches!(request.command, Command::Flush) || self.out.bytes() > 0;
        GatewayMetrics::request_started(on.counters());
        self.running.push((self.execute)(on, request));
    }

    /// Queues the reply to a finished request.
    fn queue(&mut self, finished: Finished) {
        if let Some((export, _)) = &self.export {
            let failed = matches!(finished.answer, Answer::Failed(_));
            self.metrics.request_finished(export.counters(), failed);
        }
        self.loss |= is_loss(&finished);
        let Finished { cookie, cost_bytes, answer } = finished;
        self.session.finish(cost_bytes);
        let (replies, out) = (self.session.replies(), &mut self.out);
        match answer {
            Answer::Done => out.put(|head| replies.put_done(head, cookie)),
            Answer::Data { offset, data } => {
                out.put(|head| replies.put_read_header(head, cookie, offset, data.len() as u32));
                out.push(data);
            }
            Answer::Status { len, one, runs } => {
                out.put(|head| replies.put_status(head, cookie, len, one, &runs));
            }
            Answer::Failed(error) => {
                let (replied, since) = &mut self.failures;
                *since += 1;
                if replied.is_none_or(|at| at.elapsed() >= FAILURES_EVERY) {
                    tracing::warn!(%error, failures = *since, "request failed");
                    (*replied, *since) = (Some(Instant::now()), 0);
                }
                out.put(|head| replies.put_error(head, cookie, errno(&error), &error.to_string()));
            }
        }
    }

    /// Queues the replies of all other finished requests, so that they share one write.
    fn queue_ready(&mut self) {
        while let Some(Some(finished)) = self.running.next().now_or_never() {
            self.queue(finished);
        }
    }

    /// Closes gracefully, first replying to in-flight requests unless the client is gone.
    async fn finish(&mut self, ended: Ended) -> Ended {
        if matches!(ended, Ended::Left | Ended::Io(_)) {
            return ended;
        }
        while !self.running.is_empty() || self.out.bytes() > 0 {
            tokio::select! {
                Some(finished) = self.running.next(), if !self.running.is_empty() => {
                    self.queue(finished);
                }
                result = self.out.write_some(&mut self.socket.writer, &self.offload), if self.out.bytes() > 0 => {
                    if let Err(error) = result {
                        return Ended::Io(error);
                    }
                }
            }
        }
        match self.socket.writer.shutdown().await {
            Ok(()) => ended,
            Err(error) => Ended::Io(error),
        }
    }

    fn report_loss_again(&self) {
        if let Some((export, _)) = &self.export {
            export.device().loss_untold();
        }
    }

    /// Closes the socket and completes the in-flight requests. The connection counts against the limit until
    /// then, so that reconnecting clients cannot accumulate unbounded work (INV-BOUND).
    async fn detach(self) {
        let Self { socket, export, session, mut running, metrics, .. } = self;
        drop((socket, session));
        let Some((export, open)) = export else { return };
        drop(open);
        while let Some(finished) = running.next().await {
            // Requests that were dropped after the client died end as `Closed`, and do not count as errors.
            let failed =
                matches!(&finished.answer, Answer::Failed(error) if error.kind != Kind::Closed);
            metrics.request_finished(export.counters(), failed);
            if is_loss(&finished) {
                export.device().loss_untold();
            }
        }
    }
}

enum Next {
    Read(usize),
    Wait,
    Move,
    Close(Close),
    Withdrawn,
    GrantLost,
    Refused,
}

fn is_loss(finished: &Finished) -> bool {
    matches!(&finished.answer, Answer::Failed(error) if error.kind == Kind::Lost)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use bytes::BufMut as _;
    use tidewater_proto::rpc;
    use tokio::{
        net::TcpStream,
        task::{LocalSet, spawn_local},
    };

    use super::*;
    use crate::{
        device::{DeviceInfo, Io, IoDone},
        error::BlockError,
        gateway::Listeners,
        open::Open,
        session::LocalVolume,
        throttle::Throttle,
    };

    fn state_bytes<D, F>(_: fn(Rc<Export<D>>, Request) -> F) -> usize {
        size_of::<F>()
    }

    /// A request's future is copied at each level of nesting when it is created, so its size affects
    /// throughput.
    #[test]
    fn the_state_of_a_request_is_small() {
        let bytes = state_bytes(execute::<LocalVolume>);
        println!("{bytes} bytes");
        assert!(bytes <= 2 << 10, "{bytes} bytes");
    }

    /// Admits one write at once, and the next after more than an hour.
    #[derive(Clone)]
    struct Limited {
        throttle: Rc<Throttle>,
        written: Rc<Cell<u64>>,
    }

    impl LocalBlockDevice for Limited {
        fn info(&self) -> DeviceInfo {
            DeviceInfo { size_bytes: 1 << 20, read_only: false, fast_zero: true }
        }

        fn submit(&self, _: Io) -> impl Future<Output = Result<IoDone, BlockError>> + 'static {
            let Self { throttle, written } = self.clone();
            async move {
                if !throttle.wait(4096).await {
                    return Err(BlockError::refused(Kind::Closed, 0, 0));
                }
                written.set(written.get() + 1);
                Ok(IoDone::Done)
            }
        }
    }

    /// Sends four writes and the `last` command, and hangs up. Returns the number of writes that are executed.
    async fn written_after_hang_up(last: Option<u32>) -> u64 {
        let limits = rpc::VolumeLimits { bytes_per_second: Some(1), ..Default::default() };
        let volume = rpc::Volume { limits: Some(limits), ..Default::default() };
        let throttle = Throttle::new(&volume, &Open::exclusive(), Arc::default(), Arc::default());
        let device = Limited { throttle: Rc::new(throttle), written: Rc::default() };
        let (export, metrics) =
            (Export::new("disk", "", device.clone()), GatewayMetrics::default());
        let server = Rc::new(Server::new(vec![export], 1, metrics.clone()));
        let listeners = Listeners::bind(&[([127, 0, 0, 1], 0).into()], &[]).await.expect("a port");
        let mut client = TcpStream::connect(listeners.addresses()[0]).await.expect("connects");
        spawn_local(async move { server.serve(listeners, CancellationToken::new()).await });

        let mut input = b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\x04disk".to_vec();
        let commands = [(1, 512); 4].into_iter().chain(last.map(|command| (command, 0)));
        for (cookie, (command, len)) in (0..).zip(commands) {
            input.put_u32(0x2560_9513);
            input.put_u32(command);
            input.put_u64(cookie);
            // Two writes wait for the range lock before they reach the throttle.
            input.put_u64(cookie % 2 * 512);
            input.put_u32(len);
            input.put_bytes(7, len as usize);
        }
        client.write_all(&input).await.expect("sent");
        // The greeting, the export's description and the first reply.
        client.read_exact(&mut [0; 18 + 10 + 16]).await.expect("answered");
        client.shutdown().await.expect("closed");
        tokio::time::pause();
        client.read_to_end(&mut Vec::new()).await.expect("the gateway closes too");
        device.throttle.lift();
        metrics.idle().await;
        device.written.get()
    }

    #[tokio::test]
    async fn throttled_requests_of_a_dead_client_are_dropped() {
        assert_eq!(LocalSet::new().run_until(written_after_hang_up(None)).await, 1);
    }

    #[tokio::test]
    async fn throttled_requests_before_a_clean_disconnect_are_executed() {
        const DISCONNECT: u32 = 2;
        assert_eq!(LocalSet::new().run_until(written_after_hang_up(Some(DISCONNECT))).await, 4);
    }
}
