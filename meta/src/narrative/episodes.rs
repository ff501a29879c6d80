//! Groups the events of one repair, fault or round of snapshots, even if other events come between them.
//!
//! An episode takes the place of its first event. It takes in no event that this would move ahead of an earlier event
//! about the same object, so the rows keep the order in which things happened to each volume, segment and server.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{rpc, units::counted};

use super::{
    phrases,
    sentence::{self, Parsed},
};
use crate::state::rows::EventKind;

/// A longer pause ends an episode. The summary of a burst has one time for up to a minute of changes.
const PAUSE_MS_MAX: u64 = 120_000;
/// Only a replication lasts longer, so that an old row does not hide recent activity.
const DURATION_MS_MAX: u64 = 600_000;

/// Events that share a sentence.
#[derive(Default)]
struct Episode<'a> {
    events: Vec<Parsed<'a>>,
    subjects: BTreeSet<&'a str>,
    /// The time of the last event or later step.
    active_ms: u64,
    /// The later steps of a replication, whose `events` are those that added the replicas.
    caught_up: u64,
    retired: u64,
}

impl Episode<'_> {
    fn is_open_at(&self, time_ms: u64) -> bool {
        self.active_ms.abs_diff(time_ms) <= PAUSE_MS_MAX
    }

    /// The time from the first event to `time_ms`.
    fn age_at(&self, time_ms: u64) -> u64 {
        time_ms.saturating_sub(self.events[0].event.time_ms)
    }

    /// The replicas that a replication has added. A second attempt on the same server does not count.
    fn replicas(&self) -> u64 {
        let mut seen = BTreeSet::new();
        let distinct = self.events.iter().filter(|one| {
            one.burst.is_some() || seen.insert((&one.event.subject, one.capture("servers")))
        });
        distinct.map(Parsed::changes).sum()
    }

    fn message(&self) -> String {
        let started = self.replicas();
        let phrase = self.events[0].phrase;
        let (phrase, remark) = match (self.caught_up, self.retired) {
            (0, _) => (phrase, String::new()),
            (done, _) if done < started => (phrase, format!(", with {done} of {started} complete")),
            (_, 0) => (phrases::REPLICATED, String::new()),
            (_, old) => {
                (phrases::REPLICATED, format!(", and retired {}", counted(old, "old replica")))
            }
        };
        let duration = match self.age_at(self.active_ms) {
            ..1_000 => String::new(),
            ms => format!(" within {}", sentence::elapsed(ms)),
        };
        sentence::write(phrase, &self.events, &format!("{duration}{remark}"))
    }

    fn to_event(&self) -> rpc::Event {
        let mut first = self.events[0].event.clone();
        if self.events.iter().any(|other| other.event.actor != first.actor) {
            "several".clone_into(&mut first.actor);
        }
        rpc::Event { message: self.message(), ..first }
    }
}

/// The episodes so far. The other fields hold indexes into `all`.
#[derive(Default)]
struct Episodes<'a> {
    all: Vec<Episode<'a>>,
    by_topic: BTreeMap<Vec<&'a str>, usize>,
    /// The latest episode about each subject.
    by_subject: BTreeMap<&'a str, usize>,
    /// The latest replication of each segment.
    by_segment: BTreeMap<&'a str, usize>,
    /// The latest replication. It takes the steps whose segment is hidden in the summary of a burst.
    replication: Option<usize>,
}

impl<'a> Episodes<'a> {
    /// Counts an event that is a later step of a replication. Returns false for any other event.
    fn add_step(&mut self, step: &Parsed<'a>) -> bool {
        let rpc::Event { kind, reason, subject, time_ms, .. } = step.event;
        let own = self.by_segment.get(subject.as_str()).copied();
        let Some(index) = own.or(self.replication) else { return false };
        let episode = &mut self.all[index];
        let is_open = episode.is_open_at(*time_ms);
        let is_related = || {
            own.is_some()
                || is_open && episode.events.iter().chain([step]).any(|one| one.burst.is_some())
        };
        let is_replaced = kind == EventKind::CopyRetired.name() && reason == phrases::REPLACED;
        // Copying a segment can take longer than any pause, so the promotion may come after it.
        if kind == EventKind::MemberPromoted.name() && is_related() {
            episode.caught_up += step.changes();
        } else if is_replaced && is_open && episode.caught_up > 0 && is_related() {
            episode.retired += step.changes();
        } else {
            return false;
        }
        episode.active_ms = episode.active_ms.max(*time_ms);
        true
    }

