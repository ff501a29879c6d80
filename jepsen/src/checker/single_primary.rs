//! Checks that each epoch of a segment is served by one run of one server, and never after a newer epoch.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;

use super::{Claim, Undecided, Verdict, Violation};
use crate::history::{Event, Op, ReignOf, noted};

/// Checks the primary history of every segment.
pub fn led(events: &[Event]) -> Verdict {
    let mut segments: BTreeMap<String, Vec<ReignOf>> = BTreeMap::new();
    for reign in noted(events, Op::Reign, ReignOf::read) {
        segments.entry(reign.segment.clone()).or_default().push(reign);
    }
    if segments.is_empty() {
        return Verdict::Unknown(Undecided::Nothing);
    }
    let found = segments.values().filter_map(|reigns| two_at_a_time(reigns));
    Verdict::of(found.map(|two| Violation::noted(Claim::TwoPrimaries, two)).collect())
}

fn two_at_a_time(reigns: &[ReignOf]) -> Option<[&ReignOf; 2]> {
    let wrong = |old: &ReignOf, new: &ReignOf| {
        let is_shared = old.epoch == new.epoch && old.by != new.by;
        // The old primary answered a probe sent after the new primary had already answered.
        is_shared || (old.epoch < new.epoch && old.asked > new.answered)
    };
    let mut pairs = reigns.iter().flat_map(|old| reigns.iter().map(move |new| [old, new]));
    pairs.find(|[old, new]| wrong(old, new))
}
