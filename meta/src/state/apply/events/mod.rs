#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The audit trail: who changed what and why.

pub(super) mod bursts;
mod level_5;
#[cfg(test)]
mod tests;

use tidewater_proto::ids::ServerId;

use super::{Step, apply};
use crate::state::{
    command::{Command, Proposal},
    outcome::{Applied, Outcome},
    rows::{EventKind, EventRow},
};

/// Events kept; older ones are dropped.
pub(crate) const EVENTS_MAX: usize = 10_000;
/// Maximum length of each text field of an event.
const TEXT_BYTES_MAX: usize = 1024;
/// Segment events of one kind and reason that are recorded singly within a minute.
const BURST_EVENTS: usize = 64;
/// Number of recent events searched for a burst.
const BURST_LOOKBACK: usize = 1_024;
/// The actor of a summary whose changes had different actors.
const SEVERAL: &str = "several";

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
        self.append(self.event_row(kind, note, 0));
    }

    /// Records a change to one segment, or to its replica on `server`. A summary event counts the rest of a burst, so
    /// that one server failure cannot displace the whole trail. Forced recoveries are never summarised.
    pub(super) fn segment_event(
        &mut self,
        kind: EventKind,
        server: Option<ServerId>,
        note: Note<'_>,
    ) {
        if kind == EventKind::SetForced {
            self.event(kind, note);
        } else if self.state.has_level_6_trail() {
            bursts::segment_event(self, kind, server, note);
        } else {
            level_5::segment_event(self, kind, note);
        }
    }

    /// Counts a snapshot that `policy` has created or expired. An event for each snapshot of many volumes would displace
    /// the whole trail within hours.
    pub(super) fn policy_event(&mut self, policy: &str, verb: &str) {
        if self.state.has_level_6_trail() {
            bursts::policy_event(self, policy, verb);
        } else {
            level_5::policy_event(self, policy, verb);
        }
    }

    fn event_row(&self, kind: EventKind, note: Note<'_>, summarised: u64) -> EventRow {
        EventRow {
            revision: self.revision.0,
            time_ms: self.now_ms,
            kind,
            actor: bounded(note.actor.to_owned()),
            reason: bounded(note.reason.to_owned()),
            subject: bounded(note.subject),
            detail: bounded(note.detail),
            summarised,
        }
    }

    fn append(&mut self, row: EventRow) {
        let number = self.draw(|c| &mut c.event);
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
    let bursts_before = bursts::summaries(step.state);
    let outcome = apply(step.state, step.revision, &proposal);
    bursts::attribute(step.state, &bursts_before, actor);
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
