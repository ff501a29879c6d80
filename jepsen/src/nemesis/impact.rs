//! Measures each fault's impact on client operations from the history.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::numeric::{Rank, percentile};

use super::fault_kind::{component, kind};
use crate::history::{Event, Kind, Op, Process, Value};

/// Prefix of a heal event's text. The fault's description follows, up to a semicolon.
pub(super) const END: &str = "end of: ";

/// An operation counts as slow above this multiple of the median latency.
const SLOW_TIMES: u64 = 8;
/// Lower bound on the threshold for a slow operation.
const SLOW_NS_MIN: u64 = 50_000_000;

/// The impact of one fault on clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bite {
    /// Text of the event that started the fault.
    pub fault: String,
    /// Text of the event that ended the fault.
    pub end: String,
    /// Start of the fault, in nanoseconds since the run began.
    pub from: u64,
    /// End of the fault, in nanoseconds since the run began.
    pub until: u64,
    /// Operations in flight when the fault began.
    pub in_flight: usize,
    /// Operations during the fault that were slow or did not succeed.
    pub hurt: usize,
    /// Highest latency of an operation during the fault, in nanoseconds.
    pub longest: u64,
    /// Longest interval without a successful operation during the fault, in nanoseconds.
    pub gap: u64,
    /// Recovery time in nanoseconds: from the first moment after the fault with a request pending, to the
    /// first success or, without one, the last failure.
    pub back: u64,
    /// Whether a meta leader was elected during the fault.
    pub elected: bool,
    /// Count of the fault's direct effects: processes killed or paused, packets affected, disk operations
    /// hit, unsynced sectors at a power cut, or wrong clocks observed.
    pub hits: u64,
}

impl Bite {
    /// Whether the fault had an observable effect: it hit something, and it overlapped operations or an
    /// election.
    pub fn bit(&self) -> bool {
        self.hits > 0 && (self.in_flight > 0 || self.hurt > 0 || self.elected)
    }

    /// The kind of component that the fault targeted.
    pub fn component(&self) -> &'static str {
        component(&self.fault)
    }

    /// The kind of fault.
    pub fn kind(&self) -> &'static str {
        kind(&self.fault)
    }

    pub(crate) fn is_migration(&self) -> bool {
        self.kind() == super::migrations::KIND
    }
}

/// A client's operation in time.
pub(crate) struct Span {
    pub(crate) from: u64,
    pub(crate) until: u64,
    pub(crate) good: bool,
    /// The operation failed because another client had taken the volume over.
    pub(crate) is_fenced: bool,
}

/// Computes the impact of every fault in a history.
pub fn bites(events: &[Event]) -> Vec<Bite> {
    let spans = spans(events);
    let slow = slow_ns(&spans);
    let text = |event: &Event| match &event.value {
        Value::Text(text) => text.clone(),
        Value::None | Value::One(_) | Value::Many(_) => String::new(),
    };
    let last = events.last().map_or(0, |event| event.time);
    let mut begun: Vec<&Event> = Vec::new();
    let mut bites = Vec::new();
    for event in events {
        // Faults can overlap, so match each heal event to its fault by description.
        let ended: Vec<_> = match event.op {
            Op::Fault => {
                begun.push(event);
                continue;
            }
            Op::Heal => {
                let end = text(event);
                let of = end.strip_prefix(END).and_then(|of| of.split(';').next());
                let of = of.unwrap_or_default();
                begun.extract_if(.., |fault| text(fault).starts_with(of)).take(1).collect()
            }
            Op::Stage => std::mem::take(&mut begun),
            Op::Read
            | Op::Write
            | Op::Cas
            | Op::Zero
            | Op::Discard
            | Op::Flush
            | Op::Attach
            | Op::Add
            | Op::Audit
            | Op::Replace
            | Op::Copies
            | Op::State
            | Op::Store
            | Op::Log
            | Op::Content
            | Op::Reign
            | Op::Coded
            | Op::Manage
            | Op::Health
            | Op::Evict
            | Op::Memory => continue,
        };
        let until = event.time;
        bites.extend(
            ended
                .into_iter()
                .map(|fault| bite(&spans, slow, text(fault), text(event), fault.time, until)),
        );
    }
    let open = begun.into_iter();
    bites.extend(open.map(|at| bite(&spans, slow, text(at), String::new(), at.time, last)));
    bites
}

