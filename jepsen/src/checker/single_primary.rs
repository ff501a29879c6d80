//! Checks that each epoch of a segment is served by one run of one server, and never after a newer epoch.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;

use super::{CheckVerdict, Claim, Undecided, Violation};
use crate::history::{Event, Op, TenureOf, noted};

/// Checks the primary history of every segment.
pub fn led(events: &[Event]) -> CheckVerdict {
    let mut segments: BTreeMap<String, Vec<TenureOf>> = BTreeMap::new();
    for tenure in noted(events, Op::Reign, TenureOf::read) {
        segments.entry(tenure.segment.clone()).or_default().push(tenure);
    }
    if segments.is_empty() {
        return CheckVerdict::Unknown(Undecided::Nothing);
    }
    let found = segments.values().filter_map(|tenures| two_at_a_time(tenures));
    CheckVerdict::of(found.map(|two| Violation::noted(Claim::TwoPrimaries, two)).collect())
}

fn two_at_a_time(tenures: &[TenureOf]) -> Option<[&TenureOf; 2]> {
    let wrong = |old: &TenureOf, new: &TenureOf| {
        let is_shared = old.epoch == new.epoch && old.by != new.by;
        // The old primary answered a probe sent after the new primary had already answered.
        is_shared || (old.epoch < new.epoch && old.asked > new.answered)
    };
    let mut pairs = tenures.iter().flat_map(|old| tenures.iter().map(move |new| [old, new]));
    pairs.find(|[old, new]| wrong(old, new))
}
