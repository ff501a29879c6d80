//! Checks volumes with `flush` durability: no read returns data older than the last flush before it.
//!
//! A successful flush covers every write acknowledged before the flush began. A crash may lose any subset of
//! the unflushed writes. The loss is reported once: a failed flush withdraws the guarantee for unflushed
//! writes acknowledged before it ended.
//!
//! Reads return only durable data. A write that has been read is therefore fixed in the order, whatever its
//! reported outcome, and cannot follow a write that began later.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;

use super::{CheckVerdict, Claim, Undecided, Violation, indeterminate::writers};
use crate::history::{
    Action, Event, Kind, Malformed, Op, Operation, Process, RegisterValue, UNWRITTEN, final_reads,
    registers,
};

/// Checks every read, and that every flushed register has a final read.
pub fn flushed(events: &[Event]) -> CheckVerdict {
    match judge(events) {
        Ok(verdict) => verdict,
        Err(malformed) => malformed.into(),
    }
}

/// A flush that succeeded.
#[derive(Clone, Copy)]
struct Flush {
    call: u64,
    end: u64,
    /// Writes acknowledged before this time are not covered, because an earlier or concurrent flush failed.
    given_up: u64,
}

impl Flush {
    fn covers(&self, write: &Operation) -> bool {
        self.given_up < write.end && write.end < self.call
    }
}

fn judge(events: &[Event]) -> Result<CheckVerdict, Malformed> {
    let flushes = flushes(events);
    let last_reads = final_reads(events)?;
    let mut found = Vec::new();
    let mut judged = false;
    let mut unread = None;
    for (block, operations) in registers(events)? {
        let writers = writers(&operations)?;
        let seen_by = seen_by(&operations);
        let owed = Owed::of(&operations, &flushes);
        let is_unread = last_reads.as_ref().is_some_and(|reads| !reads.contains_key(&block));
        if is_unread && !owed.0.is_empty() {
            unread = Some(Undecided::NotRead { block });
        }
        for read in &operations {
            let Action::Read(value) = read.action else { continue };
            let writer = writers.get(&value).map(|&at| operations[at]);
            if writer.is_none() && value != UNWRITTEN {
                let witness = vec![*read];
                found.push(Violation::seen(Claim::Invented, Some(block), witness));
                continue;
            }
            // Latest time at which the register can have been set to `value`.
            let set_by = writer.map_or(0, |write| write.end.min(seen_by[&value]));
            let latest = owed.latest_at(read.call);
            judged |= latest.is_some();
            if let Some(lost) = latest.filter(|write| write.call > set_by) {
                let witness = writer.into_iter().chain([lost, *read]).collect();
                found.push(Violation::seen(Claim::LostWrite, Some(block), witness));
            }
        }
    }
    Ok(if !found.is_empty() {
        CheckVerdict::Invalid(found)
    } else if !judged {
        CheckVerdict::Unknown(Undecided::Nothing)
    } else if last_reads.is_none() {
        CheckVerdict::Unknown(Undecided::NoFinalReads)
    } else {
        unread.map_or(CheckVerdict::Valid, CheckVerdict::Unknown)
    })
}

/// For each value that was read, the end of the first read that found it.
fn seen_by(operations: &[Operation]) -> BTreeMap<RegisterValue, u64> {
    let mut seen_by = BTreeMap::new();
    for (value, end) in operations.iter().filter_map(|op| Some((op.saw()?, op.end))) {
        let first = seen_by.entry(value).or_insert(end);
        *first = end.min(*first);
    }
    seen_by
}

/// Flushes that succeeded, by their end.
fn flushes(events: &[Event]) -> Vec<Flush> {
    let mut open = BTreeMap::new();
    let mut flushes = Vec::new();
    let mut failed = Vec::new();
    for event in events.iter().filter(|event| event.op == Op::Flush) {
        let Process::Client(process) = event.process else { continue };
        if event.kind == Kind::Invoke {
            open.insert(process, event.time);
        } else if let Some(call) = open.remove(&process) {
            let all = if event.kind == Kind::Ok { &mut flushes } else { &mut failed };
            all.push((call, event.time));
        }
    }
    // A flush that never completed may still report a loss, so treat it as failed.
    failed.extend(open.into_values().map(|call| (call, u64::MAX)));
    let given_up = |until: u64| {
        let before = failed.iter().filter(|(call, _)| *call < until);
        before.map(|(_, end)| *end).max().unwrap_or(0)
    };
    let flush = |(call, end)| Flush { call, end, given_up: given_up(end) };
    flushes.into_iter().map(flush).collect()
}

/// Flush completion times in order, each with the latest-started write that is guaranteed by then.
struct Owed(Vec<(u64, Operation)>);

impl Owed {
    fn of(operations: &[Operation], flushes: &[Flush]) -> Self {
        let since = |write: &Operation| {
            let after = flushes.partition_point(|flush| flush.end <= write.end);
            flushes[after..].iter().find(|flush| flush.covers(write)).map(|flush| flush.end)
        };
        let writes = operations.iter().filter(|op| op.done && op.sets().is_some());
        let mut owed: Vec<_> = writes.filter_map(|write| Some((since(write)?, *write))).collect();
        owed.sort_by_key(|(since, _)| *since);
        for at in 1..owed.len() {
            if owed[at - 1].1.call > owed[at].1.call {
                owed[at].1 = owed[at - 1].1;
            }
        }
        Self(owed)
    }

    /// The latest-started write that is guaranteed durable at `time`.
    fn latest_at(&self, time: u64) -> Option<Operation> {
        let count = self.0.partition_point(|(since, _)| *since < time);
        count.checked_sub(1).map(|last| self.0[last].1)
    }
}
