//! One session and its connection: its phase, its share of memory and the proof that it is alive.

use std::{num::NonZeroU16, time::Duration};

use bytes::Bytes;

use super::{
    SessionStatus,
    task::{Task, Ticket},
};
use crate::{
    Peer,
    scsi::{Nexus, Response},
    transport::{
        Completion, Link, Parameters, Violation,
        pdu::{CONTINUES, FINAL, Header, NO_TAG, Pdu, field, opcode},
        text::{self, Answers},
    },
};

const PING_EVERY: Duration = Duration::from_secs(1);
/// The time for an answer that holds up commands, which may hold up the overlapping writes of other sessions.
pub(super) const ANSWER_MAX: Duration = Duration::from_secs(30);
/// The silence that ends a session. Initiators wait at least 5 s before they repeat a write on another path, so the
/// original is dropped even if the network delivers it later.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(4);
/// The memory for the data of admitted commands, and for unsent responses.
const BUFFER_BYTES: usize = 32 << 20;
/// Allows for the headers of the buffered data, and for responses that need no admission.
pub(super) const UNSENT_BYTES_MAX: usize = BUFFER_BYTES + (16 << 20);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SessionId(pub(super) u64);

/// A connection whose login lacks only the last response.
pub(crate) struct Arrival {
    pub(crate) peer: Peer,
    pub(crate) completion: Completion,
    pub(crate) link: Link,
}

#[derive(Debug)]
pub(super) enum Phase {
    /// The login waits for writes of the initiator's earlier sessions.
    Joining(Completion),
    Open,
    /// Requests are ignored. The connection closes when the remaining responses have been sent.
    Leaving,
    /// The connection is closed, but started commands may still run.
    Closed,
}

/// Why a session has ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Ending {
    #[error("the initiator logged out")]
    Logout,
    #[error("the initiator closed the connection")]
    Disconnected,
    #[error("the connection failed: {0}")]
    Io(std::io::ErrorKind),
    #[error(transparent)]
    Violation(#[from] Violation),
    #[error("the initiator was silent for {} s", SILENCE_MAX.as_secs())]
    Silent,
    #[error("the initiator logged in again, and did not answer on this session")]
    Abandoned,
    #[error("the initiator logged in again")]
    Replaced,
    #[error("the initiator did not answer an R2T or a NOP within {} s", ANSWER_MAX.as_secs())]
    Overdue,
    #[error("the initiator does not read its responses")]
    Backlog,
    #[error("the target has too many sessions")]
    Full,
    #[error("an initiator reset the target")]
    Reset,
    #[error("the initiator's access was revoked")]
    Evicted,
    #[error("the target is stopping")]
    Stopped,
}

pub(super) struct Session {
    pub(super) nexus: Nexus,
    pub(super) phase: Phase,
    pub(super) link: Link,
    pub(super) parameters: Parameters,
    /// Whether one of the session's tasks could not be admitted, so that later ones must wait too.
    pub(super) is_blocked: bool,
    admitted: u32,
    admitted_bytes: usize,
    has_admitted_ordered: bool,
    pub(super) heard_at: Duration,
    pinged_at: Duration,
    /// When the newest answered NOP was sent. The initiator has sent all later input after that time.
    proven_at: Duration,
    /// When the initiator logged in again. It may have abandoned this session, unless it answers a NOP from after that time.
    probed_at: Option<Duration>,
    /// Whether the initiator has had another session at the same time, on which it could repeat a write.
    pub(super) is_multipath: bool,
    joined_at: Duration,
    /// Its age is not kept up to date.
    pub(super) status: SessionStatus,
}

