//! A SCSI disk (SPC-4 and SBC-3) as a pure state machine, independent of the transport.
//!
//! The transport [decodes](Disk::decode) a command, collects its data and [starts](Disk::start) it. The resulting [`Step`]
//! is a response, or names the I/O that produces one.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod command;
mod disk;
mod inquiry;
mod mode;
mod opcodes;
mod provisioning;
pub(crate) mod record;
mod reservation;
mod sense;
#[cfg(test)]
mod tests;

pub(crate) use self::{
    command::{Command, Extent},
    disk::{Disk, Operation, Step},
    inquiry::Identity,
    provisioning::lba_status,
    reservation::{Change, Nexus, Reservations},
    sense::{Failure, Response, Sense},
};

/// The size of a logical block. VMFS requires 512 bytes.
pub(crate) const BLOCK_BYTES: u64 = tidewater_proto::geometry::SECTOR_BYTES;
/// The most that one command reads or writes.
pub(crate) const TRANSFER_BYTES_MAX: u64 = 4 << 20;
/// The most that one command fills, or verifies without comparing.
const FILL_BYTES_MAX: u64 = 16 << 20;
/// The most that one UNMAP frees.
const UNMAP_BYTES_MAX: u64 = 512 << 20;
const UNMAP_EXTENTS_MAX: usize = 16;
/// Reads take no lock, so only the change of a single block is atomic for them.
const COMPARE_BLOCKS_MAX: u8 = 1;

/// Decodes a big-endian field of at most 8 bytes.
pub(crate) fn number(field: &[u8]) -> u64 {
    field.iter().fold(0, |value, &byte| value << 8 | u64::from(byte))
}
