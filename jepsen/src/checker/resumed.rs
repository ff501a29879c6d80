//! Checks that I/O resumes, and then stays steady, while faults last and after they have ended.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::ops::Range;

use super::{CheckVerdict, Claim, Violation};
use crate::{
    history::{Event, Kind, Op, Stage},
    nemesis::{Bite, LASTING, RECOVERY_LIMIT, Span, bites, spans},
};

const SECOND: u64 = 1_000_000_000;
/// The time that the cluster has to work around a fault.
const RESUME_WITHIN: u64 = 15 * SECOND;
/// After `RESUME_WITHIN`, the longest time that an operation may take, and the longest time without a successful operation.
const STALL_MAX: u64 = 5 * SECOND;

/// The faults under which the leader may be too slow to work around another fault in time.
pub(super) fn slows_the_leader(fault: &Bite) -> bool {
    fault.kind() == "slow syncs" || fault.kind() == "starve" && fault.component() == "meta leader"
}

/// Judges each period in which no lasting fault begins or ends, from its deadline to its end. The menus combine only
/// faults that leave a working majority.
pub(super) fn resumed(events: &[Event]) -> CheckVerdict {
    let mut faults = bites(events);
    faults.retain(|bite| bite.fault.ends_with(LASTING));
    if faults.is_empty() {
        return CheckVerdict::Valid;
    }
    // The clients stop once the run has healed.
    let healed = events.iter().find(|event| event.begins(Stage::Healed));
    let Some(last) = healed.or(events.last()).map(|event| event.time) else {
        return CheckVerdict::Valid;
    };
    let spans = spans(events);
    let mut changes: Vec<_> = faults.iter().flat_map(|f| [f.from, f.until]).chain([last]).collect();
    // A second failure may come this long after the first.
    let twice = faults.iter().filter(|fault| fault.kind() == "second failure");
    changes
        .extend(twice.map(|fault| fault.until.min(fault.from + RECOVERY_LIMIT.as_nanos() as u64)));
    changes.sort_unstable();
    let violation = |period: &[u64]| {
        let period = period[0]..period[1];
        let active: Vec<_> = faults
            .iter()
            .filter(|fault| (fault.from..fault.until).contains(&period.start))
            .collect();
        let note = if active.is_empty() {
            let ended = faults.iter().find(|fault| fault.until == period.start)?;
            let note = stall(&period, &spans).or_else(|| late_attach(&period, events))?;
            format!("{note}, after: {}", ended.fault)
        } else if active.len() > 1 && active.iter().copied().any(slows_the_leader) {
            return None;
        } else {
            let names: Vec<_> = active.iter().map(|fault| fault.fault.as_str()).collect();
            format!("{}, during: {}", stall(&period, &spans)?, names.join(" and "))
        };
        Some(Violation::noted(Claim::Stuck, [note]))
    };
    CheckVerdict::of(changes.windows(2).filter_map(violation).collect())
}

/// Describes the failure to attach by the deadline of `period`, if a client asked in time.
fn late_attach(period: &Range<u64>, events: &[Event]) -> Option<String> {
    let deadline = period.start + RESUME_WITHIN;
    let attaches = || events.iter().filter(|event| event.op == Op::Attach);
    let mut outcomes = attaches().filter(|event| event.kind != Kind::Invoke);
    let asked = attaches().take_while(|event| event.time <= deadline - STALL_MAX);
    // Contending clients may fail each other's attaches, so one success is enough.
    let is_wanted = asked.last().is_some_and(|event| event.kind == Kind::Invoke);
    let is_served = outcomes
        .any(|event| event.kind == Kind::Ok && (period.start..=deadline).contains(&event.time));
    (period.end > deadline && is_wanted && !is_served)
        .then(|| format!("no attach succeeded from {} to {} ms", ms(period.start), ms(deadline)))
}

fn ms(ns: u64) -> u64 {
    ns / 1_000_000
}

/// Describes the first stall after the deadline of `period`.
fn stall(period: &Range<u64>, spans: &[Span]) -> Option<String> {
    let deadline = period.start + RESUME_WITHIN;
    // Clients stop early if the history is full.
    let end = period.end.min(spans.iter().map(|span| span.until).max()?);
    if end <= deadline {
        return None;
    }
    let judged = || spans.iter().filter(|span| span.until > deadline && span.from < end);
    // Every operation counts, because those of other segments may succeed while one segment is blocked.
    let is_stalled = |span: &&Span| {
        span.until.min(end) - span.from > STALL_MAX
            || !span.good && !span.is_fenced && span.until <= end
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
        checker::Rank::{self, Invalid, Valid},
        history::Process,
    };

    #[test]
    fn io_must_resume_and_stay_steady_before_a_lasting_fault_ends() {
        let lasting = "lasting closed ports at chunkserver-1; lasting";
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
            ("stalls after the end", lasting, (31, 50, Kind::Ok), 0..60, Invalid),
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

    /// Judges faults that last from 0 to 30 s, a client that writes in each second up to 60, and one further operation.
    fn rank(faults: &[&str], op: Op, from: u64, until: u64) -> Rank {
        let at = |second: u64, op, text: String| Event::nemesis(second * SECOND, op, text);
        let step = |client, op, second, kind| Event {
            process: Process::Client(client),
            kind,
            ..at(second, op, String::new())
        };
        let mut events = vec![step(0, op, from, Kind::Invoke), step(0, op, until, Kind::Ok)];
        for fault in faults {
            events.push(at(0, Op::Fault, format!("{fault}{LASTING}")));
            events.push(at(30, Op::Heal, format!("end of: {fault}")));
        }
        let write = |second| [Kind::Invoke, Kind::Ok].map(|kind| step(1, Op::Write, second, kind));
        events.extend((0..60).flat_map(write));
        events.sort_by_key(|event| event.time);
        resumed(&events).rank()
    }

    #[test]
    fn a_slow_leader_excuses_a_stall_only_while_a_second_fault_lasts() {
        let leader = "starve meta-1 (meta leader)";
        let server = "starve chunkserver-1";
        assert_eq!(rank(&[leader], Op::Write, 1, 31), Invalid);
        assert_eq!(rank(&["starve gateway-1", server], Op::Write, 1, 31), Invalid);
        assert_eq!(rank(&[leader, server], Op::Write, 1, 44), Valid);
        assert_eq!(rank(&[leader, server], Op::Write, 1, 46), Invalid);
    }

    #[test]
    fn an_attach_must_succeed_soon_after_a_lasting_fault_has_ended() {
        let faults = ["slow syncs, 2000 ms, at meta-1, meta-2, meta-3"];
        assert_eq!(rank(&faults, Op::Attach, 10, 44), Valid);
        assert_eq!(rank(&faults, Op::Attach, 10, 46), Invalid);
        assert_eq!(rank(&faults, Op::Attach, 44, 46), Valid, "nobody asked in time");
        assert_eq!(rank(&faults, Op::Attach, 10, 11), Valid, "nobody asked afterwards");
    }
}
