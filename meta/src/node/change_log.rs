//! Logs changes of the cluster's state. The leader compares the state with what it last logged, so the number
//! of lines is bounded however fast the state changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tidewater_proto::{
    health::LISTED_MAX,
    ids::{MetaId, ServerId},
    units::counted,
};

use super::metrics::MetaMetrics;
use crate::{
    consensus::Consensus,
    diagnosis::Finding,
    fleet::{Liveness, Statuses},
    leader::health::Reviewer,
    narrative::{self, VolumeNames},
    reports::Fleet,
    state::{
        ClusterState,
        rows::{EventKind, EventRow},
    },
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
                let leader = readable(&consensus.view().state, &MetaId(leader).to_string());
                tracing::info!(%leader, term = metrics.term, "meta leader changed");
            } else {
                tracing::warn!(term = metrics.term, "no meta leader");
            }
        }
        if metrics.is_leader {
            logged.servers(consensus, fleet);
            logged.events(consensus);
            logged.segments(&metrics);
            logged.warnings(consensus, reviewer);
        } else {
            logged =
                Logged { leader: logged.leader, event: last_event(consensus), ..Logged::default() };
        }
    }
}

fn last_event(consensus: &Consensus) -> u64 {
    consensus.view().state.events.iter().next_back().map_or(0, |(&number, _)| number)
}

/// Adds hosts to the ids in `text`, and escapes its control characters, because clients choose parts of it.
fn readable(state: &ClusterState, text: &str) -> String {
    let escape = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.into() };
    narrative::with_hosts(text, |id| state.host_of(id)).chars().map(escape).collect()
}

fn names<'a>(consensus: &Consensus, servers: impl Iterator<Item = &'a ServerId>) -> Option<String> {
    let names: Vec<_> = servers.map(ToString::to_string).collect();
    (!names.is_empty()).then(|| readable(&consensus.view().state, &names.join(",")))
}

impl Logged {
    fn servers(&mut self, consensus: &Consensus, fleet: &Fleet) {
        let all =
            Statuses::of_all(&consensus.view().state, &fleet.overview().detector, consensus.now());
        let is_starting = |id| fleet.overview().detector.heartbeats.is_starting(id);
        let down =
            all.iter().filter(|(_, status)| matches!(status.liveness, Liveness::Dead { .. }));
        // A server counts as dead from its registration until its first heartbeat, which is no news.
        let down = down.map(|(id, _)| id).filter(|&id| self.down.contains(&id) || !is_starting(id));
        let down: BTreeSet<_> = down.collect();
        if let Some(servers) = names(consensus, down.difference(&self.down)) {
            tracing::warn!(%servers, "chunkservers are down");
        }
        if let Some(servers) =
            names(consensus, self.down.difference(&down).filter(|s| all.0.contains_key(s)))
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
            let Some(&(&newest, _)) = new.first() else { return };
            self.event = newest;
            describe(&view.state, new.into_iter().rev().map(|(_, row)| row))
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

    fn warnings(&mut self, consensus: &Consensus, reviewer: &Reviewer) {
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
            let [subject, detail] =
                [subject, detail].map(|text| readable(&consensus.view().state, text));
            tracing::warn!(%code, subject, "health warning raised: {detail}");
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

/// The log lines for a run of audit events: the sentences of `event list`, each followed by its kind and actor.
fn describe<'a>(state: &ClusterState, rows: impl Iterator<Item = &'a EventRow>) -> Vec<String> {
    let names = VolumeNames::new(state);
    // `Logged::servers` reports these changes, also below the feature level that records them.
    let rows = rows.filter(|row| !matches!(row.kind, EventKind::ServerDown | EventKind::ServerUp));
    let events: Vec<_> = rows.map(|row| names.event(row)).collect();
    let mut lines = Vec::new();
    let mut counts = BTreeMap::<_, usize>::new();
    for event in narrative::combine(&events) {
        let count = counts.entry(event.kind.clone()).or_default();
        *count += 1;
        if *count <= LINES_MAX {
            let line = format!("{} event={} actor={}", event.message, event.kind, event.actor);
            lines.push(readable(state, &line));
        }
    }
    for (kind, count) in counts.into_iter().filter(|&(_, count)| count > LINES_MAX) {
        let omitted = counted(count - LINES_MAX, "similar line");
        lines.push(format!("Omitted {omitted}; see `tidewater event list`. event={kind}"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        state::command::{Command, CreateSegment},
        testing::{World, register, segment, volume},
    };

    #[test]
    fn events_are_logged_as_sentences_with_names_and_a_burst_hides_no_other_kind() {
        let mut world = World::new(1);
        let before = world.state.events.len();
        for number in 0..100 {
            world.run(Command::CreateVolume(volume(&format!("db{number}"), 1))).expect("created");
        }
        for index in 0..2 {
            let args = CreateSegment { segment: segment(index), servers: vec![ServerId(1)] };
            world.run(Command::CreateSegment(args)).expect("placed");
        }
        let command = Command::RegisterServer(register(1, 2)).into();
        world.run(Command::By { actor: "two\nlines".to_owned(), command }).expect("restarted");
        let lines = describe(&world.state, world.state.events.values().skip(before));
        let rest = [
            r#"Placed 2 segments of volume "db0" on s1 (host-1). event=segment-placed actor=meta"#,
            r"Chunkserver s1 (host-1) restarted. event=server-restarted actor=two\nlines",
            "Omitted 97 similar lines; see `tidewater event list`. event=volume-created",
        ];
        assert_eq!(lines[LINES_MAX..], rest);
    }
}