impl Session {
    pub(super) fn new(Arrival { peer, completion, link }: Arrival, now: Duration) -> Self {
        let isid = completion.isid();
        let Peer { initiator, address, portal } = peer;
        Self {
            nexus: Nexus { isid, initiator: initiator.as_str().into() },
            parameters: completion.parameters,
            phase: Phase::Joining(completion),
            link,
            is_blocked: false,
            admitted: 0,
            admitted_bytes: 0,
            has_admitted_ordered: false,
            heard_at: now,
            pinged_at: now,
            proven_at: now,
            probed_at: None,
            is_multipath: false,
            joined_at: now,
            status: SessionStatus {
                initiator,
                isid,
                address,
                portal,
                age: Duration::ZERO,
                commands: 0,
                read_bytes: 0,
                written_bytes: 0,
            },
        }
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open)
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(self.phase, Phase::Closed)
    }

    pub(super) fn status_at(&self, now: Duration) -> SessionStatus {
        SessionStatus { age: now.saturating_sub(self.joined_at), ..self.status.clone() }
    }

    /// Completes the login.
    pub(super) fn open(&mut self, id: SessionId, now: Duration) {
        let Phase::Joining(completion) = std::mem::replace(&mut self.phase, Phase::Open) else {
            unreachable!("only a joining session opens");
        };
        completion.accept(NonZeroU16::new(id.0 as u16).unwrap_or(NonZeroU16::MAX), &mut self.link);
        self.heard_at = now;
        self.proven_at = now;
    }

    pub(super) fn has_room_for(&self, bytes: usize) -> bool {
        !self.is_blocked && self.admitted_bytes + self.link.unsent_bytes() + bytes <= BUFFER_BYTES
    }

    /// Reserves memory for `task` and asks for its data, if it is its turn.
    pub(super) fn admit(&mut self, task: &mut Task, now: Duration) {
        let bytes = task.command.buffer_bytes() as usize;
        let is_ordered = task.ticket.is_ordered();
        let must_wait = self.admitted > 0 && (is_ordered || self.has_admitted_ordered);
        if must_wait || !self.has_room_for(bytes) {
            self.is_blocked = true;
            return;
        }
        self.admitted += 1;
        self.admitted_bytes += bytes;
        self.has_admitted_ordered = is_ordered;
        task.ticket.buffer_bytes = Some(bytes);
        task.solicit(&mut self.link, &self.parameters, now);
    }

    /// Ends a task. Without a response, it has been aborted.
    pub(super) fn finish(&mut self, ticket: &Ticket, response: Option<Response>) {
        self.link.tasks -= 1;
        if let Some(bytes) = ticket.buffer_bytes {
            self.admitted -= 1;
            self.admitted_bytes -= bytes;
        }
        if let Some(response) = response.filter(|_| !self.is_closed()) {
            ticket.respond(response, &mut self.link, &self.parameters);
        }
    }

    fn ping(&mut self, now: Duration) {
        self.pinged_at = now;
        let header =
            Header::new(opcode::NOP_IN, FINAL, NO_TAG).with(field::TRANSFER_TAG, stamp(now));
        self.link.send(header, Bytes::new());
    }

    /// Demands an answer to a new NOP. Other input does not count, because it may have been under way for long.
    pub(super) fn start_probe(&mut self, now: Duration) {
        self.ping(now);
        self.probed_at = Some(now);
    }

    pub(super) fn is_probed(&self) -> bool {
        self.probed_at.is_some()
    }

    pub(super) fn receive_nop(&mut self, pdu: Pdu, now: Duration) {
        let answered = pdu.header.get(field::TRANSFER_TAG);
        if answered != NO_TAG {
            let round_trip =
                Duration::from_millis((stamp(now).wrapping_sub(answered) & STAMP_MASK).into());
            self.proven_at = self.proven_at.max(now.saturating_sub(round_trip));
            self.probed_at.take_if(|at| *at <= self.proven_at);
        }
        self.link.answer_ping(pdu, self.parameters.segment_bytes);
    }

    /// Whether the initiator may have abandoned a command that arrived at `arrived_at`. A path that loses packets can fall
    /// far behind without ever being silent for long.
    pub(super) fn may_be_stale(&self, arrived_at: Duration) -> bool {
        self.probed_at.is_some() || self.is_multipath && arrived_at > self.proven_at + SILENCE_MAX
    }

    /// Sends a NOP if one is due, and checks the time limits.
    pub(super) fn tick(&mut self, now: Duration) -> Result<(), Ending> {
        if matches!(self.phase, Phase::Joining(_) | Phase::Closed) {
            return Ok(());
        }
        if now > self.heard_at + SILENCE_MAX {
            return Err(Ending::Silent);
        }
        if self.probed_at.is_some_and(|at| self.is_open() && now > at + SILENCE_MAX) {
            return Err(Ending::Abandoned);
        }
        if self.is_multipath && now > self.proven_at + ANSWER_MAX {
            return Err(Ending::Overdue);
        }
        if now >= self.pinged_at + PING_EVERY {
            self.ping(now);
        }
        Ok(())
    }

    /// Answers a text request, in which an initiator may ask for the session's own target.
    pub(super) fn answer_text(
        &mut self,
        Pdu { header, data }: &Pdu,
        target: &str,
    ) -> Result<(), Violation> {
        let mut answers = Answers::default();
        for (key, value) in text::parse(data)? {
            match key {
                "SendTargets" if ["", "All", target].contains(&value) => {
                    answers.put("TargetName", target);
                    answers.put_portal(self.status.portal);
                }
                "MaxRecvDataSegmentLength" => self.parameters.declare_segment(value)?,
                "SendTargets" => {}
                _ => answers.put(key, "NotUnderstood"),
            }
        }
        let answers = answers.into_bytes();
        if header.flags() & (FINAL | CONTINUES) != FINAL
            || answers.len() > self.parameters.segment_bytes
        {
            self.link.reject(header);
        } else {
            let reply = Header::new(opcode::TEXT_RESPONSE, FINAL, header.tag());
            self.link.send_status(reply.with(field::TRANSFER_TAG, NO_TAG), answers);
        }
        Ok(())
    }
}

/// Keeps a stamp from being [`NO_TAG`].
const STAMP_MASK: u32 = u32::MAX >> 1;

/// A NOP's tag is the time at which it was sent.
fn stamp(now: Duration) -> u32 {
    now.as_millis() as u32 & STAMP_MASK
}
