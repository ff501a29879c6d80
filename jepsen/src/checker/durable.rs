//! The final reads find every acknowledged write, or one that may have come after it.
//!
//! Linearizability implies this, but its search can be inconclusive. This check needs only acknowledgements,
//! and names the lost writes.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::{CheckVerdict, Claim, Undecided, Violation, indeterminate::writers};
use crate::history::{Event, Malformed, Operation, UNWRITTEN, final_reads, registers};

/// Checks the final read of every register to which a write was acknowledged.
pub fn durable(events: &[Event]) -> CheckVerdict {
    match judge(events) {
        Ok(verdict) => verdict,
        Err(malformed) => malformed.into(),
    }
}

fn judge(events: &[Event]) -> Result<CheckVerdict, Malformed> {
    let Some(reads) = final_reads(events)? else {
        return Ok(CheckVerdict::Unknown(Undecided::NoFinalReads));
    };
    let mut found = Vec::new();
    let mut unread = None;
    let mut judged = false;
    for (block, operations) in registers(events)? {
        let is_acknowledged = |op: &&Operation| op.done && op.sets().is_some();
        let acknowledged: Vec<_> = operations.iter().filter(is_acknowledged).collect();
        let Some(read) = reads.get(&block) else {
            if !acknowledged.is_empty() {
                unread = Some(Undecided::NotRead { block });
            }
            continue;
        };
        judged = true;
        let value = read.saw().unwrap_or(UNWRITTEN);
        let writer = writers(&operations)?.get(&value).map(|&at| operations[at]);
        if writer.is_none() && value != UNWRITTEN {
            let witness = vec![*read];
            found.push(Violation::seen(Claim::Invented, Some(block), witness));
            continue;
        }
        // `value` is final, so any write that started after its writer completed is lost. A writer of unknown
        // outcome may have taken effect at any time.
        let set_by = writer.map_or(0, |write| write.end);
        let lost = acknowledged.into_iter().filter(|op| op.call > set_by && op.end < read.call);
        let mut witness: Vec<_> = writer.into_iter().collect();
        witness.extend(lost.copied());
        if witness.len() > usize::from(writer.is_some()) {
            witness.push(*read);
            found.push(Violation::seen(Claim::LostWrite, Some(block), witness));
        }
    }
    Ok(match unread {
        Some(why) if found.is_empty() => CheckVerdict::Unknown(why),
        None if !judged => CheckVerdict::Unknown(Undecided::NoFinalReads),
        Some(_) | None => CheckVerdict::of(found),
    })
}
