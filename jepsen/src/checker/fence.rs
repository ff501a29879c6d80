//! After an exclusive attach has returned, nothing of an older attachment takes effect.
//!
//! An attachment is fenced when the first newer one becomes ready. "Newer" means a higher token or, if a
//! token is unknown, started after the older one was ready. Writes that start after the fence must not be
//! acknowledged, and writes in flight take effect before it or never. The check therefore clamps each write's
//! end to the fence and tests linearizability.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;

use super::{CheckVerdict, Claim, Undecided, Violation, linear};
use crate::history::{Event, Kind, Malformed, Op, Operation, Process, Value, registers};

/// An attachment.
struct Attach {
    call: u64,
    end: u64,
    token: Option<i64>,
}

impl Attach {
    fn is_newer_than(&self, other: &Self) -> bool {
        match (self.token, other.token) {
            (Some(own), Some(other)) => own > other,
            (Some(_), None) | (None, Some(_) | None) => self.call > other.end,
        }
    }
}

/// Checks the writes of every attachment that a newer one fenced.
pub fn fence(events: &[Event]) -> CheckVerdict {
    match judge(events) {
        Ok(verdict) => verdict,
        Err(malformed) => malformed.into(),
    }
}

fn judge(events: &[Event]) -> Result<CheckVerdict, Malformed> {
    let attaches = attaches(events)?;
    let both = both_write(&attaches, &registers(events)?);
    if !both.is_empty() {
        return Ok(CheckVerdict::Invalid(both));
    }
    let fences = fences(&attaches);
    if fences.is_empty() {
        return Ok(CheckVerdict::Unknown(Undecided::Nothing));
    }
    let mut late = Vec::new();
    let mut clamped = BTreeMap::new();
    for (block, operations) in registers(events)? {
        let mut kept = Vec::with_capacity(operations.len());
        for operation in operations {
            let fence = operation.session.and_then(|session| fences.get(&session)).copied();
            match fence.filter(|_| operation.sets().is_some()) {
                Some(fence) if operation.call > fence && operation.done => {
                    let witness = vec![operation];
                    late.push(Violation::seen(Claim::WriteAfterFence, Some(block), witness));
                    kept.push(operation);
                }
                // Drop the write, so that any read of its value is a violation.
                Some(fence) if operation.call > fence => {}
                Some(fence) if operation.done => {
                    kept.push(Operation { end: operation.end.min(fence), ..operation });
                }
                Some(fence) => kept.push(Operation { end: fence, ..operation }),
                None => kept.push(operation),
            }
        }
        clamped.insert(block, kept);
    }
    if !late.is_empty() {
        return Ok(CheckVerdict::Invalid(late));
    }
    Ok(linear::judge(&clamped, Claim::WriteAfterFence))
}

/// Finds pairs of unordered attachments that both wrote after both were ready. One of the two must have been
/// fenced by then.
fn both_write(
    attaches: &BTreeMap<u64, Attach>,
    registers: &BTreeMap<u64, Vec<Operation>>,
) -> Vec<Violation> {
    // Last acknowledged write of each session.
    let mut last: BTreeMap<u64, (u64, Operation)> = BTreeMap::new();
    for (&block, operations) in registers {
        for operation in operations.iter().filter(|op| op.done && op.sets().is_some()) {
            let Some(session) = operation.session else { continue };
            let known = last.entry(session).or_insert((block, *operation));
            if operation.call > known.1.call {
                *known = (block, *operation);
            }
        }
    }
    let mut found = Vec::new();
    for (session, one) in attaches {
        for (other_session, other) in attaches.range(session + 1..) {
            let ready = one.end.max(other.end);
            let late = |session| last.get(session).filter(|(_, write)| write.call > ready);
            if !one.is_newer_than(other)
                && !other.is_newer_than(one)
                && let (Some(&(block, first)), Some(&(_, second))) =
                    (late(session), late(other_session))
            {
                let witness = vec![first, second];
                let claim = Claim::WriteAfterFence;
                found.push(Violation::seen(claim, Some(block), witness));
            }
        }
    }
    found
}

/// When each attachment was fenced.
fn fences(attaches: &BTreeMap<u64, Attach>) -> BTreeMap<u64, u64> {
    let mut fences = BTreeMap::new();
    for (session, older) in attaches {
        let newer = attaches.values().filter(|attach| attach.is_newer_than(older));
        if let Some(fence) = newer.map(|attach| attach.end).min() {
            fences.insert(*session, fence.max(older.end));
        }
    }
    fences
}

/// The attachments that became ready, by session.
fn attaches(events: &[Event]) -> Result<BTreeMap<u64, Attach>, Malformed> {
    let mut begun: BTreeMap<u64, u64> = BTreeMap::new();
    let mut ready = BTreeMap::new();
    for (at, event) in events.iter().enumerate().filter(|(_, event)| event.op == Op::Attach) {
        let Process::Client(process) = event.process else {
            return Err(Malformed::BadValue(at));
        };
        if event.kind == Kind::Invoke {
            begun.insert(process, event.time);
            continue;
        }
        let call = begun.remove(&process).ok_or(Malformed::NotStarted(at))?;
        if event.kind == Kind::Ok {
            let session = event.session.ok_or(Malformed::BadValue(at))?;
            let token = match event.value {
                Value::One(token) => Some(token),
                Value::None => None,
                Value::Many(_) | Value::Text(_) => return Err(Malformed::BadValue(at)),
            };
            ready.insert(session, Attach { call, end: event.time, token });
        }
    }
    Ok(ready)
}
