#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Summaries below feature level 6, which are rewritten as their burst grows. They must stay exactly as release 0.4.0
//! stores them (INV-META).

use super::{BURST_EVENTS, BURST_LOOKBACK, Note, SEVERAL, bounded};
use crate::state::{
    apply::{Step, old_logs},
    rows::EventKind,
    trail::BURST_MS,
};

pub(super) fn segment_event(step: &mut Step<'_>, kind: EventKind, note: Note<'_>) {
    if !old_logs::summarises_events(step.state) {
        return step.event(kind, note);
    }
    let recent = step.state.events.iter().rev().take(BURST_LOOKBACK);
    let burst = recent
        .take_while(|(_, row)| row.time_ms.abs_diff(step.now_ms) < BURST_MS)
        .filter(|(_, row)| row.kind == kind && row.reason == note.reason)
        .enumerate()
        .find(|(seen, (_, row))| row.summarised > 0 || seen + 1 == BURST_EVENTS)
        .map(|(_, (&number, row))| (number, row.clone()));
    let Some((number, mut row)) = burst else { return step.event(kind, note) };
    let detail = format!("summary of a burst; latest {}: {}", note.subject, note.detail);
    if row.summarised == 0 {
        return step.append(step.event_row(kind, Note { detail, ..note }, 1));
    }
    row.summarised += 1;
    row.subject = format!("{} segments", row.summarised);
    row.detail = bounded(detail);
    if row.actor != note.actor {
        SEVERAL.clone_into(&mut row.actor);
    }
    step.state.events.insert(number, row);
}

pub(super) fn policy_event(step: &mut Step<'_>, policy: &str, verb: &str) {
    let kind = EventKind::PolicyRan;
    let recent = step.state.events.iter().rev().take(BURST_LOOKBACK);
    let open = recent
        .take_while(|(_, row)| row.time_ms.abs_diff(step.now_ms) < BURST_MS)
        .find(|(_, row)| row.kind == kind && row.subject == policy && row.detail.starts_with(verb))
        .map(|(&number, _)| number);
    if let Some(row) = open.and_then(|number| step.state.events.get_mut(&number)) {
        row.summarised += 1;
        row.detail = format!("{verb} {} snapshots", row.summarised);
    } else {
        let note = Note::by("schedule", policy, format!("{verb} 1 snapshot"));
        step.append(step.event_row(kind, note, 1));
    }
}
