//! A connection's socket and buffers, and the detection of input that its client has abandoned.
//!
//! A client that abandons a connection may resend its requests on another and then write newer data. Executing the
//! abandoned requests afterwards would overwrite that data, so delayed input is used only if its socket is still open.

use std::{
    io,
    os::fd::{BorrowedFd, OwnedFd},
    sync::Arc,
    time::Duration,
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tidewater_proto::{
    tls::{self, Caller, Mode, Stream},
    users::Users,
};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{refusal::reject, starttls::upgrade};
use crate::{
    gateway::metrics::GatewayMetrics,
    nbd::{Limits, Session},
    offload::Offload,
    socket::{Movable, Outbox, Socket, StreamReader, StreamWriter, split},
};

/// Time for a client to complete STARTTLS. It is short because unauthenticated clients occupy connection slots.
const UPGRADE_MAX: Duration = Duration::from_secs(10);

/// After a stall this long, a client may have given up and resent its requests on a new connection.
const RECONNECT_THRESHOLD: Duration = Duration::from_secs(1);

/// After silence this long, a multi-connection client may have failed over to another existing connection.
const FAILOVER_THRESHOLD: Duration = Duration::from_secs(10);

/// Time allowed for the client's kernel to signal that its socket is closed.
const CLOSE_DETECTION_DELAY: Duration = Duration::from_millis(50);

/// The kind of listener that has accepted a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Tcp,
    Unix(Users),
}

impl Origin {
    /// The reason why the client needs a certificate, if it does.
    async fn refusal(self, socket: BorrowedFd<'_>) -> Option<String> {
        match self {
            Self::Tcp => Users::of_process().refusal(socket, "nbd-group").await,
            Self::Unix(users) => users.refusal(socket, "unix-group").await,
        }
    }
}

/// The part of a connection that can move to another event loop.
pub(super) struct Channel {
    pub(super) reader: StreamReader,
    pub(super) writer: StreamWriter,
    /// For inspecting the socket below the TLS layer, and while an I/O thread has the reader.
    pub(super) duplicate: OwnedFd,
    pub(super) session: Session,
    pub(super) out: Outbox,
    /// The I/O threads of the export's volume, once the channel is on its loop.
    pub(super) offload: Arc<Offload>,
    pub(super) metrics: GatewayMetrics,
    pub(super) stop: CancellationToken,
    pub(super) input: Input,
    /// When input last arrived, and how many connections the gateway had accepted by then.
    last_read: (Instant, u64),
    /// Whether the buffered input followed a silence in which the client may have switched connections.
    is_late: bool,
    /// When the first reply was sent after late input.
    replied_at: Option<Instant>,
    /// When a request last finished, and whether that ended a stall.
    finished_at: Instant,
    has_stalled: bool,
}

/// Whether the buffered input has been delayed since the last check for a closed socket.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Input {
    Unchanged,
    Read,
    /// The input has waited, for example for earlier requests to finish.
    HeldBack,
}

impl Channel {
    /// Offers TLS if the process has credentials. Returns `None` if `stop` is cancelled meanwhile.
    pub(super) async fn open(
        socket: impl Socket,
        origin: Origin,
        metrics: GatewayMetrics,
        stop: CancellationToken,
    ) -> io::Result<Option<(Self, Caller)>> {
        let credentials = tls::current().map_err(io::Error::other)?;
        let duplicate = socket.as_fd().try_clone_to_owned()?;
        let is_tls_only = origin == Origin::Tcp
            && credentials.as_ref().is_some_and(|tls| tls.mode() == Mode::Require);
        let refusal = if is_tls_only { None } else { origin.refusal(socket.as_fd()).await };
        let socket = Movable::new(socket);
        let mut session = Session::new(Arc::default(), Limits::default());
        session.resolve_on_demand();
        let stream = if let Some(credentials) = credentials {
            let is_required = is_tls_only || refusal.is_some();
            let upgrade = Box::pin(upgrade(socket, &credentials, is_required));
            let upgraded = stop.run_until_cancelled(timeout(UPGRADE_MAX, upgrade)).await;
            let Some((stream, input)) = upgraded.transpose()?.transpose()? else { return Ok(None) };
            session.resume(&input, stream.caller() != Caller::Trusted);
            stream
        } else if let Some(why) = refusal {
            reject(socket, &why).await;
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
        } else {
            Stream::trusted(socket)
        };
        let caller = stream.caller();
        let (reader, writer) = split(stream);
        let channel = Self {
            reader,
            writer,
            duplicate,
            session,
            out: Outbox::default(),
            offload: Arc::default(),
            metrics,
            stop,
            input: Input::Unchanged,
            last_read: (Instant::now(), 0),
            is_late: false,
            replied_at: None,
            finished_at: Instant::now(),
            has_stalled: false,
        };
        Ok(Some((channel, caller)))
    }

