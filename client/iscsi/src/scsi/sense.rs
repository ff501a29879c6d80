//! The ways in which a command fails.

use bytes::Bytes;

/// The data that a command returns, or the reason why it failed.
pub(crate) type Response = Result<Bytes, Failure>;

/// A status other than GOOD.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    Check(Sense),
    /// A reservation excludes the initiator.
    Conflict,
    /// Another initiator has aborted the command.
    Aborted,
}

impl Failure {
    pub(crate) fn status(self) -> u8 {
        match self {
            Self::Check(_) => 0x02,
            Self::Conflict => 0x18,
            Self::Aborted => 0x40,
        }
    }
}

impl From<Sense> for Failure {
    fn from(sense: Sense) -> Self {
        Self::Check(sense)
    }
}

/// The cause of a CHECK CONDITION status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sense {
    key: u8,
    /// The additional sense code and its qualifier.
    code: u16,
    detail: Detail,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Detail {
    None,
    /// The index of the offending byte in the command.
    Field(u8),
    /// The offset of the first byte that differs.
    Offset(u32),
}

const MEDIUM_ERROR: u8 = 0x3;
const HARDWARE_ERROR: u8 = 0x4;
const ILLEGAL_REQUEST: u8 = 0x5;
const UNIT_ATTENTION: u8 = 0x6;
const DATA_PROTECT: u8 = 0x7;
const ABORTED_COMMAND: u8 = 0xb;
const MISCOMPARE: u8 = 0xe;

impl Sense {
    pub(crate) const NONE: Self = Self::new(0, 0);
    pub(crate) const UNRECOVERED_READ: Self = Self::new(MEDIUM_ERROR, 0x1100);
    pub(crate) const INTERNAL_FAILURE: Self = Self::new(HARDWARE_ERROR, 0x4400);
    pub(crate) const INVALID_TRANSFER: Self = Self::new(ILLEGAL_REQUEST, 0x0e03);
    pub(crate) const PARAMETER_LIST_LENGTH: Self = Self::new(ILLEGAL_REQUEST, 0x1a00);
    pub(crate) const INVALID_OPCODE: Self = Self::new(ILLEGAL_REQUEST, 0x2000);
    pub(crate) const OUT_OF_RANGE: Self = Self::new(ILLEGAL_REQUEST, 0x2100);
    pub(crate) const NO_SUCH_UNIT: Self = Self::new(ILLEGAL_REQUEST, 0x2500);
    pub(crate) const INVALID_PARAMETER: Self = Self::new(ILLEGAL_REQUEST, 0x2600);
    pub(crate) const INVALID_RELEASE: Self = Self::new(ILLEGAL_REQUEST, 0x2604);
    pub(crate) const NO_SAVED_PAGES: Self = Self::new(ILLEGAL_REQUEST, 0x3900);
    pub(crate) const TOO_MANY_REGISTRATIONS: Self = Self::new(ILLEGAL_REQUEST, 0x5504);
    pub(crate) const POWER_ON: Self = Self::new(UNIT_ATTENTION, 0x2900);
    pub(crate) const UNIT_RESET: Self = Self::new(UNIT_ATTENTION, 0x2903);
    pub(crate) const RESERVATIONS_PREEMPTED: Self = Self::new(UNIT_ATTENTION, 0x2a03);
    pub(crate) const RESERVATIONS_RELEASED: Self = Self::new(UNIT_ATTENTION, 0x2a04);
    pub(crate) const REGISTRATIONS_PREEMPTED: Self = Self::new(UNIT_ATTENTION, 0x2a05);
    pub(crate) const CAPACITY_CHANGED: Self = Self::new(UNIT_ATTENTION, 0x2a09);
    pub(crate) const WRITE_PROTECTED: Self = Self::new(DATA_PROTECT, 0x2700);
    pub(crate) const SPACE_ALLOCATION_FAILED: Self = Self::new(DATA_PROTECT, 0x2707);
    pub(crate) const DATA_LOST_IN_TRANSIT: Self = Self::new(ABORTED_COMMAND, 0x4705);
    /// Initiators retry the command.
    pub(crate) const TRY_AGAIN: Self = Self::new(ABORTED_COMMAND, 0);

    const fn new(key: u8, code: u16) -> Self {
        Self { key, code, detail: Detail::None }
    }

    pub(crate) fn invalid_field(byte: u8) -> Self {
        Self { detail: Detail::Field(byte), ..Self::new(ILLEGAL_REQUEST, 0x2400) }
    }

    pub(crate) fn miscompare(offset: usize) -> Self {
        Self { detail: Detail::Offset(offset as u32), ..Self::new(MISCOMPARE, 0x1d00) }
    }

    /// Encodes the sense data in the fixed format.
    pub(crate) fn encode(self) -> [u8; 18] {
        let mut data = [0; 18];
        data[0] = 0x70;
        data[2] = self.key;
        data[7] = 10;
        data[12..14].copy_from_slice(&self.code.to_be_bytes());
        match self.detail {
            Detail::None => {}
            Detail::Field(byte) => data[15..].copy_from_slice(&[0xc0, 0, byte]),
            Detail::Offset(offset) => {
                data[0] |= 0x80;
                data[3..7].copy_from_slice(&offset.to_be_bytes());
            }
        }
        data
    }
}
