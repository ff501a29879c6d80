#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The space that repair leaves for writes. Without it, the loss of one server could fill all the others.

use tidewater_proto::record::SegmentRecord;

use crate::{health::space::reserve_bytes, schedule::placement::Candidate, state::State};

/// Repair leaves 1/N of a server's capacity for new data, in addition to the server's reserve.
const WRITE_SHARE: u64 = 16;

/// Whether a new replica of a segment with `live` members must leave room for writes.
///
/// A drain, which the operator has asked for, need not. Nor need a set below its floor, which accepts no writes at
/// all until it is repaired.
pub(crate) fn applies(record: &SegmentRecord, live: usize, prefers_redundancy: bool) -> bool {
    let is_degraded = (record.floor.into()..record.replicas.into()).contains(&live);
    is_degraded && !(prefers_redundancy && live == 1)
}

/// The free bytes that such a replica must leave on `spare`.
pub(crate) fn bytes(state: &State, spare: &Candidate) -> u64 {
    reserve_of(state, spare) + capacity_of(state, spare) / WRITE_SHARE
}

/// The free bytes at which `spare` refuses new data.
pub(super) fn reserve_of(state: &State, spare: &Candidate) -> u64 {
    reserve_bytes(capacity_of(state, spare), spare.copies.copies)
}

fn capacity_of(state: &State, spare: &Candidate) -> u64 {
    let devices = state.servers.get(&spare.server).into_iter().flat_map(|row| &row.devices);
    let working = devices.filter(|device| !device.failed).map(|device| device.capacity_bytes);
    working.fold(0, u64::saturating_add)
}
