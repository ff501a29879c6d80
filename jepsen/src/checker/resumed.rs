//! Checks that I/O resumes, and then stays steady, while a fault of one host lasts.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::{CheckVerdict, Claim, Violation};
use crate::{
    history::Event,
    nemesis::{Bite, LASTING, Span, bites, spans},
};

const SECOND: u64 = 1_000_000_000;
/// The time that the cluster has to work around a fault.
const RESUME_WITHIN: u64 = 15 * SECOND;
/// After `RESUME_WITHIN`, the longest time that an operation may take, and the longest time without a successful operation.
const STALL_MAX: u64 = 5 * SECOND;

/// Judges each lasting fault from its deadline to its end. A run injects one at a time, into a healthy cluster, so a
/// working majority always exists.
pub(super) fn resumed(events: &[Event]) -> CheckVerdict {
    let mut faults = bites(events);
    faults.retain(|bite| bite.fault.starts_with(LASTING));
    if faults.is_empty() {
        return CheckVerdict::Valid;
    }
    let spans = spans(events);
    let violation = |fault: &Bite| {
        let note = stall(fault, &spans)?;
        Some(Violation::noted(Claim::Stuck, [format!("{note}, during: {}", fault.fault)]))
    };
    CheckVerdict::of(faults.iter().filter_map(violation).collect())
}

/// Describes the first stall after the deadline of `fault`.
fn stall(fault: &Bite, spans: &[Span]) -> Option<String> {
    let ms = |ns: u64| ns / 1_000_000;
    let deadline = fault.from + RESUME_WITHIN;
    // Clients stop early if the history is full.
    let end = fault.until.min(spans.iter().map(|span| span.until).max()?);
    if end <= deadline {
        return None;
    }
    let judged = || spans.iter().filter(|span| span.until > deadline && span.from < end);
    // Every operation counts, because those of other segments may succeed while one segment is blocked.
    let is_stalled = |span: &&Span| {
        span.until.min(end) - span.from > STALL_MAX || !span.good && span.until <= end
    };
    if let Some(span) = judged().find(is_stalled) {
        let outcome = if span.good { "lasted" } else { "failed, and lasted" };
        return Some(format!(
            "an operation {outcome} from {} to {} ms",
            ms(span.from),
            ms(span.until)
        ));
    }
    let successes = judged().filter(|span| span.good).map(|span| span.until.min(end));
    let mut times: Vec<_> = successes.chain([deadline, end]).collect();
    times.sort_unstable();
    let gap = times.windows(2).find(|pair| pair[1] - pair[0] > STALL_MAX)?;
    Some(format!("no operation succeeded from {} to {} ms", ms(gap[0]), ms(gap[1])))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        checker::Rank::{Invalid, Valid},
        history::{Kind, Op, Process},
    };

    #[test]
    fn io_must_resume_and_stay_steady_before_a_lasting_fault_ends() {
        let lasting = "lasting closed ports at chunkserver-1";
        // The fault lasts from 0 to 30 s. One client writes once, and another in each second of a range.
        for (case, fault, (from, until, outcome), busy, expected) in [
            ("resumes in time", lasting, (0, 14, Kind::Ok), 14..40, Valid),
            ("fails before the deadline", lasting, (0, 14, Kind::Info), 0..40, Valid),
            ("one segment resumes late", lasting, (0, 16, Kind::Ok), 0..40, Invalid),
            ("only healing helps", lasting, (1, 31, Kind::Ok), 31..40, Invalid),
            ("stalls again", lasting, (18, 24, Kind::Ok), 0..40, Invalid),
            ("fails after the deadline", lasting, (20, 21, Kind::Fail), 0..40, Invalid),
            ("nothing succeeds", lasting, (0, 1, Kind::Ok), 25..40, Invalid),
            ("healing disturbs", lasting, (29, 38, Kind::Info), 0..40, Valid),
            ("another fault", "cut off chunkserver-1", (1, 31, Kind::Ok), 31..40, Valid),
        ] {
            let at = |second: u64, op, text: &str| Event::nemesis(second * SECOND, op, text);
            let write = |client, second, kind| Event {
                process: Process::Client(client),
                kind,
                ..at(second, Op::Write, "")
            };
            let mut events = vec![
                at(0, Op::Fault, fault),
                at(30, Op::Heal, &format!("end of: {fault}")),
                write(0, from, Kind::Invoke),
                write(0, until, outcome),
            ];
            events.extend(busy.flat_map(|s| [write(1, s, Kind::Invoke), write(1, s, Kind::Ok)]));
            events.sort_by_key(|event| event.time);
            assert_eq!(resumed(&events).rank(), expected, "{case}");
        }
    }
}
