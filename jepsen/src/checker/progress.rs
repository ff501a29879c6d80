//! Checks liveness: operations complete in time, the cluster recovers in time, and the final reads succeed.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeMap, ops::Range, time::Duration};

use super::{CheckVerdict, Claim, Undecided, Violation};
use crate::history::{Event, Kind, Op, Process, Stage, Value, registers};

/// The start of the description of a fault that pauses a gateway.
const GATEWAY_PAUSE: &str = "pause gateway";

/// Checks the times of operations and the stages of the run.
pub fn progress(events: &[Event], longest: Duration) -> CheckVerdict {
    if let Err(malformed) = registers(events) {
        return malformed.into();
    }
    let has = |stage| events.iter().any(|event| event.begins(stage));
    let mut found = stuck(events, longest);
    if has(Stage::Healed) && !has(Stage::Healthy) {
        let mut copies = events.iter().rev().filter(|event| event.op == Op::Copies);
        let copies = copies.find_map(|event| match &event.value {
            Value::Text(text) => Some(format!("final replica count: {text}")),
            Value::None | Value::One(_) | Value::Many(_) => None,
        });
        found.push(Violation::noted(Claim::NotHealed, copies));
    }
    if found.is_empty() && !has(Stage::Final) {
        return CheckVerdict::Unknown(Undecided::NoFinalReads);
    }
    CheckVerdict::of(found)
}

/// The periods in which a gateway was paused. A paused gateway can neither complete a request nor time it out.
fn gateway_pauses(events: &[Event]) -> Vec<Range<u64>> {
    let mut pauses = Vec::new();
    let mut since = None;
    for event in events {
        match (event.op, &event.value) {
            (Op::Fault, Value::Text(text)) if text.starts_with(GATEWAY_PAUSE) => {
                since.get_or_insert(event.time);
            }
            (Op::Heal, Value::Text(text)) if text.contains(GATEWAY_PAUSE) => {
                pauses.extend(since.take().map(|since| since..event.time));
            }
            _ => {}
        }
    }
    pauses
}

fn stuck(events: &[Event], longest: Duration) -> Vec<Violation> {
    let pauses = gateway_pauses(events);
    let unpaused = |from: u64, to: u64| {
        let overlap = |pause: &Range<u64>| pause.end.min(to).saturating_sub(pause.start.max(from));
        to - from - pauses.iter().map(overlap).sum::<u64>()
    };
    let mut open: BTreeMap<u64, &Event> = BTreeMap::new();
    let mut found = Vec::new();
    for event in events {
        let Process::Client(process) = event.process else { continue };
        if event.kind == Kind::Invoke {
            open.insert(process, event);
        } else if let Some(begin) = open.remove(&process)
            // Exempt: an attach may wait for failover under its own timeout, and an audit reads everything.
            && !matches!(begin.op, Op::Attach | Op::Audit)
            && unpaused(begin.time, event.time) > longest.as_nanos() as u64
        {
            found.push((begin, Some(event.time)));
        }
    }
    found.extend(open.into_values().map(|begin| (begin, None)));
    // No operation may fail in the final stage, when there are no faults.
    let peace = events.iter().skip_while(|event| !event.begins(Stage::Final));
    let failed = peace.filter(|event| {
        matches!(event.process, Process::Client(_)) && matches!(event.kind, Kind::Fail | Kind::Info)
    });
    found.extend(failed.map(|event| (event, Some(event.time))));
    let ms = |ns: u64| ns / 1_000_000;
    let stuck = |(event, end): (&Event, Option<u64>)| {
        let note = match end {
            Some(end) if end == event.time => format!("{:?} failed at {} ms", event.op, ms(end)),
            Some(end) => format!("{:?} from {} to {} ms", event.op, ms(event.time), ms(end)),
            None => format!("{:?} from {} ms on", event.op, ms(event.time)),
        };
        Violation { block: event.block, ..Violation::noted(Claim::Stuck, [note]) }
    };
    found.into_iter().map(stuck).collect()
}
