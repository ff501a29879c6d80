//! Checks that health names the volume and a server while a request has waited for 10 s.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeMap, ops::Range};

use super::{CheckVerdict, Claim, Violation};
use crate::{
    history::{Event, Kind, Op, Process, Value},
    nemesis::bites,
};

const SECOND: u64 = 1_000_000_000;
const STUCK_AFTER: u64 = 10 * SECOND;
/// Allowance for the delay between the recorded history and the client's session, at each end of an operation.
const TRANSIT: u64 = SECOND;
/// Time for an election and a heartbeat after a fault that may have prevented reports.
const RECONNECT: u64 = 6 * SECOND;
/// A leader that was elected without a fault lacks the reports for a heartbeat period, so a violation must last longer.
const HEARTBEAT: u64 = 2 * SECOND;

/// An answer of the leader, which it computed at some moment of `during`.
struct Sample {
    during: Range<u64>,
    names_server: bool,
}

fn sample(event: &Event) -> Option<Sample> {
    let (Op::Health, Value::Text(text)) = (event.op, &event.value) else { return None };
    let (asked, messages) = text.split_once(':')?;
    let names_server = messages.contains(" on s") || messages.contains("without a known server");
    Some(Sample { during: asked.parse().ok()?..event.time, names_server })
}

/// Checks every block operation against the samples of health that were taken while it was overdue.
///
/// A fault that is not on a chunkserver or its links may stop a client, or cut it off from the leader. An operation's
/// wait is therefore counted again from the end of such a fault.
pub fn reported(events: &[Event]) -> CheckVerdict {
    let samples: Vec<_> = events.iter().filter_map(sample).collect();
    let long = long_operations(events);
    if samples.is_empty() || long.is_empty() {
        return CheckVerdict::Valid;
    }
    let mut excuses = bites(events);
    excuses.retain(|fault| fault.component() != "chunkserver" && fault.kind() != "migrate");
    let check = |(begin, end): (&Event, u64)| {
        let is_violation = |sample: &Sample| {
            let asked = sample.during.start;
            let until = sample.during.end + TRANSIT;
            let earlier = excuses.iter().filter(|fault| fault.from <= until);
            let since = earlier.map(|fault| fault.until + RECONNECT).fold(begin.time, u64::max);
            !sample.names_server && asked >= since + TRANSIT + STUCK_AFTER && until <= end
        };
        let runs = samples.split(|sample| !is_violation(sample));
        let mut periods =
            runs.filter_map(|run| Some((run.first()?.during.end, run.last()?.during.start)));
        let (from, to) = periods.find(|(from, to)| *to >= from + HEARTBEAT)?;
        let [began, from, to] = [begin.time, from, to].map(|ns| ns / 1_000_000);
        let note = format!("{:?} from {began} ms on, unreported from {from} to {to} ms", begin.op);
        Some(Violation { block: begin.block, ..Violation::noted(Claim::Unreported, [note]) })
    };
    CheckVerdict::of(long.into_iter().filter_map(check).collect())
}

/// The invocation and the end of each block operation that took 10 s. Other operations consist of many requests.
fn long_operations(events: &[Event]) -> Vec<(&Event, u64)> {
    let mut open = BTreeMap::new();
    let mut long = Vec::new();
    for event in events.iter().filter(|event| !matches!(event.op, Op::Attach | Op::Add | Op::Audit))
    {
        let Process::Client(process) = event.process else { continue };
        if event.kind == Kind::Invoke {
            open.insert(process, event);
        } else if let Some(begin) =
            open.remove(&process).filter(|b| event.time >= b.time + STUCK_AFTER)
        {
            long.push((begin, event.time));
        }
    }
    long
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Rank::{Invalid, Valid};

    #[test]
    fn a_long_wait_must_be_reported_unless_the_client_could_not_report() {
        let link = "cut one link between gateway-1, chunkserver-2";
        let named = "waited for v#0 on s2";
        // The write begins at 0, and the fault lasts from 0 to 20 s.
        for (case, fault, ends, message, shown, expected) in [
            ("reported", link, 20, named, 10..20, Valid),
            ("never reported", link, 20, named, 0..0, Invalid),
            ("reported late", link, 20, named, 15..20, Invalid),
            ("withdrawn early", "hung disk at chunkserver-1", 20, named, 10..14, Invalid),
            ("no server named", link, 20, "waited", 10..20, Invalid),
            ("short wait", link, 9, named, 0..0, Valid),
            ("paused client", "pause a client", 25, named, 0..0, Valid),
            ("isolated gateway", "cut off gateway-1", 25, named, 0..0, Valid),
            ("no leader", "kill meta-1 (meta leader)", 25, named, 0..0, Valid),
            ("long after a pause", "pause gateway-1", 45, named, 0..0, Invalid),
        ] {
            let at = |second: u64, op, text: &str| Event::nemesis(second * SECOND, op, text);
            let write = |second, kind| Event {
                process: Process::Client(0),
                kind,
                ..at(second, Op::Write, "")
            };
            let mut events = vec![write(0, Kind::Invoke), write(ends, Kind::Ok)];
            events.extend([at(0, Op::Fault, fault), at(20, Op::Heal, &format!("end of: {fault}"))]);
            events.extend((0..50).map(|second| {
                let message = if shown.contains(&second) { message } else { "" };
                at(second, Op::Health, &format!("{}: {message}", second * SECOND))
            }));
            events.sort_by_key(|event| event.time);
            assert_eq!(reported(&events).rank(), expected, "{case}");
        }
    }
}