    fn add(&mut self, parsed: Parsed<'a>) {
        let rpc::Event { kind, subject, time_ms, .. } = parsed.event;
        // A forced recovery can lose writes, so its segment must stay visible.
        let topic = parsed.topic().filter(|_| kind != EventKind::SetForced.name());
        let latest = topic.as_ref().and_then(|topic| self.by_topic.get(topic)).copied();
        let is_replication = kind == EventKind::LearnerAdded.name();
        let continued = latest.filter(|&index| {
            let episode = &self.all[index];
            // One repair can add several replicas to a segment. Any other repetition is a new occurrence.
            let may_repeat = parsed.burst.is_some() || is_replication;
            // Separate snapshots with one name must not read as a consistent group.
            let is_separate = kind == EventKind::SnapshotChanged.name()
                && episode.active_ms != *time_ms
                && !subject.contains("@auto-");
            let keeps_order =
                parsed.objects().all(|object| self.by_subject.get(object) <= Some(&index));
            episode.is_open_at(*time_ms)
                && (is_replication || keeps_order && episode.age_at(*time_ms) <= DURATION_MS_MAX)
                && !is_separate
                && (may_repeat || !episode.subjects.contains(subject.as_str()))
        });
        let index = continued.unwrap_or_else(|| {
            self.all.push(Episode::default());
            self.all.len() - 1
        });
        self.by_topic.extend(topic.map(|topic| (topic, index)));
        if parsed.burst.is_none() {
            let latest = self.by_subject.entry(subject).or_default();
            *latest = index.max(*latest);
        }
        if is_replication {
            self.replication = Some(index);
            if parsed.burst.is_none() {
                self.by_segment.insert(subject, index);
            }
        }
        let episode = &mut self.all[index];
        episode.active_ms = episode.active_ms.max(*time_ms);
        episode.subjects.insert(subject);
        episode.events.push(parsed);
    }
}

/// Moves each summary back to where its burst began, which is after the last event of the same kind and reason. The
/// trail has a summary at the end of its burst, and so after the later steps of the changes that it counts.
fn in_order_of_onset(events: &[rpc::Event]) -> impl Iterator<Item = Parsed<'_>> {
    let mut last_similar = BTreeMap::new();
    let mut ordered = Vec::new();
    for (position, event) in events.iter().enumerate() {
        let parsed = Parsed::new(event);
        let onset = last_similar.entry((&event.kind, &event.reason)).or_insert(position);
        if parsed.burst.is_none() {
            *onset = position;
        }
        ordered.push((*onset, parsed));
    }
    ordered.sort_by_key(|&(onset, _)| onset);
    ordered.into_iter().map(|(_, parsed)| parsed)
}

/// Returns the first event of each episode, with a `message` that describes all of it. Both lists are oldest first.
pub fn combine(events: &[rpc::Event]) -> Vec<rpc::Event> {
    combine_matching(events, |_| true)
}

/// Like [`combine`], but keeps an episode only if it or one of its events `matches`: a message names few volumes.
pub(crate) fn combine_matching(
    events: &[rpc::Event],
    matches: impl Fn(&rpc::Event) -> bool,
) -> Vec<rpc::Event> {
    let mut episodes = Episodes::default();
    for parsed in in_order_of_onset(events) {
        if !episodes.add_step(&parsed) {
            episodes.add(parsed);
        }
    }
    let matching = episodes.all.iter().filter_map(|episode| {
        let combined = episode.to_event();
        let is_match = matches(&combined) || episode.events.iter().any(|one| matches(one.event));
        is_match.then_some(combined)
    });
    matching.collect()
}
