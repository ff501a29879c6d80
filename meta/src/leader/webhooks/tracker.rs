#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Compares the current findings with those that have been announced.

use std::collections::BTreeMap;

use tidewater_proto::{ids::ServerId, rpc, units::counted};

use crate::{
    diagnosis::{Finding, Source, volume_of},
    fleet::Millis,
    state::{
        ClusterState,
        webhooks::{Change, Kind, Topic, bounded},
    },
};

/// How long a finding must last. A failover or a quick restart causes briefer ones.
const RAISE_AFTER: Millis = 5_000;
/// How long a finding must be absent, so that one that flaps is announced once.
const CLEAR_AFTER: Millis = 10_000;
/// The time that a new leader's background tasks get to raise their findings again.
const TASKS_SETTLE: Millis = 120_000;
/// Subjects of one code that are announced one by one. One further notification stands for the rest.
const SUBJECTS_MAX: usize = 10;

/// The state of one leadership term.
pub(super) struct Tracker {
    started: Millis,
    /// Since when each topic has differed from what has been announced.
    differing: BTreeMap<String, Millis>,
}

impl Tracker {
    pub(super) fn new(now: Millis) -> Self {
        Self { started: now, differing: BTreeMap::new() }
    }

    /// Returns the changes that have lasted. They are repeated until the state reflects them.
    pub(super) fn changes(
        &mut self,
        state: &ClusterState,
        groups: &[rpc::FindingGroup],
        now: Millis,
    ) -> Vec<Change> {
        let mut differing = BTreeMap::new();
        let mut changes = Vec::new();
        for &finding in Finding::ALL {
            let group = groups.iter().find(|group| group.code == finding.code());
            let is_from_task = matches!(finding.source(), Source::LeaderTask | Source::NodeTask);
            let may_clear = !is_from_task || now.saturating_sub(self.started) >= TASKS_SETTLE;
            for change in differences(state, finding, group) {
                let (key, delay) = match &change {
                    Change::Raise { topic, .. } => (topic.key(), RAISE_AFTER),
                    Change::Clear { key } if may_clear => (key.clone(), CLEAR_AFTER),
                    Change::Clear { .. } => continue,
                };
                let since = self.differing.get(&key).copied().unwrap_or(now);
                differing.insert(key, since);
                if now.saturating_sub(since) >= delay {
                    changes.push(change);
                }
            }
        }
        self.differing = differing;
        changes
    }
}

/// The changes that would bring the announcements of one code up to date.
fn differences(
    state: &ClusterState,
    finding: Finding,
    group: Option<&rpc::FindingGroup>,
) -> Vec<Change> {
    let summaries = group.map_or(&[][..], |group| &group.summaries);
    let total = group.map_or(0, |group| group.total);
    let is_complete = summaries.iter().map(|summary| summary.count).sum::<u64>() == total;
    let mut current: BTreeMap<_, _> =
        summaries.iter().filter_map(|summary| describe(state, finding, summary)).collect();

    let rest = topic(state, finding, "");
    let all = &state.monitoring.webhooks.announced;
    let mut changes = Vec::new();
    let mut announced = 0;
    for (key, old) in all.range(rest.key()..).take_while(|(_, old)| old.code == rest.code) {
        if old.subject.is_empty() {
            continue;
        }
        announced += 1;
        // A subject may be missing only because the list is truncated.
        if current.remove(&old.subject).is_none() && is_complete {
            changes.push(Change::Clear { key: key.clone() });
        }
    }

    // What remains of `current` is new. While one notification covers it, a long repair causes no further ones.
    if all.contains(&rest.key()) {
        if current.is_empty() && is_complete {
            changes.push(Change::Clear { key: rest.key() });
        }
        return changes;
    }
    let room = SUBJECTS_MAX.saturating_sub(announced);
    let overflows = current.len() > room;
    for (subject, message) in current.into_iter().take(room) {
        changes.push(Change::Raise { topic: topic(state, finding, &subject), message });
    }
    if overflows {
        let message = format!("{} in all; run `tidewater health`", counted(total, "finding"));
        changes.push(Change::Raise { topic: rest, message });
    }
    changes
}

/// The subject and the message. A volume is one subject, whichever of its segments or snapshots comes first.
fn describe(
    state: &ClusterState,
    finding: Finding,
    summary: &rpc::FindingSummary,
) -> Option<(String, String)> {
    let rpc::Finding { subject, message } = summary.first.as_ref()?;
    // The receiver would learn of its own outage only afterwards.
    if finding == Finding::WebhookFailing && subject == Kind::Notifications.name() {
        return None;
    }
    let volume = volume_of(state, subject).filter(|_| finding.subject().names_volume());
    let name = volume.map_or(subject.as_str(), |id| state.volume_name(id));
    let message = match summary.count {
        1 if name == subject => message.clone(),
        1 => format!("{subject}: {message}"),
        count => format!("{subject} and {} more: {message}", count - 1),
    };
    Some((bounded(if name.is_empty() { "cluster" } else { name }), bounded(&message)))
}

fn topic(state: &ClusterState, finding: Finding, subject: &str) -> Topic {
    let host = host_of(state, subject).filter(|_| finding.is_about_processes());
    Topic {
        code: finding.code().to_owned(),
        severity: finding.severity().label().to_owned(),
        subject: subject.to_owned(),
        host: bounded(host.unwrap_or_default()),
    }
}

