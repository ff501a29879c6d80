#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Counts the changes of a burst outside the trail, and appends their summary when the burst ends. No event is ever
//! rewritten.

use std::collections::BTreeMap;

use tidewater_proto::{ids::ServerId, units::counted};

use super::{BURST_EVENTS, BURST_LOOKBACK, Note, SEVERAL, bounded};
use crate::state::{
    ClusterState,
    apply::Step,
    outcome::Applied,
    rows::{EventKind, EventRow},
    trail::{BURST_MS, Burst},
};

/// The pause that normally ends a burst.
pub(super) const PAUSE_MS: u64 = 5_000;

pub(super) fn segment_event(
    step: &mut Step<'_>,
    kind: EventKind,
    server: Option<ServerId>,
    note: Note<'_>,
) {
    let key = format!("{} {}", kind.name(), note.reason);
    let place = server.map(|server| server.to_string());
    let is_similar = |row: &EventRow| row.kind == kind && row.reason == note.reason;
    let (count, place) = match step.state.monitoring.trail.bursts.get(&key) {
        Some(open) if open.place == place => (open.summary.summarised + 1, place),
        Some(open) => (open.summary.summarised + 1, Some("several servers".to_owned())),
        None if count_recent(step, is_similar) >= BURST_EVENTS => (1, place),
        None => {
            let detail = with_place(place.as_deref(), &note.detail);
            return step.event(kind, Note { detail, ..note });
        }
    };
    let latest = with_place(place.as_deref(), &note.detail);
    let detail = format!("summary of a burst; latest {}: {latest}", note.subject);
    let note = Note { subject: counted(count, "segment"), detail, ..note };
    let summary = step.event_row(kind, note, count);
    store(step, key, Burst { summary, place, began_ms: step.now_ms, pause_ms: PAUSE_MS });
}

pub(super) fn policy_event(step: &mut Step<'_>, policy: &str, verb: &str) {
    let kind = EventKind::PolicyRan;
    let key = format!("{} {verb} {policy}", kind.name());
    let is_similar =
        |row: &EventRow| row.kind == kind && row.subject == policy && row.detail.starts_with(verb);
    let (count, pause_ms) = match step.state.monitoring.trail.bursts.get(&key) {
        Some(open) => (open.summary.summarised + 1, open.pause_ms),
        // A policy that runs more often than once a minute gets no event for each round.
        None if count_recent(step, is_similar) > 0 => (1, BURST_MS),
        None => (1, PAUSE_MS),
    };
    let note = Note::by("schedule", policy, format!("{verb} {}", counted(count, "snapshot")));
    let summary = step.event_row(kind, note, count);
    store(step, key, Burst { summary, place: None, began_ms: step.now_ms, pause_ms });
}

fn with_place(place: Option<&str>, detail: &str) -> String {
    place.map_or_else(|| detail.to_owned(), |place| format!("on {place}: {detail}"))
}

fn count_recent(step: &Step<'_>, is_similar: impl Fn(&EventRow) -> bool) -> usize {
    let newest = step.state.events.iter().rev().take(BURST_LOOKBACK).map(|(_, row)| row);
    newest.filter(|row| row.time_ms.abs_diff(step.now_ms) < BURST_MS && is_similar(row)).count()
}

/// Begins `burst`, or continues the open burst that has its key.
fn store(step: &mut Step<'_>, key: String, mut burst: Burst) {
    let bursts = &mut step.state.monitoring.trail.bursts;
    if let Some(open) = bursts.get(&key) {
        burst.began_ms = open.began_ms;
        if open.summary.actor != burst.summary.actor {
            SEVERAL.clone_into(&mut burst.summary.actor);
        }
    }
    bursts.insert(key, burst);
}

/// Appends the summaries of the bursts that have ended, in the order of their last changes.
pub(in crate::state::apply) fn end(step: &mut Step<'_>) -> Applied {
    let now_ms = step.now_ms;
    let bursts = &mut step.state.monitoring.trail.bursts;
    let ended = bursts.values().filter(|burst| burst.has_ended(now_ms));
    let mut summaries: Vec<_> = ended.map(|burst| burst.summary.clone()).collect();
    if summaries.is_empty() {
        return Applied::Unchanged;
    }
    bursts.retain(|burst| !burst.has_ended(now_ms));
    summaries.sort_by_key(|summary| summary.revision);
    for summary in summaries {
        // A reader continues after the last revision that it has seen, so it would miss an earlier one.
        step.append(EventRow { revision: step.revision.0, ..summary });
    }
    Applied::Done
}

/// The summaries of the open bursts, by key.
pub(super) fn summaries(state: &ClusterState) -> BTreeMap<String, EventRow> {
    let bursts = state.monitoring.trail.bursts.iter();
    bursts.map(|(key, burst)| (key.clone(), burst.summary.clone())).collect()
}

/// Records `actor` as the cause of the changes that have been counted since `before`.
pub(super) fn attribute(
    state: &mut ClusterState,
    before: &BTreeMap<String, EventRow>,
    actor: &str,
) {
    let actor = bounded(actor.to_owned());
    for (key, summary) in summaries(state) {
        let cause = match before.get(&key) {
            Some(earlier) if *earlier == summary => continue,
            Some(earlier) if earlier.actor != actor => SEVERAL,
            _ => actor.as_str(),
        };
        if let Some(burst) = state.monitoring.trail.bursts.get_mut(&key) {
            cause.clone_into(&mut burst.summary.actor);
        }
    }
}
