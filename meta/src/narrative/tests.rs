use proptest::prelude::*;
use tidewater_proto::rpc;

use super::{combine, describe, pattern, phrases};
use crate::state::rows::EventRow;

pub(crate) fn has_sentence(row: &EventRow) -> bool {
    phrases::find(row.kind.name(), &row.reason, &row.detail).is_some()
}

fn event(kind: &str, subject: &str, reason: &str, detail: &str) -> rpc::Event {
    rpc::Event {
        kind: kind.into(),
        subject: subject.into(),
        reason: reason.into(),
        detail: detail.into(),
        volume: "db".into(),
        ..Default::default()
    }
}

fn messages(events: &[rpc::Event]) -> Vec<String> {
    combine(events).into_iter().map(|event| event.message).collect()
}

/// The events of a repair that takes ten minutes for each segment.
fn repair(segments: u64) -> Vec<rpc::Event> {
    let steps = |index: u64| {
        let id = format!("v9.{index}");
        [
            (index, event("learner-added", &id, "member is gone", "c7 on s4")),
            (index + 1, event("member-promoted", &id, "caught-up", "e3 primary s2 of s2 s3 s4")),
            (index + 1, event("copy-retired", &id, "set is full", "c1 on s1")),
        ]
    };
    let timed = |(step, event)| rpc::Event { time_ms: step * 600_000, ..event };
    (0..segments).flat_map(steps).map(timed).collect()
}

#[test]
fn a_slow_repair_is_one_row_that_shows_its_progress() {
    let events = repair(60);
    let done = r#"Replicated 60 segments of volume "db" to s4 within 10h, and retired 60 old replicas: another replica was needed."#;
    assert_eq!(messages(&events), [done]);
    let retried = [&events[..1], &events[..]].concat();
    assert_eq!(messages(&retried), [done]);
    let running = r#"Started to replicate 3 segments of volume "db" to s4 within 20m, with 2 of 3 complete: another replica was needed."#;
    assert_eq!(messages(&events[..7]), [running]);
}

#[test]
fn a_failed_step_and_a_later_repair_have_their_own_rows() {
    let mut events = repair(1);
    events.insert(1, event("copy-retired", "v9.0", "learner is dead", "c7 on s4"));
    events.push(rpc::Event { time_ms: 3_600_000, ..events[0].clone() });
    assert_eq!(messages(&events).len(), 3);
}

