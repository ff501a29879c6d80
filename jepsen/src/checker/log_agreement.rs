//! Checks that the on-disk logs of a segment's members agree. This must hold even if the servers were killed
//! during writes.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;

use super::{CheckVerdict, Claim, Undecided, Violation};
use crate::history::{Event, LogOf, Op, noted};

/// Checks every segment with at least two observed logs.
pub fn logged(events: &[Event]) -> CheckVerdict {
    let mut segments: BTreeMap<String, Vec<LogOf>> = BTreeMap::new();
    for log in noted(events, Op::Log, LogOf::read) {
        segments.entry(log.segment.clone()).or_default().push(log);
    }
    segments.retain(|_, logs| logs.len() > 1);
    if segments.is_empty() {
        return CheckVerdict::Unknown(Undecided::Nothing);
    }
    let found = segments.values().filter(|logs| !agree(logs));
    CheckVerdict::of(found.map(|logs| Violation::noted(Claim::LogsDiffer, logs)).collect())
}

/// Whether every log reaches the highest commit point, with one epoch per sequence and no decreasing epochs.
fn agree(logs: &[LogOf]) -> bool {
    let committed = logs.iter().map(|log| log.committed).max().unwrap_or(0);
    let known = logs.iter().flat_map(|log| [log.base, log.last]);
    let mut known: Vec<_> = known.filter(|(_, sequence)| *sequence <= committed).collect();
    known.sort_unstable_by_key(|(epoch, sequence)| (*sequence, *epoch));
    known.dedup();
    let follows = |pair: &[(u64, u64)]| pair[0].0 <= pair[1].0 && pair[0].1 < pair[1].1;
    logs.iter().all(|log| log.last.1 >= committed) && known.windows(2).all(follows)
}
