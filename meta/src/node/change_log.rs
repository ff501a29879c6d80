//! Logs changes of the cluster's state. The leader compares the state with what it last logged, so the number
//! of lines is bounded however fast the state changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tidewater_proto::{health::LISTED_MAX, ids::ServerId};

use super::metrics::MetaMetrics;
use crate::{
    consensus::Consensus,
    diagnosis::Finding,
    fleet::{Liveness, Statuses},
    leader::health::Reviewer,
    reports::Fleet,
    state::rows::EventRow,
};

const TICK: Duration = Duration::from_secs(1);
/// Ticks between two lines about segment health.
const SEGMENTS_EVERY: u32 = 5;
/// Lines per tick for one kind of change. One more line counts the rest.
const LINES_MAX: usize = 3;

/// What has been logged so far.
#[derive(Default)]
struct Logged {
    leader: Option<u64>,
    /// Number of the last audit event.
    event: u64,
    down: BTreeSet<ServerId>,
    /// Degraded and inactive segments.
    segments: (u64, u64),
    ticks_since_segments: u32,
    /// Messages by code and subject.
    warnings: BTreeMap<(&'static str, String), String>,
}

pub(super) async fn run(consensus: &Consensus, fleet: &Fleet, reviewer: &Reviewer) {
    let mut logged = Logged { event: last_event(consensus), ..Logged::default() };
    loop {
        tokio::time::sleep(TICK).await;
        let metrics = MetaMetrics::of(consensus, fleet);
        if std::mem::replace(&mut logged.leader, metrics.leader) != metrics.leader {
            if let Some(leader) = metrics.leader {
                tracing::info!(leader, term = metrics.term, "meta leader changed");
            } else {
                tracing::warn!(term = metrics.term, "no meta leader");
            }
        }
        if metrics.is_leader {
            logged.servers(consensus, fleet);
            logged.events(consensus);
            logged.segments(&metrics);
            logged.warnings(reviewer);
        } else {
            logged =
                Logged { leader: logged.leader, event: last_event(consensus), ..Logged::default() };
        }
    }
}

fn last_event(consensus: &Consensus) -> u64 {
    consensus.view().state.events.iter().next_back().map_or(0, |(&number, _)| number)
}

fn names<'a>(servers: impl Iterator<Item = &'a ServerId>) -> Option<String> {
    let names: Vec<_> = servers.map(ToString::to_string).collect();
    (!names.is_empty()).then(|| names.join(","))
}

impl Logged {
    fn servers(&mut self, consensus: &Consensus, fleet: &Fleet) {
        let all =
            Statuses::of_all(&consensus.view().state, &fleet.overview().detector, consensus.now());
        let down =
            all.iter().filter(|(_, status)| matches!(status.liveness, Liveness::Dead { .. }));
        let down: BTreeSet<_> = down.map(|(id, _)| id).collect();
        if let Some(servers) = names(down.difference(&self.down)) {
            tracing::warn!(%servers, "chunkservers are down");
        }
        if let Some(servers) = names(self.down.difference(&down).filter(|s| all.0.contains_key(s)))
        {
            tracing::info!(%servers, "chunkservers are up");
        }
        self.down = down;
    }

    fn events(&mut self, consensus: &Consensus) {
        let lines = {
            let view = consensus.view();
            let newest_first = view.state.events.iter().rev();
            let new: Vec<_> =
                newest_first.take_while(|(number, _)| **number > self.event).collect();
            self.event = new.first().map_or(self.event, |(number, _)| **number);
            describe(new.into_iter().rev().map(|(_, row)| row))
        };
        for line in lines {
            tracing::info!("{line}");
        }
    }

    fn segments(&mut self, metrics: &MetaMetrics) {
        let degraded = metrics.segments_degraded;
        let inactive = metrics.segments_inactive;
        self.ticks_since_segments = self.ticks_since_segments.saturating_add(1);
        if self.segments == (degraded, inactive) || self.ticks_since_segments < SEGMENTS_EVERY {
            return;
        }
        self.segments = (degraded, inactive);
        self.ticks_since_segments = 0;
        if self.segments == (0, 0) {
            tracing::info!(segments = metrics.segments, "all segments are healthy");
        } else {
            tracing::warn!(degraded, inactive, placed = metrics.segments, "segments need repair");
        }
    }

    fn warnings(&mut self, reviewer: &Reviewer) {
        let mut current = BTreeMap::new();
        for (finding, problems) in reviewer.raised() {
            // Raft already logs its failures to reach a meta node.
            if finding == Finding::MetaNodeDown {
                continue;
            }
            for (subject, message) in problems.iter().take(LISTED_MAX).cloned() {
                current.insert((finding.code(), subject), message);
            }
        }
        let mut raised = current.iter().filter(|(key, _)| !self.warnings.contains_key(key));
        for ((code, subject), detail) in raised.by_ref().take(LINES_MAX) {
            tracing::warn!(%code, ?subject, ?detail, "health warning raised");
        }
        if let more @ 1.. = raised.count() {
            tracing::warn!(more, "further health warnings raised; see `tidewater health`");
        }
        let gone = self.warnings.keys().filter(|key| !current.contains_key(key));
        for code in gone.map(|(code, _)| code).collect::<BTreeSet<_>>() {
            let remaining = current.keys().filter(|(other, _)| other == code).count();
            tracing::info!(%code, remaining, "health warning cleared");
        }
        self.warnings = current;
    }
}

/// The log lines for a run of audit events. Texts are quoted, because clients choose some of them.
fn describe<'a>(events: impl Iterator<Item = &'a EventRow>) -> Vec<String> {
    let mut lines = Vec::new();
    let mut counts = BTreeMap::<_, (usize, u64)>::new();
    for EventRow { kind, actor, reason, subject, detail, summarised, .. } in events {
        let (shown, omitted) = counts.entry(kind.name()).or_default();
        if *shown == LINES_MAX {
            *omitted += (*summarised).max(1);
            continue;
        }
        *shown += 1;
        let fields = [("detail", detail), ("actor", actor), ("reason", reason)].into_iter();
        let fields = fields.filter(|(_, text)| !text.is_empty());
        let fields: Vec<_> = fields.map(|(name, text)| format!("{name}={text:?}")).collect();
        lines.push(format!("{} {subject:?} {}", kind.name(), fields.join(" ")));
    }
    let omitted = counts.into_iter().filter(|(_, (_, omitted))| *omitted > 0);
    lines.extend(omitted.map(|(kind, (_, omitted))| format!("{kind}: {omitted} more")));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::rows::EventKind;

    #[test]
    fn a_burst_of_events_is_summarised_and_hides_no_other_kind() {
        let event = |kind| EventRow {
            revision: 1,
            time_ms: 0,
            kind,
            actor: "two\nlines".to_owned(),
            reason: String::new(),
            subject: "v".to_owned(),
            detail: String::new(),
            summarised: 0,
        };
        let mut events = vec![event(EventKind::MemberRemoved); 10_000];
        events.push(event(EventKind::VolumeCreated));
        let lines = describe(events.iter());
        let rest = [r#"volume-created "v" actor="two\nlines""#, "member-removed: 9997 more"];
        assert_eq!(lines[LINES_MAX..], rest);
    }
}
