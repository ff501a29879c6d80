#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The space that repair leaves for writes. Without it, the loss of one server could fill all the others.

use tidewater_proto::record::SegmentRecord;

use crate::{
    health::space::reserve_bytes,
    schedule::{migration::request::HEADROOM_DIVISOR, placement::Candidate},
};

/// Repair leaves 1/N of a server's capacity for new data, in addition to the server's reserve.
const WRITE_SHARE: u64 = 16;

/// Whether a new replica of a segment with `live` members must leave room for writes.
///
/// A drain leaves only [`of_job`]. A set below its floor leaves nothing, because it accepts no writes at all until it
/// is repaired.
pub(crate) fn applies(record: &SegmentRecord, live: usize, prefers_redundancy: bool) -> bool {
    let is_degraded = (record.floor.into()..record.replicas.into()).contains(&live);
    is_degraded && !(prefers_redundancy && live == 1)
}

/// The free bytes that such a replica must leave on `spare`.
pub(crate) fn bytes(spare: &Candidate) -> u64 {
    reserve_of(spare) + spare.capacity_bytes / WRITE_SHARE
}

/// The free bytes that a drain, like every job, must leave on `spare`.
pub(crate) fn of_job(spare: &Candidate) -> u64 {
    reserve_of(spare).max(spare.capacity_bytes / HEADROOM_DIVISOR)
}

/// The free bytes at which `spare` refuses new data.
pub(super) fn reserve_of(spare: &Candidate) -> u64 {
    reserve_bytes(spare.capacity_bytes, spare.copies.copies)
}
