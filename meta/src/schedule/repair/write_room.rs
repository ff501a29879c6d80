#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The space that repair leaves for writes. Without it, the loss of one server could fill all the others.

use tidewater_proto::record::SegmentRecord;

use super::eviction::MEMBERS_MIN;
use crate::{
    health::space::reserve_bytes,
    schedule::{
        migration::request::HEADROOM_DIVISOR,
        placement::{Candidate, Needs},
    },
};

/// Repair leaves 1/N of a server's capacity for new data, in addition to the server's reserve.
const WRITE_SHARE: u64 = 16;
/// A drain leaves at most 1/N of the capacity for growth, or an overcommitted cluster could never drain a server.
const GROWTH_SHARE: u64 = 4;

/// Whether a new replica of a segment with `live` members must leave room for writes.
///
/// A drain has [its own rule](fits_drain). A set below its floor leaves nothing, because it accepts no writes at all until it
/// is repaired.
pub(crate) fn applies(record: &SegmentRecord, live: usize, prefers_redundancy: bool) -> bool {
    let is_degraded = (record.floor.into()..record.replicas.into()).contains(&live);
    is_degraded && !(prefers_redundancy && live == 1)
}

/// The free bytes that such a replica must leave on `spare`.
pub(crate) fn bytes(spare: &Candidate) -> u64 {
    reserve_of(spare) + spare.capacity_bytes / WRITE_SHARE
}

/// Whether `server` has all its room for writes.
pub(crate) fn is_ample(server: &Candidate) -> bool {
    !server.low && server.free_bytes >= bytes(server)
}

/// Whether a drain may move a replica of `bytes` to `spare`, for a segment with that many `replicas`.
///
/// Like every job, a drain leaves a tenth of the capacity. That may be no more than the reserve, so it also leaves half
/// of the room for writes. A set of one or two cannot evict a full member, so it needs room for thin replicas to grow.
pub(crate) fn fits_drain(spare: &Candidate, bytes: u64, replicas: usize, needs: Needs) -> bool {
    let capacity = spare.capacity_bytes;
    let held = spare.copies.copies + 1;
    let mut for_writes = capacity / WRITE_SHARE / 2;
    if replicas <= MEMBERS_MIN {
        let grown = u64::from(held) * needs.segment_bytes;
        let growth = grown.saturating_sub(spare.used_bytes().saturating_add(bytes));
        for_writes = growth.clamp(for_writes, capacity / GROWTH_SHARE);
    }
    let kept = (reserve_bytes(capacity, held) + for_writes).max(capacity / HEADROOM_DIVISOR);
    spare.free_bytes >= bytes.saturating_add(kept)
}

/// The free bytes at which `spare` refuses new data.
pub(super) fn reserve_of(spare: &Candidate) -> u64 {
    reserve_bytes(spare.capacity_bytes, spare.copies.copies)
}