/// The host of a subject such as `m1`, `s3` or `s3/d0`.
fn host_of<'a>(state: &'a ClusterState, subject: &str) -> Option<&'a str> {
    let (role, id) = subject.split('/').next()?.split_at_checked(1)?;
    match (role, id.parse().ok()?) {
        ("s", id) => Some(&state.servers.get(&ServerId(id))?.topology.host),
        ("m", id) => state.meta_host(id),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, ops::Range};

    use proptest::prelude::*;

    use super::*;
    use crate::{
        diagnosis::Findings,
        state::{
            command::Command,
            webhooks::{Hook, Op, SecretUrl},
        },
        testing::{World, volume},
    };

    struct Leader {
        world: World,
        tracker: Tracker,
        now: Millis,
    }

    impl Leader {
        fn new() -> Self {
            let mut world = World::new(3);
            let hook = Some(Hook { url: SecretUrl::new(String::new()), every_ms: 0 });
            world.run(Command::Webhooks(Op::Set { kind: Kind::Notifications, hook })).expect("set");
            Self { world, tracker: Tracker::new(0), now: 0 }
        }

        /// Reviews once a second while `subjects` have the finding, and returns the new notifications.
        fn observe(&mut self, seconds: u64, finding: Finding, subjects: &[String]) -> Vec<String> {
            let problems: Vec<_> =
                subjects.iter().map(|one| (one.clone(), String::new())).collect();
            let mut findings = Findings::default();
            findings.add_all(&self.world.state, finding, &problems);
            let groups = findings.groups();
            let before = self.world.state.monitoring.webhooks.position().issued;
            for _ in 0..seconds {
                self.now += 1_000;
                let changes = self.tracker.changes(&self.world.state, &groups, self.now);
                self.world.run(Command::Webhooks(Op::Announce(changes))).expect("applied");
            }
            let queued = self.world.state.monitoring.webhooks.queue.range(before + 1..);
            let show =
                |event: &str, topic: &Topic| format!("{event} {} {}", topic.subject, topic.host);
            queued.map(|(_, one)| show(one.event.name(), &one.topic).trim().to_owned()).collect()
        }
    }

    fn servers(ids: Range<u64>) -> Vec<String> {
        ids.map(|id| format!("s{id}")).collect()
    }

    #[test]
    fn only_lasting_changes_are_announced() {
        let mut leader = Leader::new();
        let mut down = |seconds, ids| leader.observe(seconds, Finding::NodeDown, &servers(ids));
        assert_eq!([down(4, 1..2), down(1, 0..0), down(4, 1..2)].concat(), [""; 0]);
        assert_eq!(down(60, 1..2), ["raised s1 host-1"]);
        assert_eq!([down(9, 0..0), down(1, 1..2), down(9, 0..0)].concat(), [""; 0]);
        assert_eq!(down(60, 0..0), ["cleared s1 host-1"]);
    }

    #[test]
    fn a_new_leader_neither_repeats_a_finding_nor_clears_it_before_its_tasks_have_run() {
        let mut leader = Leader::new();
        let mut term = |silent_seconds, subjects: &[String]| {
            leader.tracker = Tracker::new(leader.now);
            let early = leader.observe(silent_seconds, Finding::DrainBlocked, &[]);
            [early, leader.observe(200, Finding::DrainBlocked, subjects)].concat()
        };
        assert_eq!(term(0, &servers(1..2)), ["raised s1 host-1"]);
        assert_eq!(term(100, &servers(1..2)), [""; 0]);
        assert_eq!(term(0, &[]), ["cleared s1 host-1"]);
    }

    #[test]
    fn a_volume_is_one_subject_while_its_segments_are_repaired() {
        let mut leader = Leader::new();
        leader.world.run(Command::CreateVolume(volume("db", 3))).expect("created");
        let mut seen = Vec::new();
        for first in 0..=3 {
            let segments: Vec<_> = (first..3).map(|index| format!("db#{index}")).collect();
            seen.extend(leader.observe(20, Finding::SegmentDegraded, &segments));
        }
        assert_eq!(seen, ["raised db", "cleared db"]);
    }

    #[test]
    fn a_large_outage_and_its_repair_cause_a_bounded_number_of_notifications() {
        let mut leader = Leader::new();
        let mut seen = Vec::new();
        for first in (0..=300).step_by(5) {
            seen.extend(leader.observe(12, Finding::NodeDown, &servers(first..300)));
        }
        assert_eq!(seen.len(), 2 * (SUBJECTS_MAX + 1), "{seen:?}");
        assert_eq!(leader.world.state.monitoring.webhooks.announced.len(), 0);
    }

    proptest! {
        #[test]
        fn announcements_alternate_and_converge_on_the_findings(
            phases in prop::collection::vec((1..15_u64, 0..20_u64, 0..20_u64), 1..8)
        ) {
            let mut leader = Leader::new();
            let mut raised = BTreeSet::new();
            let (_, first, last) = phases[phases.len() - 1];
            for (seconds, from, to) in phases.into_iter().chain([(40, first, last)]) {
                for line in leader.observe(seconds, Finding::NodeDown, &servers(from..to)) {
                    let mut words = line.split(' ');
                    let is_raised = words.next() == Some("raised");
                    let subject = words.next().unwrap_or_default().to_owned();
                    let alternates = if is_raised { raised.insert(subject) } else { raised.remove(&subject) };
                    prop_assert!(alternates && raised.len() <= SUBJECTS_MAX + 1, "{}", line);
                }
            }
            let current: BTreeSet<_> = servers(first..last).into_iter().collect();
            let covers_rest = raised.remove("");
            prop_assert!(raised.is_subset(&current));
            prop_assert_eq!(covers_rest, raised != current);
        }
    }
}
