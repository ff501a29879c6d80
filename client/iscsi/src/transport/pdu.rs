//! The layout of protocol data units.

use bytes::BytesMut;

use crate::scsi::number;

pub(crate) const HEADER_BYTES: usize = 48;
/// The value of a tag field that names nothing.
pub(crate) const NO_TAG: u32 = u32::MAX;
/// The flag of the last PDU of a sequence.
pub(crate) const FINAL: u8 = 0x80;
/// The flag of a login or text PDU whose text continues in the next one.
pub(crate) const CONTINUES: u8 = 0x40;

pub(crate) mod opcode {
    pub(crate) const NOP_OUT: u8 = 0x00;
    pub(crate) const COMMAND: u8 = 0x01;
    pub(crate) const MANAGEMENT: u8 = 0x02;
    pub(crate) const LOGIN: u8 = 0x03;
    pub(crate) const TEXT: u8 = 0x04;
    pub(crate) const DATA_OUT: u8 = 0x05;
    pub(crate) const LOGOUT: u8 = 0x06;
    pub(crate) const NOP_IN: u8 = 0x20;
    pub(crate) const RESPONSE: u8 = 0x21;
    pub(crate) const MANAGEMENT_RESPONSE: u8 = 0x22;
    pub(crate) const LOGIN_RESPONSE: u8 = 0x23;
    pub(crate) const TEXT_RESPONSE: u8 = 0x24;
    pub(crate) const DATA_IN: u8 = 0x25;
    pub(crate) const LOGOUT_RESPONSE: u8 = 0x26;
    pub(crate) const READY_TO_TRANSFER: u8 = 0x31;
    pub(crate) const REJECT: u8 = 0x3f;
}

/// The offsets of 32-bit fields. Their meaning depends on the opcode.
pub(crate) mod field {
    pub(crate) const TASK_TAG: usize = 16;
    pub(crate) const TRANSFER_TAG: usize = 20;
    pub(crate) const EXPECTED_LENGTH: usize = 20;
    pub(crate) const REFERENCED_TAG: usize = 20;
    pub(crate) const CMD_SN: usize = 24;
    pub(crate) const STAT_SN: usize = 24;
    pub(crate) const EXP_STAT_SN: usize = 28;
    pub(crate) const EXP_CMD_SN: usize = 28;
    pub(crate) const MAX_CMD_SN: usize = 32;
    pub(crate) const REFERENCED_CMD_SN: usize = 32;
    /// Also the number of an R2T, and a response's count of the R2Ts that were sent.
    pub(crate) const DATA_SN: usize = 36;
    pub(crate) const LOGIN_STATUS: usize = 36;
    pub(crate) const OFFSET: usize = 40;
    pub(crate) const RESIDUAL: usize = 44;
    pub(crate) const DESIRED_LENGTH: usize = 44;
}

/// A basic header segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header(pub(crate) [u8; HEADER_BYTES]);

impl Header {
    pub(crate) fn new(opcode: u8, flags: u8, tag: u32) -> Self {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0] = opcode;
        bytes[1] = flags;
        Self(bytes).with(field::TASK_TAG, tag)
    }

    pub(crate) fn get(&self, field: usize) -> u32 {
        number(&self.0[field..field + 4]) as u32
    }

    pub(crate) fn with(mut self, field: usize, value: u32) -> Self {
        self.0[field..field + 4].copy_from_slice(&value.to_be_bytes());
        self
    }

    /// Sets the result of a task management request or logout, or the reason for a rejection.
    pub(crate) fn with_response(mut self, code: u8) -> Self {
        self.0[2] = code;
        self
    }

    pub(crate) fn with_scsi_status(mut self, status: u8) -> Self {
        self.0[3] = status;
        self
    }

    pub(crate) fn with_address(mut self, address: u64) -> Self {
        self.0[8..16].copy_from_slice(&address.to_be_bytes());
        self
    }

    pub(crate) fn opcode(&self) -> u8 {
        self.0[0] & 0x3f
    }

    /// Whether the request bypasses the numbering of commands.
    pub(crate) fn is_immediate(&self) -> bool {
        self.0[0] & 0x40 != 0
    }

    pub(crate) fn flags(&self) -> u8 {
        self.0[1]
    }

    /// The length of the additional header segments.
    pub(crate) fn extension_bytes(&self) -> usize {
        usize::from(self.0[4]) * 4
    }

    pub(crate) fn data_bytes(&self) -> usize {
        number(&self.0[5..8]) as usize
    }

    /// The LUN. In a login, it is the ISID followed by the 16-bit session handle.
    pub(crate) fn address(&self) -> u64 {
        number(&self.0[8..16])
    }

    pub(crate) fn tag(&self) -> u32 {
        self.get(field::TASK_TAG)
    }

    pub(crate) fn cdb(&self) -> &[u8; 16] {
        self.0.last_chunk().expect("a header is longer than a command")
    }
}

/// A received PDU whose digests are correct.
#[derive(Debug)]
pub(crate) struct Pdu {
    pub(crate) header: Header,
    pub(crate) data: BytesMut,
}

/// Which parts of each PDU are followed by a digest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Digests {
    pub(crate) header: bool,
    pub(crate) data: bool,
}

pub(super) const DIGEST_BYTES: usize = 4;

/// The CRC32C of the concatenated `parts`.
pub(super) fn digest(parts: &[&[u8]]) -> [u8; DIGEST_BYTES] {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    for part in parts {
        digest.update(part);
    }
    (digest.finalize() as u32).to_le_bytes()
}

/// The zeroes that follow a data segment.
pub(super) fn padding(data_bytes: usize) -> &'static [u8] {
    &[0; 3][..data_bytes.next_multiple_of(4) - data_bytes]
}