#[test]
fn a_burst_is_counted_but_not_attributed_to_a_volume() {
    let events = [
        event("segment-placed", "v9.0", "", "e1 primary s1 of s1"),
        event(
            "segment-placed",
            "70 segments",
            "",
            "summary of a burst; latest v3.1: e1 primary s2 of s2",
        ),
    ];
    assert_eq!(
        messages(&events),
        [r#"Placed 71 segments (at least 1 of volume "db") on servers including s1 and s2."#]
    );
}

#[test]
fn a_repair_is_one_row_although_its_summaries_come_last() {
    let summary = |kind, count, reason, latest| {
        let detail = format!("summary of a burst; latest v9.9: {latest}");
        event(kind, count, reason, &detail)
    };
    let promoted = "on s4: e3 primary s2 of s2 s3 s4";
    let events = [
        event("learner-added", "v9.0", "member is gone", "c7 on s4"),
        event("member-promoted", "v9.1", "caught-up", promoted),
        summary("member-promoted", "2 segments", "caught-up", promoted),
        summary("learner-added", "2 segments", "member is gone", "c8 on s4"),
    ];
    let done = r#"Replicated 3 segments (at least 1 of volume "db") to servers including s4: another replica was needed."#;
    assert_eq!(messages(&events), [done]);
}

#[test]
fn a_row_has_the_place_and_time_of_its_first_event_and_states_its_duration() {
    let failover = |id, time_ms| rpc::Event {
        time_ms,
        ..event("primary-replaced", id, "", "on s1: e2 primary s2 of s2 s3")
    };
    let cordon = event("server-cordoned", "s4", "", "");
    let rows = combine(&[failover("v9.0", 1_000), cordon, failover("v9.1", 41_000)]);
    let failed_over = r#"Failed over 2 segments of volume "db" from s1 to s2 within 40s."#;
    assert_eq!((rows[0].time_ms, rows[0].message.as_str()), (1_000, failed_over));

    let each_minute: Vec<_> = (0..15).map(|n| (format!("v9.{n}"), n * 60_000)).collect();
    let lasting: Vec<_> = each_minute.iter().map(|(id, ms)| failover(id.as_str(), *ms)).collect();
    assert_eq!(messages(&lasting).len(), 2, "an old row does not hide recent events");
}

#[test]
fn rows_keep_the_order_of_the_events_about_each_volume() {
    let attached = |volume| event("attached", volume, "", "session 1");
    let detached = |volume| event("detached", volume, "", "session 1");
    let of_volumes = |event| rpc::Event { volume: String::new(), ..event };
    let events = [detached("a"), attached("a"), attached("b"), detached("b")].map(of_volumes);
    let rows = [
        r#"Ended an attachment of volume "a"."#,
        r#"Attached volumes "a" and "b"."#,
        r#"Ended an attachment of volume "b"."#,
    ];
    assert_eq!(messages(&events), rows);
}

#[test]
fn different_outages_have_their_own_rows() {
    let removed = |id, server| {
        event("member-removed", id, "", &format!("on {server}: e2 primary s1 of s1 s4"))
    };
    let events = [
        removed("v9.0", "s2"),
        removed("v9.1", "s3"),
        event("server-up", "s3", "", "after 1500 ms"),
        removed("v9.2", "s3"),
    ];
    let rows = [
        r#"Took the replica on s2 of segment 0 of volume "db" out of service."#,
        r#"Took the replica on s3 of segment 1 of volume "db" out of service."#,
        "Chunkserver s3 is up again after 2s.",
        r#"Took the replica on s3 of segment 2 of volume "db" out of service."#,
    ];
    assert_eq!(messages(&events), rows);
}

#[test]
fn each_round_of_snapshots_is_one_row() {
    let round = |name| {
        (0..1_000).map(move |n| event("snapshot-changed", &format!("{n:03}@{name}"), "", "created"))
    };
    let events: Vec<_> = round("a").chain(round("b")).collect();
    let volumes = r#"1000 volumes ("000", "001", "002", "003", "004" and 995 more)"#;
    assert_eq!(
        messages(&events),
        ["a", "b"].map(|name| format!("Created snapshot {name:?} of {volumes}."))
    );
}

#[test]
fn snapshots_of_different_instants_share_a_row_only_if_a_schedule_took_them() {
    let rows = |name| {
        let created = |(volume, time_ms)| rpc::Event {
            time_ms,
            ..event("snapshot-changed", &format!("{volume}@{name}"), "", "created")
        };
        messages(&[("a", 0), ("b", 900)].map(created)).len()
    };
    assert_eq!([rows("manual"), rows("auto-hourly-20270103")], [2, 1]);
}

#[test]
fn different_users_and_forced_segments_are_not_combined() {
    let by = |actor: &str| rpc::Event { actor: actor.into(), ..event("detached", actor, "", "") };
    let forced = |id| event("set-forced", id, "", "e1 primary s1 of s1");
    assert_eq!(messages(&[by("admin:a"), by("admin:b"), forced("v9.0"), forced("v9.1")]).len(), 4);
}

#[test]
fn names_stay_text_and_unknown_events_keep_theirs() {
    let created = event("volume-created", "{size}", "", "v1, 1048576 bytes, 1 replicas");
    assert_eq!(describe(&created), r#"Created volume "{size}" of 1MiB with 1 replica."#);
    assert_eq!(describe(&event("new", "x", "why", "how")), r#"Recorded new for "x": how: why."#);
}

proptest! {
    #[test]
    fn parsing_and_filling_restore_the_text(text in "(é|\\{a\\}| on |!){0,8}") {
        const PATTERN: &str = "{a} on {b}!";
        let captures = pattern::parse(PATTERN, &text);
        prop_assert_eq!(captures.is_some(), text.contains(" on ") && text.ends_with('!'));
        if let Some(captures) = captures {
            let filled = pattern::fill(PATTERN, |name| captures[usize::from(name == "b")].1.to_owned());
            prop_assert_eq!(&filled, &text);
        }
    }
}