/// Parses the hit count from a heal event's text, defaulting to 0.
fn hits(end: &str) -> u64 {
    end.split("; ").find_map(|part| part.strip_suffix(" hits")?.parse().ok()).unwrap_or(0)
}

/// The fault kinds that never had an observable effect.
pub fn unfelt(bites: &[Bite]) -> BTreeSet<&'static str> {
    let felt: BTreeSet<_> = bites.iter().filter(|bite| bite.bit()).map(Bite::kind).collect();
    bites.iter().map(Bite::kind).filter(|kind| !felt.contains(kind)).collect()
}

fn bite(spans: &[Span], slow: u64, fault: String, end: String, from: u64, until: u64) -> Bite {
    let in_flight = spans.iter().filter(|span| span.from <= from && span.until > from).count();
    let overlaps = || spans.iter().filter(|span| span.from < until && span.until > from);
    let hurt = |span: &&Span| !span.good || span.until - span.from > slow;
    let mut ends: Vec<_> = spans.iter().filter(|s| s.good).map(|span| span.until).collect();
    ends.sort_unstable();
    let after = ends.iter().copied().filter(|end| *end > from);
    let mut before = from;
    let mut gap = 0;
    for end in after {
        gap = gap.max(end - before);
        if end > until {
            break;
        }
        before = end;
    }
    // An operation already in flight counts as pending from the end of the fault.
    let after = spans.iter().filter(|span| span.until > until);
    let asked = after.clone().map(|span| span.from.max(until)).min().unwrap_or(until);
    let last = after.clone().map(|span| span.until).max();
    let answered = after.filter(|span| span.good).map(|span| span.until).min().or(last);
    Bite {
        back: answered.map_or(0, |at| at.saturating_sub(asked)),
        elected: end.contains("meta term"),
        hits: hits(&end),
        hurt: overlaps().filter(hurt).count(),
        longest: overlaps().map(|span| span.until - span.from).max().unwrap_or(0),
        fault,
        end,
        from,
        until,
        in_flight,
        gap,
    }
}

fn slow_ns(spans: &[Span]) -> u64 {
    let mut times: Vec<_> = spans.iter().filter(|s| s.good).map(|s| s.until - s.from).collect();
    let median = percentile(&mut times, 50.0, Rank::Exceeding).unwrap_or(0);
    (median * SLOW_TIMES).max(SLOW_NS_MIN)
}

