//! Decides when a replica whose device is out of service may be rewound or abandoned (INV-HELD).
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::time::Duration;

use tidewater_proto::record::{CopyReport, SegmentRecord};

/// The time that other servers get to notice the same outage, and that a missing record gets to arrive.
pub(super) const GRACE: Duration = Duration::from_secs(30);
/// The members that must serve a segment within [`GRACE`], if it has that many other replicas.
const MEMBERS_WANTED: usize = 2;

/// Whether other replicas serve the segment. Meta never removes the last member, so one replica always stays held.
pub(super) fn is_spare(held: &CopyReport, record: &SegmentRecord, waited: Duration) -> bool {
    let wanted = MEMBERS_WANTED.min(usize::from(record.replicas).saturating_sub(1));
    record.epoch >= held.epoch
        && record.member(held.replica).is_none()
        && !record.recovery.returnable.contains(&held.replica)
        && record.is_served()
        && (record.members.len() >= wanted || waited >= GRACE)
}
