//! Writes the sentence for one event, or for several that differ only in their subjects and servers.

use std::{collections::BTreeSet, time::Duration};

use tidewater_proto::{
    rpc,
    units::{ByteSize, Span, counted},
};

use super::{
    pattern::{self, Captures},
    phrases,
};

/// The volumes or servers that a sentence names. It counts the others.
const NAMED_MAX: usize = 5;
/// For an event of a later release.
const UNKNOWN: &str = "Recorded {kind} for {name}: {detail}";

/// An event with its stored texts taken apart.
pub(super) struct Parsed<'a> {
    pub(super) event: &'a rpc::Event,
    pub(super) phrase: &'static str,
    captures: Captures<'a>,
    pub(super) is_about_segment: bool,
    /// If the event summarises a burst, the number of changes in it.
    pub(super) burst: Option<u32>,
}

impl<'a> Parsed<'a> {
    pub(super) fn new(event: &'a rpc::Event) -> Self {
        let is_about_segment = phrases::is_about_segment(&event.kind, &event.reason);
        let count = event.subject.split_once(" segment").filter(|_| is_about_segment);
        let burst = count.and_then(|(count, _)| count.parse().ok());
        let summary = pattern::parse("summary of a burst; latest {}: {detail}", &event.detail);
        let detail = summary.map_or(event.detail.as_str(), |captures| captures[1].1);
        let (phrase, captures) = phrases::find(&event.kind, &event.reason, detail)
            .unwrap_or_else(|| (UNKNOWN, vec![("kind", &event.kind), ("detail", detail)]));
        Self { event, phrase, captures, is_about_segment, burst }
    }

    /// The number of changes that the event stands for.
    pub(super) fn changes(&self) -> u64 {
        self.burst.map_or(1, u64::from)
    }

    /// The texts that events must have in common to share a sentence, or `None` if this one stands alone.
    pub(super) fn topic(&self) -> Option<Vec<&'a str>> {
        let plurals = ["{segments}", "{snapshots}", "{volumes}"];
        if !plurals.iter().any(|plural| self.phrase.contains(plural)) {
            return None;
        }
        // Each segment's primary reports its own part of the same fault.
        let actor = if self.is_about_segment { "" } else { &self.event.actor };
        let mut topic = vec![self.phrase, &self.event.reason, actor];
        topic.extend(self.snapshot().map(|(_, name)| name));
        let shown = self.captures.iter().filter(|(name, _)| !matches!(*name, "" | "servers"));
        topic.extend(shown.map(|&(_, value)| value));
        Some(topic)
    }

    pub(super) fn capture(&self, name: &str) -> &'a str {
        self.captures.iter().find(|(own, _)| *own == name).map_or("", |&(_, value)| value)
    }

    /// The event's subject, and the volume and the server to which that subject belongs.
    pub(super) fn objects(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let volume = self.snapshot().map_or(self.event.volume.as_str(), |(volume, _)| volume);
        let objects = [self.event.subject.as_str(), volume, self.capture("server")];
        objects.into_iter().filter(|object| !object.is_empty())
    }

    /// The names of the volume and of the snapshot.
    fn snapshot(&self) -> Option<(&'a str, &'a str)> {
        self.event.subject.rsplit_once('@').filter(|_| self.phrase.contains("{snapshots}"))
    }

    /// The volume's quoted name, or else its id. The summary of a burst has neither.
    fn volume(&self) -> Option<String> {
        let rpc::Event { subject, volume, .. } = self.event;
        if !self.is_about_segment {
            let name = self.snapshot().map_or(subject.as_str(), |(volume, _)| volume);
            Some(format!("{name:?}"))
        } else if volume.is_empty() {
            subject.split_once('.').map(|(id, _)| id.to_owned())
        } else {
            Some(format!("{volume:?}"))
        }
    }
}

