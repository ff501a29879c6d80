//! Small example histories: one per violation, and one per valid case that resembles a violation.

use std::time::Duration;

use super::super::{
    CheckVerdict, Claim, Rank, Undecided, agreed, alike, bounded, committed, durable, fence,
    flushed, judge, led, linear, logged, owned, progress, stored,
};
use crate::history::{
    ContentOf, Event, Kind, LogOf, Malformed, MemoryOf, Op, Process, Stage, StateOf, StoreOf,
    TenureOf, Value,
};

const LONGEST: Duration = Duration::from_nanos(100);

fn event(time: u64, process: u64, kind: Kind, op: Op, value: Value) -> Event {
    let process = Process::Client(process);
    let of_all = matches!(op, Op::Attach | Op::Flush | Op::Add | Op::Audit);
    let block = (!of_all).then_some(1);
    Event { time, process, kind, op, block, span: 1, value, session: None, error: None }
}

/// The invocation and completion events of one operation.
fn does(process: u64, times: (u64, u64), kind: Kind, op: Op, value: Value) -> [Event; 2] {
    let given = if op == Op::Read { Value::None } else { value.clone() };
    [event(times.0, process, Kind::Invoke, op, given), event(times.1, process, kind, op, value)]
}

fn write(process: u64, times: (u64, u64), value: i64) -> [Event; 2] {
    does(process, times, Kind::Ok, Op::Write, Value::One(value))
}

fn lost_sight_of(process: u64, times: (u64, u64), value: i64) -> [Event; 2] {
    does(process, times, Kind::Info, Op::Write, Value::One(value))
}

fn read(process: u64, times: (u64, u64), value: i64) -> [Event; 2] {
    does(process, times, Kind::Ok, Op::Read, Value::One(value))
}

fn cas(process: u64, times: (u64, u64), from: i64, to: i64) -> [Event; 2] {
    does(process, times, Kind::Ok, Op::Cas, Value::Many(vec![from, to]))
}

fn differs(process: u64, times: (u64, u64), from: i64) -> [Event; 2] {
    let mut events = does(process, times, Kind::Fail, Op::Cas, Value::Many(vec![from, 1000]));
    events[1].error = Some(Event::DIFFERS.to_owned());
    events
}

fn attach(process: u64, times: (u64, u64), token: Option<i64>) -> [Event; 2] {
    let value = token.map_or(Value::None, Value::One);
    let mut events = does(process, times, Kind::Ok, Op::Attach, value);
    events[0].value = Value::None;
    through(process, events)
}

fn through(session: u64, mut events: [Event; 2]) -> [Event; 2] {
    for event in &mut events {
        event.session = Some(session);
    }
    events
}

fn stage(time: u64, stage: Stage) -> Vec<Event> {
    vec![Event::nemesis(time, Op::Stage, stage.name())]
}

fn history(parts: impl IntoIterator<Item = impl Into<Vec<Event>>>) -> Vec<Event> {
    let mut events: Vec<_> = parts.into_iter().flat_map(Into::into).collect();
    events.sort_by_key(|event| event.time);
    events
}

fn is_linear(parts: impl IntoIterator<Item = [Event; 2]>) -> Rank {
    linear(&history(parts)).rank()
}

#[test]
fn an_unknown_write_may_take_effect_late_or_never() {
    let unknown = lost_sight_of(0, (1, 2), 7);
    let rest =
        |last| [unknown.clone(), write(1, (3, 4), 8), read(1, (5, 6), 8), read(1, (7, 8), last)];
    assert_eq!(is_linear(rest(7)), Rank::Valid, "late");
    assert_eq!(is_linear(rest(8)), Rank::Valid, "never");
    assert_eq!(is_linear(rest(9)), Rank::Invalid, "nobody wrote it");
    assert_eq!(is_linear(rest(0)), Rank::Invalid, "it was overwritten");
}

#[test]
fn an_unknown_write_takes_effect_once_and_not_before_it_started() {
    let before = [read(1, (1, 2), 7), lost_sight_of(0, (3, 4), 7)];
    assert_eq!(is_linear(before), Rank::Invalid);
    let twice = [
        lost_sight_of(0, (1, 2), 7),
        read(1, (3, 4), 7),
        write(1, (5, 6), 8),
        read(1, (7, 8), 8),
        read(1, (9, 10), 7),
    ];
    assert_eq!(is_linear(twice), Rank::Invalid);
}

