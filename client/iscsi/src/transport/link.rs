//! A connection's sequence numbers and unsent PDUs. Headers are coalesced, and large payloads are not copied.

use std::collections::VecDeque;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::{
    Violation,
    pdu::{Digests, FINAL, Header, NO_TAG, Pdu, digest, field, opcode, padding},
};

/// The number of commands that a session may have outstanding.
pub(crate) const WINDOW: u32 = 128;
/// Allocation size for headers. Many PDUs share one allocation.
const HEAD_BYTES: usize = 16 << 10;
/// Shorter payloads are copied, so that they do not keep larger buffers alive.
const COPY_BYTES_MAX: usize = 1024;

#[derive(Default)]
pub(crate) struct Link {
    pub(crate) digests: Digests,
    /// The unanswered commands, which narrow the window.
    pub(crate) tasks: u32,
    stat_sn: u32,
    exp_cmd_sn: u32,
    /// How many numbers from `exp_cmd_sn` the initiator may use. An announced window cannot be withdrawn.
    window: u32,
    /// The numbers of commands that were aborted before they arrived.
    cancelled: Vec<u32>,
    /// Encoded bytes not yet moved to `slices`.
    head: BytesMut,
    slices: VecDeque<Bytes>,
    sliced_bytes: usize,
}

impl Link {
    /// Adopts the sequence numbers of the first login request.
    pub(super) fn synchronise(&mut self, request: &Header) {
        self.exp_cmd_sn = request.get(field::CMD_SN);
        self.stat_sn = request.get(field::EXP_STAT_SN);
    }

    /// Counts a request. Returns false if it must be ignored, because its number is outside the window.
    pub(crate) fn accept(&mut self, request: &Header) -> Result<bool, Violation> {
        if request.is_immediate() {
            return Ok(true);
        }
        let number = request.get(field::CMD_SN);
        if !self.expects(number) || self.cancelled.contains(&number) {
            return Ok(false);
        }
        // On a single connection, nothing can fill the gap.
        if number != self.exp_cmd_sn {
            return Err(Violation("a command out of order"));
        }
        self.count(number);
        Ok(true)
    }

    fn expects(&self, number: u32) -> bool {
        number.wrapping_sub(self.exp_cmd_sn) < self.window
    }

    /// Treats the command `number` as received.
    fn count(&mut self, number: u32) {
        if number != self.exp_cmd_sn {
            self.cancelled.push(number);
            return;
        }
        loop {
            self.exp_cmd_sn = self.exp_cmd_sn.wrapping_add(1);
            self.window -= 1;
            let Some(at) = self.cancelled.iter().position(|&next| next == self.exp_cmd_sn) else {
                return;
            };
            self.cancelled.swap_remove(at);
        }
    }

    /// Cancels the commands that `request` has overtaken and `is_affected` selects. Returns whether there were any.
    pub(crate) fn cancel_overtaken(
        &mut self,
        request: &Header,
        is_affected: impl Fn(u32) -> bool,
    ) -> bool {
        let first = self.exp_cmd_sn;
        let overtaken = Some(request.get(field::CMD_SN).wrapping_sub(first))
            .filter(|&count| count <= self.window);
        let mut has_cancelled = false;
        for number in (0..overtaken.unwrap_or(0)).map(|index| first.wrapping_add(index)) {
            if is_affected(number) && self.expects(number) && !self.cancelled.contains(&number) {
                self.count(number);
                has_cancelled = true;
            }
        }
        has_cancelled
    }

    /// Queues a PDU that consumes a status number.
    pub(crate) fn send_status(&mut self, header: Header, data: Bytes) {
        self.send(header, data);
        self.stat_sn = self.stat_sn.wrapping_add(1);
    }

    /// Queues a PDU, after filling in its length and sequence numbers.
    pub(crate) fn send(&mut self, header: Header, data: Bytes) {
        self.window = self.window.max(WINDOW.saturating_sub(self.tasks));
        let mut header = header
            .with(field::STAT_SN, self.stat_sn)
            .with(field::EXP_CMD_SN, self.exp_cmd_sn)
            .with(field::MAX_CMD_SN, self.exp_cmd_sn.wrapping_add(self.window).wrapping_sub(1));
        header.0[5..8].copy_from_slice(&(data.len() as u32).to_be_bytes()[1..]);
        if self.head.capacity() < header.0.len() {
            self.head.reserve(HEAD_BYTES);
        }
        self.head.put_slice(&header.0);
        if self.digests.header {
            self.head.put_slice(&digest(&[&header.0]));
        }
        let padding = padding(data.len());
        let data_digest =
            (self.digests.data && !data.is_empty()).then(|| digest(&[&data, padding]));
        if data.len() <= COPY_BYTES_MAX {
            self.head.put_slice(&data);
        } else {
            self.cut();
            self.sliced_bytes += data.len();
            self.slices.push_back(data);
        }
        self.head.put_slice(padding);
        self.head.extend(data_digest.into_iter().flatten());
    }

    /// Answers a NOP-Out that asks for it, with at most `segment_bytes` of its data.
    pub(crate) fn answer_ping(&mut self, Pdu { header, mut data }: Pdu, segment_bytes: usize) {
        if header.tag() != NO_TAG {
            let reply =
                Header::new(opcode::NOP_IN, FINAL, header.tag()).with(field::TRANSFER_TAG, NO_TAG);
            self.send_status(
                reply,
                Bytes::copy_from_slice(&data.split_to(data.len().min(segment_bytes))),
            );
        }
    }

    /// Rejects a PDU of a kind that the session does not support.
    pub(crate) fn reject(&mut self, request: &Header) {
        const NOT_SUPPORTED: u8 = 0x05;
        let header = Header::new(opcode::REJECT, FINAL, NO_TAG).with_response(NOT_SUPPORTED);
        self.send_status(header, Bytes::copy_from_slice(&request.0));
    }

    fn cut(&mut self) {
        if !self.head.is_empty() {
            self.sliced_bytes += self.head.len();
            self.slices.push_back(self.head.split().freeze());
        }
    }

    pub(crate) fn unsent_bytes(&self) -> usize {
        self.sliced_bytes + self.head.len()
    }

    pub(crate) fn unsent(&mut self) -> &VecDeque<Bytes> {
        self.cut();
        &self.slices
    }

    /// Frees the unsent PDUs of a closed connection.
    pub(crate) fn discard(&mut self) {
        *self = Self { tasks: self.tasks, ..Self::default() };
    }

    /// Forgets the first `bytes` of [`Self::unsent`].
    pub(crate) fn advance(&mut self, mut bytes: usize) {
        self.sliced_bytes -= bytes;
        while let Some(first) = self.slices.front_mut() {
            if bytes < first.len() {
                return first.advance(bytes);
            }
            bytes -= first.len();
            self.slices.pop_front();
        }
    }
}
