#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The audit trail: who changed what and why.

use super::{Step, apply, old_logs};
use crate::state::{
    command::{Command, Proposal},
    outcome::{Applied, Outcome},
    rows::{EventKind, EventRow},
};

/// Events kept; older ones are dropped.
pub(crate) const EVENTS_MAX: usize = 10_000;
/// Maximum length of each text field of an event.
const TEXT_BYTES_MAX: usize = 1024;
/// Segment events of one kind and reason that are recorded singly within [`BURST_MS`].
const BURST_EVENTS: usize = 64;
const BURST_MS: u64 = 60_000;
/// Number of recent events searched for a burst.
const BURST_LOOKBACK: usize = 1_024;

/// The text fields of an event. They are part of the state hash, so rewording a text produced by `apply`
/// makes the hash differ between versions that apply the same entry (INV-META).
pub(super) struct Note<'a> {
    pub(super) actor: &'a str,
    pub(super) reason: &'a str,
    pub(super) subject: String,
    pub(super) detail: String,
}

impl<'a> Note<'a> {
    /// A note without a reason.
    pub(super) fn by(
        actor: &'a str,
        subject: impl Into<String>,
        detail: impl Into<String>,
    ) -> Self {
        Self { actor, reason: "", subject: subject.into(), detail: detail.into() }
    }
}

impl Step<'_> {
    pub(super) fn event(&mut self, kind: EventKind, note: Note<'_>) {
        self.append_event(kind, note, 0);
    }

    /// Records a change to one segment. A summary event counts the rest of a burst, so
    /// that one server failure cannot displace the whole trail. Forced recoveries are never summarised.
    pub(super) fn segment_event(&mut self, kind: EventKind, note: Note<'_>) {
        if kind == EventKind::SetForced || !old_logs::summarises_events(self.state) {
            return self.event(kind, note);
        }
        let recent = self.state.events.iter().rev().take(BURST_LOOKBACK);
        let burst = recent
            .take_while(|(_, row)| row.time_ms.abs_diff(self.now_ms) < BURST_MS)
            .filter(|(_, row)| row.kind == kind && row.reason == note.reason)
            .enumerate()
            .find(|(seen, (_, row))| row.summarised > 0 || seen + 1 == BURST_EVENTS)
            .map(|(_, (&number, row))| (number, row.clone()));
        let Some((number, mut row)) = burst else { return self.event(kind, note) };
        let detail = format!("summary of a burst; latest {}: {}", note.subject, note.detail);
        if row.summarised == 0 {
            return self.append_event(kind, Note { detail, ..note }, 1);
        }
        row.summarised += 1;
        row.subject = format!("{} segments", row.summarised);
        row.detail = bounded(detail);
        if row.actor != note.actor {
            "several".clone_into(&mut row.actor);
        }
        self.state.events.insert(number, row);
    }

    /// Counts a snapshot that `policy` has created or expired. One event serves a minute, because an event for each
    /// snapshot of many volumes would displace the whole trail within hours.
    pub(super) fn policy_event(&mut self, policy: &str, verb: &str) {
        let kind = EventKind::PolicyRan;
        let recent = self.state.events.iter().rev().take(BURST_LOOKBACK);
        let open = recent
            .take_while(|(_, row)| row.time_ms.abs_diff(self.now_ms) < BURST_MS)
            .find(|(_, row)| {
                row.kind == kind && row.subject == policy && row.detail.starts_with(verb)
            })
            .map(|(&number, _)| number);
        if let Some(row) = open.and_then(|number| self.state.events.get_mut(&number)) {
            row.summarised += 1;
            row.detail = format!("{verb} {} snapshots", row.summarised);
        } else {
            self.append_event(kind, Note::by("schedule", policy, format!("{verb} 1 snapshot")), 1);
        }
    }

    fn append_event(&mut self, kind: EventKind, note: Note<'_>, summarised: u64) {
        let number = self.draw(|c| &mut c.event);
        let row = EventRow {
            revision: self.revision.0,
            time_ms: self.now_ms,
            kind,
            actor: bounded(note.actor.to_owned()),
            reason: bounded(note.reason.to_owned()),
            subject: bounded(note.subject),
            detail: bounded(note.detail),
            summarised,
        };
        self.state.events.insert(number, row);
        while self.state.events.len() > EVENTS_MAX {
            let oldest = self.state.events.iter().next().map(|(&number, _)| number);
            oldest.and_then(|number| self.state.events.remove(&number));
        }
    }
}

/// Applies `command` and records `actor` in its events, in place of any name that the request supplied.
pub(super) fn attribute(step: &mut Step<'_>, actor: &str, command: &Command) -> Outcome {
    let first = step.state.events.iter().next_back().map_or(0, |(&number, _)| number + 1);
    let proposal = Proposal { now_ms: step.now_ms, command: command.clone() };
    let outcome = apply(step.state, step.revision, &proposal);
    let added: Vec<_> = step.state.events.range(first..).map(|(&number, _)| number).collect();
    for number in added {
        if let Some(row) = step.state.events.get_mut(&number) {
            row.actor = bounded(actor.to_owned());
        }
    }
    outcome
}

pub(super) fn console_action(
    step: &mut Step<'_>,
    actor: &str,
    subject: &str,
    command: &str,
) -> Applied {
    step.event(EventKind::ConsoleAction, Note::by(actor, subject, command));
    Applied::Done
}

fn bounded(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
    text
}
