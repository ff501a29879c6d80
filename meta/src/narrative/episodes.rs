//! Groups the events of one repair, fault or round of snapshots, even if other events come between them.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{rpc, units::counted};

use super::{
    phrases,
    sentence::{self, Parsed},
};
use crate::state::rows::EventKind;

/// A longer pause ends an episode. The summary of a burst has one time for up to a minute of changes.
const PAUSE_MS_MAX: u64 = 120_000;

/// Events that share a sentence.
#[derive(Default)]
struct Episode<'a> {
    events: Vec<Parsed<'a>>,
    subjects: BTreeSet<&'a str>,
    /// The position of the last of `events` in the trail.
    position: usize,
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
        sentence::write(phrase, &self.events, &remark)
    }

    fn to_event(&self) -> rpc::Event {
        let mut latest = self.events[self.events.len() - 1].event.clone();
        if self.events.iter().any(|other| other.event.actor != latest.actor) {
            "several".clone_into(&mut latest.actor);
        }
        rpc::Event { message: self.message(), ..latest }
    }
}

/// The episodes so far. The other fields hold indexes into `all`.
#[derive(Default)]
struct Episodes<'a> {
    all: Vec<Episode<'a>>,
    by_topic: BTreeMap<Vec<&'a str>, usize>,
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
        episode.active_ms = *time_ms;
        true
    }

    fn add(&mut self, position: usize, parsed: Parsed<'a>) {
        let rpc::Event { kind, subject, time_ms, .. } = parsed.event;
        // A forced recovery can lose writes, so its segment must stay visible.
        let topic = parsed.topic().filter(|_| kind != EventKind::SetForced.name());
        let latest = topic.as_ref().and_then(|topic| self.by_topic.get(topic)).copied();
        let continued = latest.filter(|&index| {
            let episode = &self.all[index];
            // One repair can add several replicas to a segment. Any other repetition is a new occurrence.
            let may_repeat = parsed.burst.is_some() || kind == EventKind::LearnerAdded.name();
            // Separate snapshots with one name must not read as a consistent group.
            let is_separate = kind == EventKind::SnapshotChanged.name()
                && episode.active_ms != *time_ms
                && !subject.contains("@auto-");
            episode.is_open_at(*time_ms)
                && !is_separate
                && (may_repeat || !episode.subjects.contains(subject.as_str()))
        });
        let index = continued.unwrap_or_else(|| {
            self.all.push(Episode::default());
            self.all.len() - 1
        });
        self.by_topic.extend(topic.map(|topic| (topic, index)));
        if kind == EventKind::LearnerAdded.name() {
            self.replication = Some(index);
            if parsed.burst.is_none() {
                self.by_segment.insert(subject, index);
            }
        }
        let episode = &mut self.all[index];
        episode.position = position;
        episode.active_ms = *time_ms;
        episode.subjects.insert(subject);
        episode.events.push(parsed);
    }
}

/// Returns one event for each episode, with a `message` that describes all of it. Both lists are oldest first.
pub fn combine(events: &[rpc::Event]) -> Vec<rpc::Event> {
    combine_matching(events, |_| true)
}

/// Like [`combine`], but keeps an episode only if it or one of its events `matches`: a message names few volumes.
pub(crate) fn combine_matching(
    events: &[rpc::Event],
    matches: impl Fn(&rpc::Event) -> bool,
) -> Vec<rpc::Event> {
    let mut episodes = Episodes::default();
    for (position, parsed) in events.iter().map(Parsed::new).enumerate() {
        if !episodes.add_step(&parsed) {
            episodes.add(position, parsed);
        }
    }
    episodes.all.sort_by_key(|episode| episode.position);
    let matching = episodes.all.iter().filter_map(|episode| {
        let combined = episode.to_event();
        let is_match = matches(&combined) || episode.events.iter().any(|one| matches(one.event));
        is_match.then_some(combined)
    });
    matching.collect()
}