#[test]
fn two_compares_that_expect_the_same_cannot_both_win() {
    let both = [write(0, (1, 2), 5), cas(0, (3, 10), 5, 6), cas(1, (3, 10), 5, 7)];
    assert_eq!(is_linear(both.clone()), Rank::Invalid);
    let [first, second, _] = both;
    let one = [first, second, differs(1, (3, 10), 5)];
    assert_eq!(is_linear(one), Rank::Valid);
}

#[test]
fn a_compare_that_mismatches_an_unchanged_expected_value_is_a_violation() {
    let there = [write(0, (1, 2), 5), differs(1, (3, 4), 5), read(0, (5, 6), 5)];
    assert_eq!(is_linear(there.clone()), Rank::Invalid);
    // An unobserved write can explain the failed compare, unless the old value is read again afterwards.
    let [first, second, third] = there;
    let unseen = lost_sight_of(2, (1, 2), 9);
    assert_eq!(is_linear([first.clone(), second.clone(), unseen.clone()]), Rank::Valid);
    assert_eq!(is_linear([first, second, third, unseen]), Rank::Invalid);
}

#[test]
fn a_violation_has_a_nearly_minimal_witness() {
    let mut parts = Vec::new();
    for (at, value) in (1..200_u64).zip(1..) {
        parts.push(write(at % 3, (at * 10, at * 10 + 1), value));
        parts.push(read(4, (at * 10 + 2, at * 10 + 3), value));
    }
    parts.push(read(5, (1500, 1501), 20));
    let CheckVerdict::Invalid(found) = linear(&history(parts)) else { panic!("a stale read") };
    assert_eq!(found.len(), 1);
    let text = found[0].to_string();
    assert_eq!(found[0].witness.len(), 3, "{text}");
    assert!(text.contains("write 20") && text.contains("read 20"), "{text}");
}

#[test]
fn a_lost_acknowledged_write_is_reported() {
    let events = |last| {
        history([
            write(0, (1, 2), 7).to_vec(),
            write(0, (3, 4), 8).to_vec(),
            stage(5, Stage::Final),
            read(1, (6, 7), last).to_vec(),
        ])
    };
    assert_eq!(durable(&events(8)), CheckVerdict::Valid);
    let CheckVerdict::Invalid(found) = durable(&events(7)) else { panic!("8 is lost") };
    assert_eq!(found[0].claim, Claim::LostWrite);
    assert!(found[0].witness.iter().any(|op| op.sets() == Some(8)));
}

#[test]
fn a_concurrent_or_indeterminate_write_may_be_ordered_last() {
    for other in [write(0, (1, 9), 7), lost_sight_of(0, (1, 2), 7)] {
        let events = history([
            other.to_vec(),
            write(1, (3, 4), 8).to_vec(),
            stage(10, Stage::Final),
            read(1, (11, 12), 7).to_vec(),
        ]);
        assert_eq!(durable(&events), CheckVerdict::Valid);
    }
}

#[test]
fn without_final_reads_nothing_is_known_of_durability() {
    let events = history([write(0, (1, 2), 7)]);
    assert_eq!(durable(&events), CheckVerdict::Unknown(Undecided::NoFinalReads));
    let events = history([write(0, (1, 2), 7).to_vec(), stage(3, Stage::Final)]);
    assert_eq!(durable(&events), CheckVerdict::Unknown(Undecided::NotRead { block: 1 }));
}

/// Two attachments, the second ready at 20; a write through the first; then what the second reads.
fn take_over(late: [Event; 2], reads: [i64; 2]) -> CheckVerdict {
    fence(&history([
        attach(0, (1, 2), None),
        through(0, late),
        attach(1, (10, 20), None),
        through(1, read(1, (21, 22), reads[0])),
        through(1, read(1, (23, 24), reads[1])),
    ]))
}

