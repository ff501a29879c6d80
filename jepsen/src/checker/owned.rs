//! Checks single-owner registers: each read returns the owner's last write.
//!
//! The linearizability search needs unique values and so cannot handle repeated zeroing. Without concurrency,
//! a sequential replay suffices. An operation of unknown outcome may take effect at most once, at any time
//! after it starts.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::{CheckVerdict, Claim, Undecided, Violation};
use crate::history::{Action, Event, Malformed, Operation, UNWRITTEN, final_reads, registers};

/// Checks every read. Every written register needs a final read, or a shrunken volume could hide a loss.
pub fn owned(events: &[Event]) -> CheckVerdict {
    match judge(events) {
        Ok(verdict) => verdict,
        Err(malformed) => malformed.into(),
    }
}

fn judge(events: &[Event]) -> Result<CheckVerdict, Malformed> {
    let last_reads = final_reads(events)?;
    let mut found = Vec::new();
    let mut judged = false;
    let mut unread = None;
    for (block, mut operations) in registers(events)? {
        operations.sort_by_key(|operation| operation.call);
        match follow(&operations) {
            Ok(reads) => judged |= reads > 0,
            Err(Some(witness)) => {
                let claim = Claim::NotLinearizable;
                found.push(Violation::seen(claim, Some(block), witness));
            }
            Err(None) => return Ok(CheckVerdict::Unknown(Undecided::Shared { block })),
        }
        let is_unread = last_reads.as_ref().is_some_and(|reads| !reads.contains_key(&block));
        if is_unread && operations.iter().any(|op| op.done && op.sets().is_some()) {
            unread = Some(Undecided::NotRead { block });
        }
    }
    Ok(match (found.is_empty(), judged) {
        (false, _) => CheckVerdict::Invalid(found),
        (true, false) => CheckVerdict::Unknown(Undecided::Nothing),
        (true, true) if last_reads.is_none() => CheckVerdict::Unknown(Undecided::NoFinalReads),
        (true, true) => unread.map_or(CheckVerdict::Valid, CheckVerdict::Unknown),
    })
}

/// Replays one register and returns its number of reads. The error holds a counterexample, or `None` if two
/// operations overlapped.
fn follow(operations: &[Operation]) -> Result<usize, Option<Vec<Operation>>> {
    // The last write known to have taken effect, and the writes that still may.
    let (mut last, mut pending): (Option<Operation>, Vec<Operation>) = Default::default();
    let mut reads = 0;
    let mut free_at = 0;
    for operation in operations {
        if operation.call < free_at {
            return Err(None);
        }
        if operation.done {
            free_at = operation.end;
        }
        match (operation.action, operation.done) {
            (Action::Read(saw), _) => {
                reads += 1;
                let now = last.as_ref().and_then(Operation::sets).unwrap_or(UNWRITTEN);
                if saw != now {
                    let landed = pending.iter().position(|write| write.sets() == Some(saw));
                    let Some(at) = landed else {
                        return Err(Some(last.into_iter().chain([*operation]).collect()));
                    };
                    // A pending write takes effect only once.
                    last = Some(pending.swap_remove(at));
                }
            }
            (_, true) => last = Some(*operation),
            (_, false) => pending.push(*operation),
        }
    }
    Ok(reads)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(call: u64, end: u64, action: Action) -> Operation {
        let process = 1;
        let session = None;
        let done = end < u64::MAX;
        Operation { process, session, call, end, done, action }
    }

    fn write(call: u64, value: i64) -> Operation {
        operation(call, call + 1, Action::Write(value))
    }

    fn read(call: u64, value: i64) -> Operation {
        operation(call, call + 1, Action::Read(value))
    }

    #[test]
    fn repeated_zero_writes_are_valid_but_stale_reads_are_not() {
        let sound = [read(1, 0), write(3, 7), read(5, 7), write(7, 0), read(9, 0), write(11, 0)];
        assert_eq!(follow(&sound), Ok(3));
        let lost = [write(3, 7), write(7, 0), write(9, 8), read(11, 0)];
        assert_eq!(follow(&lost), Err(Some(vec![write(9, 8), read(11, 0)])));
        let stale = [write(3, 7), write(7, 0), read(9, 7)];
        assert_eq!(follow(&stale), Err(Some(vec![write(7, 0), read(9, 7)])));
    }

    #[test]
    fn a_write_of_unknown_outcome_may_become_visible_at_any_time() {
        let unknown = operation(3, u64::MAX, Action::Write(7));
        for saw in [7, 5] {
            assert_eq!(follow(&[unknown, write(5, 5), read(8, saw)]), Ok(1));
        }
        assert!(follow(&[unknown, write(5, 5), read(8, 0)]).is_err());
        assert!(follow(&[read(1, 7), unknown]).is_err(), "not before it began");
    }

    #[test]
    fn a_write_of_unknown_outcome_takes_effect_at_most_once() {
        let unknown = |value| operation(3, u64::MAX, Action::Write(value));
        let zero = [write(1, 5), unknown(0), read(5, 0), write(7, 8), read(9, 0)];
        assert_eq!(follow(&zero), Err(Some(vec![write(7, 8), read(9, 0)])));
        let gone = [write(1, 5), unknown(7), read(5, 7), read(7, 5)];
        assert_eq!(follow(&gone), Err(Some(vec![unknown(7), read(7, 5)])));
        let late = [write(1, 5), unknown(7), read(5, 5), write(7, 8), read(9, 7)];
        assert_eq!(follow(&late), Ok(2));
    }

    #[test]
    fn overlapping_operations_get_no_verdict_from_the_single_owner_checker() {
        let long = operation(3, 20, Action::Write(7));
        assert_eq!(follow(&[long, read(8, 7)]), Err(None));
    }
}