    /// The time that identifying the client took does not count as its silence.
    pub(super) fn note_handshake_start(&mut self) {
        self.last_read = (Instant::now(), self.metrics.accepted());
    }

    /// Requests that were sent with the handshake may have waited for the channel to move, so they are checked again.
    pub(super) fn note_handshake_end(&mut self) {
        self.is_late &= !self.session.input().is_empty();
        self.input = Input::Read;
        self.replied_at = None;
        self.finished_at = Instant::now();
    }

    /// Notes that requests were taken from the input, and whether the rest `is_held_back`.
    pub(super) fn note_consumed(&mut self, is_held_back: bool) {
        // A partly received request stays late.
        self.is_late &= !self.session.input().is_empty();
        self.replied_at = self.replied_at.filter(|_| self.is_late);
        self.input = if is_held_back { Input::HeldBack } else { Input::Unchanged };
    }

    pub(super) fn note_read(&mut self) {
        let now = Instant::now();
        let accepted = self.metrics.accepted();
        let (before, accepted_before) = std::mem::replace(&mut self.last_read, (now, accepted));
        // This data may have been delayed in the network and already resent on another connection.
        let silence = now - before;
        self.is_late |= silence > RECONNECT_THRESHOLD && accepted > accepted_before
            || silence > FAILOVER_THRESHOLD && self.metrics.connections() > 1;
        self.input = Input::Read;
    }

    pub(super) fn note_write(&mut self) {
        self.replied_at = self.replied_at.or_else(|| self.is_late.then(Instant::now));
    }

    pub(super) fn note_finished(&mut self) {
        let before = std::mem::replace(&mut self.finished_at, Instant::now());
        self.has_stalled = self.finished_at - before > RECONNECT_THRESHOLD;
    }

    /// Whether the client has abandoned the buffered requests, which then must not start.
    pub(super) async fn is_abandoned(&mut self) -> io::Result<bool> {
        let has_others = self.metrics.connections() > 1;
        if self.input == Input::HeldBack && has_others && std::mem::take(&mut self.has_stalled) {
            self.probe().await?;
        }
        if self.is_late {
            // If the client has closed its socket, the close arrives shortly after the delayed data.
            sleep(CLOSE_DETECTION_DELAY).await;
        }
        let is_suspect = match self.input {
            Input::Unchanged => false,
            // While an I/O thread held the input, a whole other connection may have come and gone.
            Input::Read => has_others || self.is_late || self.reader.was_lent(),
            Input::HeldBack => true,
        };
        if is_suspect && self.has_left() {
            // If the input ends in `NBD_CMD_DISC`, the client has left cleanly, and its requests must still be executed.
            while self.reader.read(self.session.input(), 1, &self.offload).await? > 0 {}
            if !self.session.ends_in_goodbye() {
                return Ok(true);
            }
        }
        // A closed socket would have answered the reply with a reset by now, even after a retransmission.
        let had_time = self.replied_at.is_some_and(|at| at.elapsed() >= RECONNECT_THRESHOLD);
        if had_time && !self.has_left() {
            self.is_late = false;
        }
        Ok(false)
    }

    /// Returns whether the client has closed its side, even if unread data remains.
    fn has_left(&self) -> bool {
        let closed = PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR;
        let mut polled = [PollFd::new(&self.duplicate, PollFlags::RDHUP)];
        poll(&mut polled, Some(&Timespec::default())).is_ok()
            && polled[0].revents().intersects(closed)
    }

    /// Sends the queued replies to detect a closed client. Unsent data in the client's kernel delays its FIN,
    /// but a reply provokes an immediate reset.
    async fn probe(&mut self) -> io::Result<()> {
        let answered = async {
            while self.out.bytes() > 0 {
                self.out.write_some(&mut self.writer, &self.offload).await?;
            }
            Ok::<_, io::Error>(())
        };
        timeout(CLOSE_DETECTION_DELAY, answered).await.unwrap_or(Ok(()))?;
        sleep(CLOSE_DETECTION_DELAY).await;
        Ok(())
    }
}