#[test]
fn a_write_through_a_fenced_attachment_is_a_violation() {
    let seen_late = |verdict| match verdict {
        CheckVerdict::Invalid(found) => {
            found.iter().all(|found| found.claim == Claim::WriteAfterFence)
        }
        CheckVerdict::Valid | CheckVerdict::Unknown(_) => false,
    };
    // A write in flight at the takeover takes effect before it or never.
    for late in [write(0, (5, 30), 7), lost_sight_of(0, (5, 30), 7)] {
        assert_eq!(take_over(late.clone(), [7, 7]), CheckVerdict::Valid);
        assert!(seen_late(take_over(late, [0, 7])), "it landed between two reads of the new one");
    }
    assert_eq!(take_over(lost_sight_of(0, (5, 30), 7), [0, 0]), CheckVerdict::Valid);
    // Started after the take-over.
    assert!(seen_late(take_over(write(0, (25, 30), 7), [0, 0])), "acknowledged");
    assert!(!seen_late(take_over(lost_sight_of(0, (21, 30), 7), [0, 0])), "unknown, unseen");
    assert!(seen_late(take_over(lost_sight_of(0, (21, 22), 7), [0, 7])), "seen");
    // All of this is linearizable: only the fence forbids it.
    let late = history([write(0, (5, 30), 7), read(1, (21, 22), 0), read(1, (23, 24), 7)]);
    assert_eq!(linear(&late), CheckVerdict::Valid);
}

#[test]
fn tokens_order_attachments_that_were_created_at_the_same_time() {
    let at_once = |tokens: [Option<i64>; 2]| {
        fence(&history([
            attach(0, (1, 20), tokens[0]),
            attach(1, (1, 10), tokens[1]),
            through(0, write(0, (25, 30), 7)),
            through(1, read(1, (31, 32), 7)),
        ]))
    };
    assert_eq!(at_once([Some(2), Some(1)]), CheckVerdict::Valid, "the writer is the newer one");
    assert_eq!(at_once([Some(1), Some(2)]).rank(), Rank::Invalid, "the writer is the older one");
    assert_eq!(at_once([None, None]), CheckVerdict::Unknown(Undecided::Nothing), "nobody knows");
}

#[test]
fn only_one_of_two_concurrently_created_attachments_may_keep_writing() {
    let both = |last: [Event; 2]| {
        fence(&history([
            attach(0, (1, 20), None),
            attach(1, (1, 10), None),
            through(0, write(0, (25, 30), 7)),
            through(1, last),
        ]))
    };
    assert_eq!(both(write(1, (31, 32), 8)).rank(), Rank::Invalid);
    assert_eq!(
        both(write(1, (15, 19), 8)),
        CheckVerdict::Unknown(Undecided::Nothing),
        "before that"
    );
}

#[test]
fn a_hung_operation_is_reported_as_stuck() {
    let ended = [stage(300, Stage::Healed), stage(301, Stage::Healthy), stage(302, Stage::Final)];
    let with = |part: Vec<Event>| history(ended.iter().cloned().chain([part]));
    let in_time = with(write(0, (1, 90), 7).to_vec());
    assert_eq!(progress(&in_time, LONGEST), CheckVerdict::Valid);
    for hangs in [write(0, (1, 102), 7).to_vec(), write(0, (1, 2), 7)[..1].to_vec()] {
        let CheckVerdict::Invalid(found) = progress(&with(hangs), LONGEST) else {
            panic!("it hangs")
        };
        assert_eq!(found[0].claim, Claim::Stuck);
    }
}

#[test]
fn only_the_pause_of_a_gateway_extends_the_time_limit() {
    let rank = |paused: &str, write_ends| {
        let pause = vec![
            Event::nemesis(10, Op::Fault, format!("pause {paused}; 1 in flight")),
            Event::nemesis(60, Op::Heal, format!("end of: pause {paused}; 1 hits")),
        ];
        let parts = [Stage::Healed, Stage::Healthy, Stage::Final].map(|at| stage(300, at));
        let parts = parts.into_iter().chain([pause, write(0, (1, write_ends), 7).to_vec()]);
        progress(&history(parts), LONGEST).rank()
    };
    assert_eq!(rank("gateway-1", 150), Rank::Valid);
    assert_eq!(rank("gateway-1", 152), Rank::Invalid);
    assert_eq!(rank("chunkserver-1", 150), Rank::Invalid);
}

#[test]
fn an_operation_that_fails_on_a_healthy_cluster_is_stuck() {
    let run = |kind| {
        let read = does(0, (20, 21), kind, Op::Read, Value::One(0));
        let parts = [Stage::Healed, Stage::Healthy, Stage::Final].map(|at| stage(10, at));
        progress(&history(parts.into_iter().chain([read.to_vec()])), LONGEST).rank()
    };
    assert_eq!(run(Kind::Ok), Rank::Valid);
    assert_eq!(run(Kind::Fail), Rank::Invalid);
    assert_eq!(run(Kind::Info), Rank::Invalid);
}

