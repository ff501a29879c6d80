//! One SCSI command of a session: the collection of its data, and its response.

use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::session::SessionId;
use crate::{
    scsi::{Command, Failure, Response},
    transport::{
        Link, Parameters, Violation,
        pdu::{FINAL, Header, NO_TAG, Pdu, field, opcode},
    },
};

const READS: u8 = 0x40;
const WRITES: u8 = 0x20;
const OVERFLOW: u8 = 0x04;
const UNDERFLOW: u8 = 0x02;
const HAS_STATUS: u8 = 0x01;

/// Numbers the commands of all sessions in the order of their arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TaskId(pub(super) u64);

/// What is needed to answer a command.
#[derive(Debug)]
pub(super) struct Ticket {
    pub(super) session: SessionId,
    pub(super) tag: u32,
    flags: u8,
    /// The transfer length that the initiator expects. It may differ from the command's.
    expected_bytes: usize,
    /// The length that the command takes from the initiator, once the transfer has begun.
    data_out_bytes: usize,
    solicitations: u32,
    /// The task's share of its session's buffers, once it is admitted.
    pub(super) buffer_bytes: Option<usize>,
}

impl Ticket {
    pub(super) fn new(session: SessionId, header: &Header) -> Self {
        Self {
            session,
            tag: header.tag(),
            flags: header.flags(),
            expected_bytes: header.get(field::EXPECTED_LENGTH) as usize,
            data_out_bytes: 0,
            solicitations: 0,
            buffer_bytes: None,
        }
    }

    /// Whether the task must run after all earlier tasks of its session, and before all later ones.
    pub(super) fn is_ordered(&self) -> bool {
        self.flags & 0x07 == 2
    }

    /// The amount of data that the initiator is prepared to send.
    pub(super) fn offered_bytes(&self) -> usize {
        if self.flags & WRITES == 0 { 0 } else { self.expected_bytes }
    }

    /// Whether the initiator expects data from a command that takes data.
    pub(super) fn has_wrong_direction(&self, command: &Command) -> bool {
        command.data_out_bytes() > 0 && self.offered_bytes() != self.expected_bytes
    }

    /// Queues the data and the status.
    pub(super) fn respond(&self, response: Response, link: &mut Link, parameters: &Parameters) {
        let failure = response.as_ref().err().copied();
        let mut data = response.unwrap_or_default();
        let (actual_bytes, expected_bytes) = match failure {
            Some(Failure::Aborted | Failure::Conflict) => (0, self.expected_bytes),
            _ if data.is_empty() => (self.data_out_bytes, self.expected_bytes),
            _ => (data.len(), if self.flags & READS == 0 { 0 } else { self.expected_bytes }),
        };
        let residual = actual_bytes.abs_diff(expected_bytes) as u32;
        let flags = match actual_bytes.cmp(&expected_bytes) {
            std::cmp::Ordering::Less => FINAL | UNDERFLOW,
            std::cmp::Ordering::Equal => FINAL,
            std::cmp::Ordering::Greater => FINAL | OVERFLOW,
        };
        if data.len() > expected_bytes {
            // A slice would keep the whole buffer alive, although only its own length counts against the session.
            data = Bytes::copy_from_slice(&data[..expected_bytes]);
        }
        if !data.is_empty() {
            return self.send_data(data, flags, residual, link, parameters);
        }
        let header = Header::new(opcode::RESPONSE, flags, self.tag)
            .with_scsi_status(failure.map_or(0, Failure::status))
            .with(field::DATA_SN, self.solicitations)
            .with(field::RESIDUAL, residual);
        let sense = match failure {
            Some(Failure::Check(sense)) => {
                let sense = sense.encode();
                [&(sense.len() as u16).to_be_bytes()[..], &sense].concat().into()
            }
            _ => Bytes::new(),
        };
        link.send_status(header, sense);
    }

    /// The last PDU carries the status GOOD, with `last_flags` and `residual`.
    fn send_data(
        &self,
        mut data: Bytes,
        last_flags: u8,
        residual: u32,
        link: &mut Link,
        parameters: &Parameters,
    ) {
        let mut offset = 0;
        for number in 0.. {
            let burst_left = parameters.burst_bytes - offset % parameters.burst_bytes;
            let part = data.split_to(data.len().min(parameters.segment_bytes).min(burst_left));
            let header = |flags| {
                Header::new(opcode::DATA_IN, flags, self.tag)
                    .with(field::TRANSFER_TAG, NO_TAG)
                    .with(field::DATA_SN, number)
                    .with(field::OFFSET, offset as u32)
            };
            if data.is_empty() {
                return link.send_status(
                    header(last_flags | HAS_STATUS).with(field::RESIDUAL, residual),
                    part,
                );
            }
            let header = header(if part.len() == burst_left { FINAL } else { 0 });
            offset += part.len();
            link.send(header, part);
        }
    }
}

