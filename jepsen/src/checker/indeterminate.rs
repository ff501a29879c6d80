//! Resolves operations of unknown outcome, using the fact that every write has a unique value.
//!
//! If an operation observed a value, its write took effect before that operation ended and counts as
//! acknowledged then. An unobserved value can only explain a failed compare. Such values are interchangeable,
//! so only their count matters. Every remaining operation has an end time, and the search does not grow with
//! the number of unknown outcomes.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;

use crate::history::{Action, Malformed, Operation, RegisterValue, UNWRITTEN};

/// One register's operations, split into certain and unobserved ones.
pub(super) struct Settled {
    /// Operations that took effect between their `call` and `end`.
    pub(super) certain: Vec<Operation>,
    /// Start times of unobserved writes, which may take effect later or never.
    pub(super) unseen_writes: Vec<u64>,
    /// Start times and expected values of unobserved compares.
    pub(super) unseen_compares: Vec<(u64, RegisterValue)>,
}

/// Sorts the operations on one register into what is certain and what is not.
pub(super) fn settle(operations: &[Operation]) -> Result<Settled, Malformed> {
    let writers = writers(operations)?;
    let mut settled: Vec<Operation> = operations.to_vec();
    let mut seen: Vec<usize> = (0..settled.len()).filter(|&at| settled[at].done).collect();
    while let Some(observer) = seen.pop() {
        let saw = settled[observer].saw();
        let end = settled[observer].end;
        let Some(&writer) = saw.and_then(|value| writers.get(&value)) else { continue };
        let write = &mut settled[writer];
        // A write observed before it started is a violation, which the search finds when the reader ends.
        let end = end.max(write.call);
        if !write.done || end < write.end {
            write.done = true;
            write.end = end.min(write.end);
            seen.push(writer);
        }
    }
    let unseen = || settled.iter().filter(|op| !op.done);
    Ok(Settled {
        unseen_writes: unseen()
            .filter(|op| matches!(op.action, Action::Write(_)))
            .map(|op| op.call)
            .collect(),
        unseen_compares: unseen()
            .filter_map(|op| match op.action {
                Action::Cas { from, .. } => Some((op.call, from)),
                Action::Read(_) | Action::Write(_) | Action::Differs { .. } => None,
            })
            .collect(),
        certain: settled.iter().copied().filter(|op| op.done).collect(),
    })
}

/// The operation that sets each value.
pub(super) fn writers(
    operations: &[Operation],
) -> Result<BTreeMap<RegisterValue, usize>, Malformed> {
    let mut writers = BTreeMap::from([(UNWRITTEN, usize::MAX)]);
    for (at, operation) in operations.iter().enumerate() {
        if let Some(value) = operation.sets()
            && writers.insert(value, at).is_some()
        {
            return Err(Malformed::WrittenTwice(value));
        }
    }
    writers.remove(&UNWRITTEN);
    Ok(writers)
}