#[test]
fn an_unhealed_cluster_is_stuck_and_an_aborted_run_has_an_unknown_verdict() {
    let run = |stages: &[Stage]| {
        let parts = stages.iter().map(|at| stage(10, *at)).chain([write(0, (1, 2), 7).to_vec()]);
        progress(&history(parts), LONGEST)
    };
    assert_eq!(run(&[]), CheckVerdict::Unknown(Undecided::NoFinalReads));
    let CheckVerdict::Invalid(found) = run(&[Stage::Healed]) else { panic!("not healed") };
    assert_eq!(found[0].claim, Claim::NotHealed);
    assert_eq!(run(&[Stage::Healed, Stage::Healthy, Stage::Final]), CheckVerdict::Valid);
}

#[test]
fn meta_nodes_that_differ_at_one_index_are_found() {
    let run = |states: &[(&str, u64, &str)]| {
        let event = |&(node, index, hash): &(&str, u64, &str)| {
            let state = StateOf { node: node.to_owned(), index, hash: hash.to_owned() };
            Event::nemesis(1, Op::State, state.to_string())
        };
        agreed(&states.iter().map(event).collect::<Vec<_>>())
    };
    let [one, two] = [("meta-1", 7, "ab"), ("meta-2", 7, "ab")];
    assert_eq!(run(&[one, two, ("meta-3", 7, "ab")]), CheckVerdict::Valid);
    let CheckVerdict::Invalid(found) = run(&[one, two, ("meta-3", 7, "cd")]) else {
        panic!("differs")
    };
    assert_eq!(found[0].claim, Claim::StatesDiffer);
    assert_eq!(found[0].notes, ["meta-2 at 7: ab", "meta-3 at 7: cd"]);
    assert_eq!(run(&[one, ("meta-2", 8, "cd")]), CheckVerdict::Unknown(Undecided::Nothing));
}

#[test]
fn a_member_with_divergent_data_is_detected() {
    let run = |contents: &[(&str, u64, u64)]| {
        let event = |&(segment, server, sum): &(&str, u64, u64)| {
            let content = ContentOf { segment: segment.to_owned(), server, sum };
            Event::nemesis(1, Op::Content, content.to_string())
        };
        alike(&contents.iter().map(event).collect::<Vec<_>>())
    };
    let [one, two] = [("v1.0", 1, 7), ("v1.0", 2, 7)];
    assert_eq!(run(&[one, two, ("v1.1", 1, 8)]), CheckVerdict::Valid);
    let CheckVerdict::Invalid(found) = run(&[one, two, ("v1.0", 3, 8)]) else {
        panic!("it differs")
    };
    assert_eq!(found[0].claim, Claim::CopiesDiffer);
    assert_eq!(run(&[one, one]), CheckVerdict::Unknown(Undecided::Nothing), "one copy, twice");
}

#[test]
fn a_segment_with_two_primaries_at_a_time_is_found() {
    // Epoch, run, when it first answered, and when it was last asked.
    let run = |tenures: &[(u64, u64, u64, u64)]| {
        let event = |&(epoch, run, answered, asked): &(u64, u64, u64, u64)| {
            let segment = "v1.0".to_owned();
            let by = (2, run);
            let tenure = TenureOf { segment, epoch, by, answered, asked };
            Event::nemesis(1, Op::Reign, tenure.to_string())
        };
        led(&tenures.iter().map(event).collect::<Vec<_>>())
    };
    assert_eq!(run(&[(1, 7, 10, 20), (2, 8, 21, 30), (4, 7, 31, 40)]), CheckVerdict::Valid);
    assert_eq!(run(&[(1, 7, 10, 20), (2, 8, 20, 30)]), CheckVerdict::Valid, "asked before, or as");
    for late in [[(1, 7, 10, 22), (2, 8, 21, 30)], [(1, 7, 10, 20), (1, 8, 30, 40)]] {
        let CheckVerdict::Invalid(found) = run(&late) else { panic!("{late:?}") };
        assert_eq!((found[0].claim, found[0].notes.len()), (Claim::TwoPrimaries, 2));
    }
    assert_eq!(run(&[]), CheckVerdict::Unknown(Undecided::Nothing));
}

#[test]
fn a_process_over_its_memory_limit_is_detected() {
    let run = |kib| {
        let memory = MemoryOf { server: "chunkserver-1".to_owned(), kib };
        bounded(&[Event::nemesis(1, Op::Memory, memory.to_string())])
    };
    assert_eq!(run(512 << 10), CheckVerdict::Valid);
    let CheckVerdict::Invalid(found) = run((512 << 10) + 1) else { panic!("too much") };
    assert_eq!((found[0].claim, found[0].notes.len()), (Claim::TooLarge, 1));
    assert_eq!(bounded(&[]), CheckVerdict::Unknown(Undecided::Nothing));
}