/// The data that an R2T has asked for.
#[derive(Debug)]
struct Burst {
    end: usize,
    next_number: u32,
    requested_at: Duration,
}

/// A command that has not started.
#[derive(Debug)]
pub(super) struct Task {
    pub(super) id: TaskId,
    pub(super) ticket: Ticket,
    pub(super) command: Command,
    pub(super) arrived_at: Duration,
    /// Whether a data PDU had the wrong number. The command fails at the end of its burst (RFC 7143, 7.9).
    pub(super) is_misnumbered: bool,
    data: BytesMut,
    burst: Option<Burst>,
}

impl Task {
    /// `data` has arrived with the command.
    pub(super) fn new(
        id: TaskId,
        mut ticket: Ticket,
        command: Command,
        data: BytesMut,
        arrived_at: Duration,
    ) -> Self {
        ticket.data_out_bytes = command.data_out_bytes() as usize;
        let mut task =
            Self { id, ticket, command, arrived_at, is_misnumbered: false, data, burst: None };
        task.data.truncate(task.transfer_bytes());
        task
    }

    fn transfer_bytes(&self) -> usize {
        self.ticket.data_out_bytes.min(self.ticket.offered_bytes())
    }

    fn transfer_tag(&self) -> u32 {
        (self.id.0 % u64::from(NO_TAG)) as u32
    }

    pub(super) fn is_ready(&self) -> bool {
        self.ticket.buffer_bytes.is_some() && self.burst.is_none()
    }

    pub(super) fn requested_at(&self) -> Option<Duration> {
        self.burst.as_ref().map(|burst| burst.requested_at)
    }

    /// Whether the Data-Out PDU `header` of `session` answers this task's R2T.
    pub(super) fn awaits(&self, session: SessionId, header: &Header) -> bool {
        self.ticket.session == session
            && self.burst.is_some()
            && self.ticket.tag == header.tag()
            && self.transfer_tag() == header.get(field::TRANSFER_TAG)
    }

    /// Asks for the next burst, if data is missing.
    pub(super) fn solicit(&mut self, link: &mut Link, parameters: &Parameters, now: Duration) {
        let offset = self.data.len();
        let missing_bytes = self.transfer_bytes() - offset;
        self.burst = None;
        if missing_bytes == 0 {
            return;
        }
        self.data.reserve(missing_bytes);
        let bytes = missing_bytes.min(parameters.burst_bytes);
        let header = Header::new(opcode::READY_TO_TRANSFER, FINAL, self.ticket.tag)
            .with(field::TRANSFER_TAG, self.transfer_tag())
            .with(field::DATA_SN, self.ticket.solicitations)
            .with(field::OFFSET, offset as u32)
            .with(field::DESIRED_LENGTH, bytes as u32);
        link.send(header, Bytes::new());
        self.ticket.solicitations += 1;
        self.burst = Some(Burst { end: offset + bytes, next_number: 0, requested_at: now });
    }

    /// Lends the unused part of the buffer. [`Self::receive`] rejoins it without copying.
    pub(super) fn spare_buffer(&mut self) -> BytesMut {
        self.data.split_off(self.data.len())
    }

    /// Appends the data of a PDU that the task [awaits](Self::awaits), and returns whether it ends the burst.
    pub(super) fn receive(&mut self, Pdu { header, data }: Pdu) -> Result<bool, Violation> {
        let burst = self.burst.as_mut().expect("the task awaits data");
        let end = self.data.len() + data.len();
        self.is_misnumbered |= header.get(field::DATA_SN) != burst.next_number;
        if header.get(field::OFFSET) as usize != self.data.len() {
            return Err(Violation("data out of order"));
        }
        let is_final = header.flags() & FINAL != 0;
        if end > burst.end || is_final != (end == burst.end) {
            return Err(Violation("another amount of data than was requested"));
        }
        burst.next_number = burst.next_number.wrapping_add(1);
        self.data.unsplit(data);
        Ok(is_final)
    }

    pub(super) fn into_parts(self) -> (Ticket, Command, Bytes) {
        (self.ticket, self.command, self.data.freeze())
    }
}