/// The sentence for one event. Names are quoted, so that they cannot be taken for the ids of servers.
pub fn describe(event: &rpc::Event) -> String {
    let parsed = Parsed::new(event);
    write(parsed.phrase, &[parsed], "")
}

/// `events` must not be empty, and must have the same topic. `remark` ends the sentence.
pub(super) fn write(phrase: &str, events: &[Parsed<'_>], remark: &str) -> String {
    let first = &events[0];
    let rpc::Event { kind, subject, reason, .. } = first.event;
    let text = pattern::fill(phrase, |placeholder| match placeholder {
        "subject" => subject.clone(),
        "name" => format!("{subject:?}"),
        "reason" => reason.clone(),
        "segments" | "volumes" if first.is_about_segment => segments(events),
        "volumes" => volumes(events),
        "snapshots" => match first.snapshot() {
            Some((_, name)) => format!("snapshot {name:?} of {}", volumes(events)),
            None => format!("a snapshot of {}", volumes(events)),
        },
        "servers" => {
            let servers = events.iter().flat_map(|event| event.capture("servers").split(' '));
            let named = list(&servers.map(str::to_owned).collect());
            // A summary has only the servers of its latest change.
            let is_partial = events.iter().any(|event| event.changes() > 1);
            if is_partial { format!("servers including {named}") } else { named }
        }
        name => with_unit(name, first.capture(name)),
    });
    match phrases::reason(kind, reason).filter(|_| !phrase.contains("{reason}")) {
        Some(reason) => format!("{text}{remark}: {reason}."),
        None => format!("{text}{remark}."),
    }
}

fn with_unit(placeholder: &str, value: &str) -> String {
    match (placeholder, value.parse()) {
        ("size", Ok(bytes)) => ByteSize(bytes).to_string(),
        ("span", Ok(ms)) => Span(Duration::from_millis(ms)).to_string(),
        ("elapsed", Ok(ms)) => elapsed(ms),
        ("replicas" | "devices" | "hosts" | "certificates", Ok(count)) => {
            counted(count, placeholder.trim_end_matches('s'))
        }
        ("instance", _) => format!("{value:?}"),
        _ => value.to_owned(),
    }
}

/// A measured duration, rounded up to seconds or, if it is long, to minutes.
pub(super) fn elapsed(ms: u64) -> String {
    let unit_ms = if ms > 600_000 { 60_000 } else { 1_000 };
    Span(Duration::from_millis(ms.max(1).div_ceil(unit_ms).saturating_mul(unit_ms))).to_string()
}

fn segments(events: &[Parsed<'_>]) -> String {
    let singles = events.iter().filter(|one| one.burst.is_none());
    let named: BTreeSet<_> = singles.map(|one| &one.event.subject).collect();
    let unnamed: u64 = events.iter().filter_map(|one| one.burst).map(u64::from).sum();
    let total = counted(named.len() as u64 + unnamed, "segment");
    match named.first().and_then(|id| id.split_once('.')) {
        None => total,
        Some(_) if unnamed > 0 => {
            format!("{total} (at least {} of {})", named.len(), volumes(events))
        }
        Some((_, index)) if named.len() == 1 => format!("segment {index} of {}", volumes(events)),
        Some(_) => format!("{total} of {}", volumes(events)),
    }
}

fn volumes(events: &[Parsed<'_>]) -> String {
    let names: BTreeSet<_> = events.iter().filter_map(Parsed::volume).collect();
    match names.len() {
        1 => format!("volume {}", list(&names)),
        2..=NAMED_MAX => format!("volumes {}", list(&names)),
        count => format!("{count} volumes ({})", list(&names)),
    }
}

fn list(items: &BTreeSet<String>) -> String {
    let mut named: Vec<_> = items.iter().take(NAMED_MAX).cloned().collect();
    let last = match items.len() - named.len() {
        0 => named.pop().unwrap_or_default(),
        others => format!("{others} more"),
    };
    if named.is_empty() { last } else { format!("{} and {last}", named.join(", ")) }
}
