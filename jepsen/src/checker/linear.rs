//! Each register is linearizable by itself, which is all that a block device promises: linearizability
//! is local (Herlihy and Wing 1990), so registers are judged one by one.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;

use super::{
    CheckVerdict, Claim, Undecided, Violation,
    indeterminate::settle,
    search::{Found, search},
    shrink::shrink,
};
use crate::history::{Action, Event, Malformed, Operation, registers};

/// Maximum number of violating registers reported. More add little, and each is costly to shrink.
const REPORTED_MAX: usize = 8;

/// Checks every register.
pub fn linear(events: &[Event]) -> CheckVerdict {
    match registers(events) {
        Ok(registers) => judge(&registers, Claim::NotLinearizable),
        Err(malformed) => malformed.into(),
    }
}

/// Checks each register and reports non-linearizable ones as `claim`.
pub(super) fn judge(registers: &BTreeMap<u64, Vec<Operation>>, claim: Claim) -> CheckVerdict {
    let looked =
        |operation: &Operation| operation.done && !matches!(operation.action, Action::Write(_));
    if !registers.values().flatten().any(looked) {
        return CheckVerdict::Unknown(Undecided::Nothing);
    }
    let mut found = Vec::new();
    let mut undecided = None;
    for (&block, operations) in registers {
        if found.len() >= REPORTED_MAX {
            break;
        }
        match explain(operations) {
            Ok(None) => {}
            Ok(Some(witness)) => found.push(Violation::seen(claim, Some(block), witness)),
            Err(Gap::Malformed(malformed)) => undecided = Some(malformed.into()),
            Err(Gap::TooMany) => undecided = Some(Undecided::TooMany { block }),
        }
    }
    // A violation takes precedence over an inconclusive register.
    match undecided {
        Some(why) if found.is_empty() => CheckVerdict::Unknown(why),
        Some(_) | None => CheckVerdict::of(found),
    }
}

/// Why a register could not be judged.
pub(super) enum Gap {
    Malformed(Malformed),
    TooMany,
}

/// Returns `None` if the operations are linearizable, otherwise a shrunk counterexample.
pub(super) fn explain(operations: &[Operation]) -> Result<Option<Vec<Operation>>, Gap> {
    let settled = settle(operations).map_err(Gap::Malformed)?;
    match search(&settled) {
        Found::Order => Ok(None),
        Found::GaveUp => Err(Gap::TooMany),
        Found::Nothing(at) => {
            let until = settled.certain[at].end;
            Ok(Some(shrink(before(operations, until), is_wrong)))
        }
    }
}

fn is_wrong(operations: &[Operation]) -> bool {
    settle(operations).is_ok_and(|settled| matches!(search(&settled), Found::Nothing(_)))
}

/// Truncates the history at `until`. Writes still in flight get an unknown outcome.
fn before(operations: &[Operation], until: u64) -> Vec<Operation> {
    let started = operations.iter().filter(|op| op.call <= until);
    let cut = started.filter_map(|op| match op.end {
        end if end <= until => Some(*op),
        _ if op.sets().is_some() => Some(Operation { done: false, end: u64::MAX, ..*op }),
        _ => None,
    });
    cut.collect()
}