/// The completed operations of the clients, except those that may take long.
pub(crate) fn spans(events: &[Event]) -> Vec<Span> {
    let mut open: BTreeMap<u64, u64> = BTreeMap::new();
    let mut spans = Vec::new();
    let takes_its_time = |event: &&Event| matches!(event.op, Op::Attach | Op::Audit);
    for event in events.iter().filter(|event| !takes_its_time(event)) {
        let Process::Client(process) = event.process else { continue };
        if event.kind == Kind::Invoke {
            open.insert(process, event.time);
        } else if let Some(from) = open.remove(&process) {
            let differs = event.error.as_deref() == Some(Event::DIFFERS);
            let good = event.kind == Kind::Ok || differs;
            let is_fenced =
                event.error.as_deref().is_some_and(|error| error.contains("was fenced"));
            spans.push(Span { from, until: event.time, good, is_fenced });
        }
    }
    spans
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(process: u64, from: u64, until: u64) -> [Event; 2] {
        let event = |time, kind, value| Event {
            time,
            process: Process::Client(process),
            kind,
            op: Op::Read,
            block: Some(0),
            span: 1,
            value,
            session: None,
            error: None,
        };
        [event(from, Kind::Invoke, Value::None), event(until, Kind::Ok, Value::One(0))]
    }

    fn bites_of(mut events: Vec<Event>, end: &str) -> Vec<Bite> {
        const MS: u64 = 1_000_000;
        for event in &mut events {
            event.time *= MS;
        }
        events.push(Event::nemesis(100 * MS, Op::Fault, "kill"));
        events.push(Event::nemesis(300 * MS, Op::Heal, format!("end of: kill{end}")));
        events.sort_by_key(|event| event.time);
        bites(&events)
    }

    #[test]
    fn a_fault_has_impact_if_it_hits_a_target_while_operations_are_in_flight() {
        let quick = [read(0, 90, 91), read(0, 95, 101), read(0, 110, 111)].concat();
        let found = bites_of(quick.clone(), "; 1 hits");
        assert_eq!((found.len(), found[0].in_flight, found[0].hurt), (1, 1, 0));
        assert!(found[0].bit());
        let felt = bites_of([quick, read(1, 99, 290).to_vec()].concat(), "; 1 hits");
        assert_eq!((felt[0].in_flight, felt[0].hurt), (2, 1));
        assert_eq!((felt[0].longest, felt[0].gap), (191_000_000, 179_000_000));
        assert!(!bites_of(read(0, 10, 20).to_vec(), "; 1 hits")[0].bit(), "nothing under way");
    }

    #[test]
    fn recovery_time_runs_from_the_first_request_after_a_fault_to_a_completion() {
        let back = |reads: &[[Event; 2]]| bites_of(reads.concat(), "; 1 hits")[0].back / 1_000_000;
        assert_eq!(back(&[read(0, 90, 340), read(1, 320, 330)]), 30, "the first began before");
        assert_eq!(back(&[read(0, 310, 350), read(1, 90, 290)]), 40, "nobody asks at first");
        assert_eq!(back(&[read(0, 90, 290)]), 0, "nothing comes any more");
    }

    #[test]
    fn a_fault_without_hits_has_no_impact_despite_slow_operations() {
        let hurt = [read(0, 90, 91), read(1, 99, 290)].concat();
        for end in ["; 0 hits", "", "; meta term 1 -> 2"] {
            assert!(!bites_of(hurt.clone(), end)[0].bit(), "{end}");
        }
        assert!(bites_of(hurt, "; meta term 1 -> 2; 1 hits")[0].bit());
    }

    #[test]
    fn a_fault_kind_is_reported_as_ineffective_if_no_instance_had_impact() {
        let quick = read(0, 95, 101).to_vec();
        let felt = bites_of(quick.clone(), "; 1 hits");
        let not = bites_of(quick, "; 0 hits");
        assert_eq!(unfelt(&not), ["kill"].into());
        assert_eq!(unfelt(&[felt, not].concat()), BTreeSet::new());
    }

    #[test]
    fn concurrent_faults_end_independently() {
        let at = |time, op, text| Event::nemesis(time, op, text);
        let events = [
            at(1, Op::Fault, "pause meta-1; 1 in flight"),
            at(2, Op::Fault, "EIO on write at meta-2; 1 in flight"),
            at(3, Op::Heal, "end of: pause meta-1"),
            at(4, Op::Fault, "cut off meta-3"),
            at(5, Op::Heal, "end of: EIO on write at meta-2; 7 hits"),
            at(6, Op::Stage, "healed"),
        ];
        let found = bites(&events);
        let times: Vec<_> = found.iter().map(|b| (b.kind(), b.from, b.until, b.hits)).collect();
        let want = [("pause", 1, 3, 0), ("EIO on write", 2, 5, 7), ("cut off", 4, 6, 0)];
        assert_eq!(times, want);
    }
}
