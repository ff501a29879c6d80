//! Checks that an application finds every entry it committed, and none that it never added.
//!
//! An entry in flight during a crash may or may not survive. The next audit decides: afterwards the entry
//! must neither vanish nor appear.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::{BTreeMap, BTreeSet};

use super::{CheckVerdict, Claim, Undecided, Violation};
use crate::history::{Action, Event, Kind, Op, Operation, Process, RegisterValue, Stage, Value};

/// Checks every completed audit.
pub fn committed(events: &[Event]) -> CheckVerdict {
    let mut state = AuditedEntries::default();
    let mut found = Vec::new();
    let mut is_final = false;
    for event in events {
        is_final |= event.begins(Stage::Final);
        let Process::Client(process) = event.process else { continue };
        match (event.op, event.kind, &event.value) {
            (Op::Add, Kind::Invoke, Value::One(entry)) => {
                let call = event.time;
                let end = u64::MAX;
                let done = false;
                let action = Action::Write(*entry);
                let add = Operation { process, session: None, call, end, done, action };
                state.added.insert(*entry, add);
            }
            (Op::Add, Kind::Ok, Value::One(entry)) => {
                if let Some(add) = state.added.get_mut(entry) {
                    add.end = event.time;
                    add.done = true;
                }
                state.owed.insert(*entry);
            }
            (Op::Audit, Kind::Ok, Value::Many(entries)) => {
                state.audits += usize::from(is_final);
                found.extend(state.audit(&entries.iter().copied().collect()));
            }
            (Op::Audit, Kind::Ok, _) => {
                let ended = event.time / 1_000_000;
                let note = format!("process {process} could not read its data at {ended} ms");
                found.push(Violation::noted(Claim::Damaged, [note]));
            }
            _ => {}
        }
    }
    match (found.is_empty(), state.audits) {
        (true, 0) => CheckVerdict::Unknown(Undecided::NoFinalReads),
        (true, _) if state.owed.is_empty() => CheckVerdict::Unknown(Undecided::Nothing),
        _ => CheckVerdict::of(found),
    }
}

#[derive(Default)]
struct AuditedEntries {
    added: BTreeMap<RegisterValue, Operation>,
    /// Entries that every later audit must find.
    owed: BTreeSet<RegisterValue>,
    /// Number of audits in the final stage.
    audits: usize,
}

impl AuditedEntries {
    /// Checks one audit's result for lost or invented entries.
    fn audit(&mut self, entries: &BTreeSet<RegisterValue>) -> Option<Violation> {
        let witness = |entries: Vec<&RegisterValue>| {
            entries.into_iter().filter_map(|entry| self.added.get(entry).copied()).collect()
        };
        let lost: Vec<_> = self.owed.difference(entries).take(REPORTED_MAX).collect();
        if !lost.is_empty() {
            return Some(Violation::seen(Claim::LostWrite, None, witness(lost)));
        }
        let invented = entries.iter().filter(|entry| !self.added.contains_key(entry));
        let invented: Vec<_> = invented.take(REPORTED_MAX).map(|e| format!("entry {e}")).collect();
        self.owed.extend(entries);
        // The writer is dead before the audit starts, so an entry missing now can never appear later.
        self.added.retain(|entry, _| entries.contains(entry));
        (!invented.is_empty()).then(|| Violation::noted(Claim::Invented, invented))
    }
}

/// Maximum number of entries listed in a violation.
const REPORTED_MAX: usize = 8;