#[test]
fn a_missing_or_replaced_committed_entry_on_a_member_is_detected() {
    // Epoch and sequence of base and last entry, commit point.
    type Log = ((u64, u64), (u64, u64), u64);
    let run = |logs: &[Log]| {
        let event = |(server, &(base, last, committed)): (u64, &Log)| {
            let log = LogOf { segment: "v1.0".to_owned(), server, base, last, committed };
            Event::nemesis(1, Op::Log, log.to_string())
        };
        logged(&(1..).zip(logs).map(event).collect::<Vec<_>>())
    };
    let whole = ((1, 5), (3, 20), 18);
    assert_eq!(run(&[whole, whole]), CheckVerdict::Valid);
    let behind = ((2, 9), (3, 18), 17);
    assert_eq!(run(&[whole, behind]), CheckVerdict::Valid, "it lacks nothing that is committed");
    // Logs may differ beyond the commit point.
    assert_eq!(run(&[whole, ((1, 5), (2, 20), 18)]), CheckVerdict::Valid);
    for wrong in [((1, 5), (3, 17), 17), ((2, 5), (3, 20), 18), ((3, 4), (3, 20), 18)] {
        let CheckVerdict::Invalid(found) = run(&[whole, wrong]) else { panic!("{wrong:?}") };
        assert_eq!(found[0].claim, Claim::LogsDiffer);
    }
    assert_eq!(run(&[whole]), CheckVerdict::Unknown(Undecided::Nothing), "there is no other");
}

#[test]
fn a_malformed_history_is_never_valid() {
    let twice = history([write(0, (1, 2), 7), write(0, (3, 4), 7), read(0, (5, 6), 7)]);
    assert_eq!(linear(&twice), CheckVerdict::Unknown(Malformed::WrittenTwice(7).into()));
    let empty: &[Event] = &[];
    for (name, verdict) in judge(empty, LONGEST) {
        assert_eq!(verdict.rank(), Rank::Unknown, "{name}");
    }
}

fn flush(process: u64, times: (u64, u64), kind: Kind) -> [Event; 2] {
    does(process, times, kind, Op::Flush, Value::None)
}

/// Verdict on a volume that is flushed: the events, then a final read.
fn flushed_then(events: &[[Event; 2]], found: i64) -> CheckVerdict {
    let mut all: Vec<_> = events.iter().flatten().cloned().collect();
    all.extend(stage(900, Stage::Final));
    all.extend(read(90, (901, 902), found));
    all.sort_by_key(|event| event.time);
    flushed(&all)
}

#[test]
fn a_read_must_return_the_flushed_value_or_a_later_value() {
    let events =
        [write(0, (1, 2), 7), flush(1, (3, 4), Kind::Ok), write(0, (5, 6), 8), write(0, (7, 8), 9)];
    for found in [7, 8, 9] {
        assert_eq!(flushed_then(&events, found), CheckVerdict::Valid, "{found}");
    }
    for (found, claim) in [(0, Claim::LostWrite), (5, Claim::Invented)] {
        let CheckVerdict::Invalid(violations) = flushed_then(&events, found) else {
            panic!("{found}")
        };
        assert_eq!(violations[0].claim, claim);
    }
}

#[test]
fn writes_acknowledged_during_a_flush_or_before_a_failed_flush_may_be_lost() {
    let during = [write(0, (1, 5), 7), flush(1, (3, 6), Kind::Ok)];
    let failed = [write(0, (1, 2), 7), flush(1, (3, 4), Kind::Info)];
    let reported = [write(0, (1, 2), 7), flush(1, (3, 4), Kind::Info), flush(4, (5, 6), Kind::Ok)];
    for events in [&during[..], &failed[..], &reported[..]] {
        assert_eq!(flushed_then(events, 0).rank(), Rank::Unknown, "nothing is owed");
    }
    let again = [write(0, (1, 2), 7), flush(1, (3, 4), Kind::Ok), flush(4, (5, 6), Kind::Info)];
    assert_eq!(flushed_then(&again, 0).rank(), Rank::Invalid, "it was flushed before");
    let never = [write(0, (1, 2), 7)];
    assert_eq!(flushed_then(&never, 0).rank(), Rank::Unknown, "nothing was flushed");
}

