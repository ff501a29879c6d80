//! Decodes and validates command descriptor blocks.

use tidewater_proto::geometry::CHUNK_BYTES;

use super::{
    BLOCK_BYTES, COMPARE_BLOCKS_MAX, FILL_BYTES_MAX, Sense, TRANSFER_BYTES_MAX, number,
    opcodes::{self, Name},
    reservation::PARAMETER_BYTES,
};

/// A range of the disk, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) offset: u64,
    pub(crate) len: u64,
}

impl Extent {
    /// Converts a range of blocks, which must lie within `size_bytes`.
    pub(super) fn of_blocks(first: u64, count: u64, size_bytes: u64) -> Result<Self, Sense> {
        if first.checked_add(count).is_none_or(|end| end > size_bytes / BLOCK_BYTES) {
            return Err(Sense::OUT_OF_RANGE);
        }
        Ok(Self { offset: first * BLOCK_BYTES, len: count * BLOCK_BYTES })
    }

    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.offset < other.offset + other.len && other.offset < self.offset + self.len
    }
}

/// A valid command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    /// Returns at most `limit` bytes from memory.
    Query {
        query: Query,
        limit: usize,
    },
    TestUnitReady,
    Read(Extent),
    Write(Extent),
    Verify {
        extent: Extent,
        compares: bool,
    },
    Synchronize,
    /// Without data, it writes zeroes.
    WriteSame {
        extent: Extent,
        may_unmap: bool,
        has_data: bool,
    },
    Unmap {
        list_bytes: u64,
    },
    LbaStatus {
        offset: u64,
        limit: usize,
    },
    CompareAndWrite(Extent),
    Reserve,
    Release,
    ReserveOut {
        action: u8,
        scope_and_type: u8,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Query {
    Sense,
    Inquiry {
        page: Option<u8>,
    },
    /// INQUIRY and REQUEST SENSE for a LUN other than 0.
    AbsentInquiry,
    AbsentSense,
    Luns {
        select: u8,
    },
    Capacity {
        is_long: bool,
    },
    Mode {
        is_long: bool,
        has_descriptor: bool,
        page: u8,
        subpage: u8,
    },
    Opcodes {
        options: u8,
        code: u8,
        action: u16,
    },
    Reservations {
        action: u8,
    },
}

impl Command {
    /// Decodes `cdb` for a disk of `size_bytes`. The initiator has offered to send `offered_bytes`.
    pub(super) fn decode(
        cdb: &[u8; 16],
        offered_bytes: u64,
        size_bytes: u64,
    ) -> Result<Self, Sense> {
        const AUTO_CONTINGENT_ALLEGIANCE: u8 = 0x04;
        let opcode = opcodes::find(cdb[0], u16::from(cdb[1] & 0x1f))?;
        let cdb = &cdb[..opcode.usage.len()];
        // These flags ask for features such as protection information. Other reserved bits are ignored, as SPC permits.
        if cdb[1] & !opcode.usage[1] != 0 {
            return Err(Sense::invalid_field(1));
        }
        if cdb[cdb.len() - 1] & AUTO_CONTINGENT_ALLEGIANCE != 0 {
            return Err(Sense::invalid_field(cdb.len() as u8 - 1));
        }
        let query = |query, limit: &[u8]| Self::Query { query, limit: number(limit) as usize };
        let command = match opcode.name {
            Name::TestUnitReady => Self::TestUnitReady,
            Name::RequestSense => query(Query::Sense, &cdb[4..5]),
            Name::Inquiry if cdb[1] == 0 && cdb[2] != 0 => return Err(Sense::invalid_field(2)),
            Name::Inquiry => {
                query(Query::Inquiry { page: (cdb[1] != 0).then_some(cdb[2]) }, &cdb[3..5])
            }
            Name::ModeSense => {
                let is_long = cdb.len() == 10;
                let has_descriptor = cdb[1] & 0x08 == 0;
                let mode = Query::Mode { is_long, has_descriptor, page: cdb[2], subpage: cdb[3] };
                query(mode, if is_long { &cdb[7..9] } else { &cdb[4..5] })
            }
            Name::ReadCapacity if cdb.len() == 10 => {
                query(Query::Capacity { is_long: false }, &[8])
            }
            Name::ReadCapacity => query(Query::Capacity { is_long: true }, &cdb[10..14]),
            Name::ReportLuns => query(Query::Luns { select: cdb[2] }, &cdb[6..10]),
            Name::ReportOpcodes => {
                let action = number(&cdb[4..6]) as u16;
                query(Query::Opcodes { options: cdb[2], code: cdb[3], action }, &cdb[6..10])
            }
            Name::Read => Self::Read(extent(cdb, size_bytes, TRANSFER_BYTES_MAX)?),
            Name::Write => Self::Write(extent(cdb, size_bytes, TRANSFER_BYTES_MAX)?),
            Name::Verify => {
                let compares = cdb[1] & 0x02 != 0;
                let bytes_max = if compares { TRANSFER_BYTES_MAX } else { FILL_BYTES_MAX };
                Self::Verify { extent: extent(cdb, size_bytes, bytes_max)?, compares }
            }
            Name::Synchronize => extent(cdb, size_bytes, u64::MAX).map(|_| Self::Synchronize)?,
            Name::WriteSame => {
                let extent = extent(cdb, size_bytes, FILL_BYTES_MAX)?;
                // A length of zero would mean the rest of the disk.
                if extent.len == 0 {
                    return Err(Sense::invalid_field(length_field(cdb)));
                }
                Self::WriteSame {
                    extent,
                    may_unmap: cdb[1] & 0x08 != 0,
                    has_data: cdb[1] & 0x01 == 0,
                }
            }
            Name::Unmap => Self::Unmap { list_bytes: number(&cdb[7..9]) },
            Name::LbaStatus => {
                let Extent { offset, .. } = Extent::of_blocks(number(&cdb[2..10]), 1, size_bytes)?;
                Self::LbaStatus { offset, limit: number(&cdb[10..14]) as usize }
            }
            Name::CompareAndWrite if cdb[13] > COMPARE_BLOCKS_MAX => {
                return Err(Sense::invalid_field(13));
            }
            Name::CompareAndWrite => Self::CompareAndWrite(Extent::of_blocks(
                number(&cdb[2..10]),
                cdb[13].into(),
                size_bytes,
            )?),
            Name::Reserve => Self::Reserve,
            Name::Release => Self::Release,
            Name::ReserveIn => query(Query::Reservations { action: cdb[1] }, &cdb[7..9]),
            Name::ReserveOut if number(&cdb[5..9]) != PARAMETER_BYTES as u64 => {
                return Err(Sense::PARAMETER_LIST_LENGTH);
            }
            Name::ReserveOut => Self::ReserveOut { action: cdb[1], scope_and_type: cdb[2] },
        };
        // With another amount of data, the initiator must have meant a different command.
        let must_match = matches!(command, Self::CompareAndWrite(_) | Self::WriteSame { .. });
        if must_match && offered_bytes != command.data_out_bytes() {
            return Err(Sense::invalid_field(length_field(cdb)));
        }
        Ok(command)
    }

    /// The amount of data that the command takes from the initiator.
    pub(crate) fn data_out_bytes(&self) -> u64 {
        match *self {
            Self::Write(extent) | Self::Verify { extent, compares: true } => extent.len,
            Self::WriteSame { has_data: true, .. } => BLOCK_BYTES,
            Self::Unmap { list_bytes } => list_bytes,
            Self::CompareAndWrite(extent) => 2 * extent.len,
            Self::ReserveOut { .. } => PARAMETER_BYTES as u64,
            _ => 0,
        }
    }

    /// The memory that the command needs while it runs, apart from small answers.
    pub(crate) fn buffer_bytes(&self) -> u64 {
        self.data_out_bytes()
            + match *self {
                Self::Read(extent) => extent.len,
                Self::Verify { extent, .. } | Self::WriteSame { extent, .. } => {
                    extent.len.min(CHUNK_BYTES)
                }
                _ => 0,
            }
    }

    /// The range that the command may change.
    pub(crate) fn changes(&self) -> Option<Extent> {
        match *self {
            Self::Write(extent)
            | Self::WriteSame { extent, .. }
            | Self::CompareAndWrite(extent) => Some(extent),
            // The ranges arrive with the data.
            Self::Unmap { .. } => Some(Extent { offset: 0, len: u64::MAX }),
            _ => None,
        }
    }
}

/// The index of the block count in a command that addresses blocks.
fn length_field(cdb: &[u8]) -> u8 {
    match cdb.len() {
        6 => 4,
        10 => 7,
        12 => 6,
        _ => 10,
    }
}

fn extent(cdb: &[u8], size_bytes: u64, bytes_max: u64) -> Result<Extent, Sense> {
    let (first, count) = match cdb.len() {
        6 => (number(&cdb[1..4]), if cdb[4] == 0 { 256 } else { cdb[4].into() }),
        10 => (number(&cdb[2..6]), number(&cdb[7..9])),
        12 => (number(&cdb[2..6]), number(&cdb[6..10])),
        _ => (number(&cdb[2..10]), number(&cdb[10..14])),
    };
    let extent = Extent::of_blocks(first, count, size_bytes)?;
    if extent.len > bytes_max {
        return Err(Sense::invalid_field(length_field(cdb)));
    }
    Ok(extent)
}
