//! A connection's socket and buffers, and the detection of input that its client has abandoned.
//!
//! A client that abandons a connection may resend its requests on another and then write newer data. Executing the
//! abandoned requests afterwards would overwrite that data, so delayed input is used only if its socket is still open.

use std::{io, sync::Arc, time::Duration};

use tidewater_proto::tls::Caller;
use tokio::time::{Instant, sleep, timeout};

use super::transport::ClientSocket;
use crate::{gateway::metrics::GatewayMetrics, nbd::Session, offload::Offload, socket::Outbox};

/// After a stall this long, a client may have given up and resent its requests on a new connection.
const RECONNECT_THRESHOLD: Duration = Duration::from_secs(1);

/// After silence this long, a multi-connection client may have failed over to another existing connection.
const FAILOVER_THRESHOLD: Duration = Duration::from_secs(10);

/// Time allowed for the client's kernel to signal that its socket is closed.
const CLOSE_DETECTION_DELAY: Duration = Duration::from_millis(50);

/// The part of a connection that can move to another event loop.
pub(super) struct Channel {
    pub(super) socket: ClientSocket,
    pub(super) session: Session,
    pub(super) out: Outbox,
    /// The I/O threads of the export's volume, once the channel is on its loop.
    pub(super) offload: Arc<Offload>,
    pub(super) metrics: GatewayMetrics,
    pub(super) input: Input,
    /// When input last arrived, and how many connections the gateway had accepted by then.
    last_read: (Instant, u64),
    /// Whether the buffered input followed a silence in which the client may have switched connections.
    is_late: bool,
    /// When the first reply was sent after late input.
    replied_at: Option<Instant>,
    /// When a request last finished, and whether that ended a stall.
    last_finished: (Instant, bool),
}

/// What has happened to the buffered input since it was last checked.
#[derive(Clone, Copy)]
pub(super) enum Input {
    Unchanged,
    Read,
    /// It has waited, for example for earlier requests to finish.
    HeldBack,
}

impl Channel {
    pub(super) fn new(
        mut socket: ClientSocket,
        mut session: Session,
        metrics: GatewayMetrics,
    ) -> Self {
        if let Some(input) = socket.early_input.take() {
            session.resume(&input, socket.caller != Caller::Trusted);
        }
        Self {
            socket,
            session,
            out: Outbox::default(),
            offload: Arc::default(),
            input: Input::Unchanged,
            last_read: (Instant::now(), metrics.accepted()),
            is_late: false,
            replied_at: None,
            last_finished: (Instant::now(), false),
            metrics,
        }
    }

    /// Requests that were sent with the handshake may have waited for the channel to move, so they are checked again.
    pub(super) fn note_handshake_end(&mut self) {
        self.is_late &= !self.session.input().is_empty();
        (self.input, self.replied_at, self.last_finished) =
            (Input::Read, None, (Instant::now(), false));
    }

    /// Notes that requests were taken from the input, and whether the rest `is_held_back`.
    pub(super) fn note_consumed(&mut self, is_held_back: bool) {
        // A partly received request stays late.
        self.is_late &= !self.session.input().is_empty();
        self.replied_at = self.replied_at.filter(|_| self.is_late);
        self.input = if is_held_back { Input::HeldBack } else { Input::Unchanged };
    }

    pub(super) fn note_read(&mut self) {
        let (now, accepted) = (Instant::now(), self.metrics.accepted());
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
        let now = Instant::now();
        self.last_finished = (now, now - self.last_finished.0 > RECONNECT_THRESHOLD);
    }

    /// Whether the client has given up the buffered requests, which then must not start.
    pub(super) async fn is_abandoned(&mut self) -> io::Result<bool> {
        let has_others = self.metrics.connections() > 1;
        if matches!(self.input, Input::HeldBack)
            && has_others
            && std::mem::take(&mut self.last_finished.1)
        {
            self.probe().await?;
        }
        if self.is_late {
            // If the client has closed its socket, the close arrives shortly after the delayed data.
            sleep(CLOSE_DETECTION_DELAY).await;
        }
        let is_suspect = match self.input {
            Input::Unchanged => false,
            // While an I/O thread held the input, a whole other connection may have come and gone.
            Input::Read => has_others || self.is_late || self.socket.reader.was_lent(),
            Input::HeldBack => true,
        };
        if is_suspect && self.socket.has_left() {
            // If the input ends in `NBD_CMD_DISC`, the client has left cleanly, and its requests must still be executed.
            while self.socket.reader.read(self.session.input(), 1, &self.offload).await? > 0 {}
            if !self.session.ends_in_goodbye() {
                return Ok(true);
            }
        }
        // A closed socket would have answered the reply with a reset by now, even after a retransmission.
        if self.replied_at.is_some_and(|at| at.elapsed() >= RECONNECT_THRESHOLD)
            && !self.socket.has_left()
        {
            self.is_late = false;
        }
        Ok(false)
    }

    /// Sends the queued replies to detect a closed client. Unsent data in the client's kernel delays its FIN,
    /// but a reply provokes an immediate reset.
    async fn probe(&mut self) -> io::Result<()> {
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
}