#[test]
fn an_intermediate_read_reveals_a_lost_write_that_is_later_overwritten() {
    let crash = read(5, (10, 11), 0);
    let events = [write(0, (1, 2), 7), flush(1, (3, 4), Kind::Ok), crash, write(0, (12, 13), 8)];
    let CheckVerdict::Invalid(violations) = flushed_then(&events, 8) else { panic!("it is lost") };
    assert_eq!((violations[0].claim, violations[0].witness.len()), (Claim::LostWrite, 2));
}

#[test]
fn an_observed_indeterminate_write_cannot_follow_a_later_flushed_write() {
    let judge = |before: i64| {
        let unknown = lost_sight_of(0, (1, 2), 7);
        let found = read(5, (3, 4), before);
        let events = [unknown, found, write(1, (5, 6), 8), flush(1, (7, 8), Kind::Ok)];
        flushed_then(&events, 7).rank()
    };
    assert_eq!(judge(7), Rank::Invalid);
    assert_eq!(judge(0), Rank::Valid, "it came late");
}

#[test]
fn a_written_register_without_a_final_read_has_an_unknown_verdict() {
    let at = |block, events: [Event; 2]| events.map(|event| Event { block: Some(block), ..event });
    let run = |last: &[u64]| {
        let set = [write(0, (1, 2), 7), at(2, write(0, (3, 4), 7)), flush(0, (5, 6), Kind::Ok)];
        let times = (10..).step_by(2).map(|time| (time, time + 1));
        let reads = times.zip(last).map(|(times, block)| at(*block, read(1, times, 7)));
        history(set.into_iter().chain(reads).map(Vec::from).chain([stage(7, Stage::Final)]))
    };
    for checker in [owned, flushed] {
        assert_eq!(checker(&run(&[1, 2])), CheckVerdict::Valid);
        assert_eq!(checker(&run(&[1])), CheckVerdict::Unknown(Undecided::NotRead { block: 2 }));
    }
}

#[test]
fn every_audit_must_list_all_durable_entries_and_no_phantom_entries() {
    let add = |process, times, kind, entry| does(process, times, kind, Op::Add, Value::One(entry));
    let audit = |process, times, found| does(process, times, Kind::Ok, Op::Audit, found);
    let judge = |before: &[i64], last: Value| {
        let parts = [
            add(0, (1, 2), Kind::Ok, 7).to_vec(),
            add(0, (3, 4), Kind::Info, 8).to_vec(),
            audit(1, (5, 6), Value::Many(before.to_vec())).to_vec(),
            stage(7, Stage::Final),
            audit(2, (8, 9), last).to_vec(),
        ];
        committed(&history(parts))
    };
    let many = |entries: &[i64]| Value::Many(entries.to_vec());
    assert_eq!(judge(&[7], many(&[7])), CheckVerdict::Valid);
    assert_eq!(judge(&[7, 8], many(&[7, 8])), CheckVerdict::Valid, "it was under way");
    for (before, last, claim) in [
        (&[7][..], many(&[]), Claim::LostWrite),
        (&[7, 8], many(&[7]), Claim::LostWrite),
        (&[7], many(&[7, 9]), Claim::Invented),
        (&[7], many(&[7, 8]), Claim::Invented),
        (&[7], Value::Text("there are 4999 of 5000".to_owned()), Claim::Damaged),
    ] {
        let CheckVerdict::Invalid(found) = judge(before, last) else {
            panic!("{claim:?} is not found")
        };
        assert_eq!(found[0].claim, claim);
    }
    assert_eq!(committed(&add(0, (1, 2), Kind::Ok, 7)).rank(), Rank::Unknown, "never audited");
}

#[test]
fn data_directory_corruption_is_allowed_only_where_a_fault_injected_it() {
    let judge = |stores: &[(bool, u64)]| {
        let event = |&(damaged, findings): &(bool, u64)| {
            let server = "chunkserver-1".to_owned();
            let first = String::new();
            let store = StoreOf { server, damaged, findings, first };
            Event::nemesis(1, Op::Store, store.to_string())
        };
        stored(&stores.iter().map(event).collect::<Vec<_>>())
    };
    assert_eq!(judge(&[(false, 0), (true, 3)]), CheckVerdict::Valid);
    assert_eq!(judge(&[(false, 0), (false, 1)]).rank(), Rank::Invalid);
    assert_eq!(judge(&[(true, 3)]).rank(), Rank::Unknown);
}
