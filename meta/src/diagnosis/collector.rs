#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Collects findings: counts all of them, and keeps the text of the first few.

use std::{cmp::Reverse, collections::BTreeMap};

use tidewater_proto::{
    health::LISTED_MAX,
    ids::VolumeId,
    rpc::{self, Severity},
};

use super::{Finding, Problem, finding::Subject};
use crate::state::ClusterState;

/// The findings of one health review.
#[derive(Debug, Default)]
pub struct Findings {
    /// If set, findings that do not affect this volume are ignored.
    only: Option<VolumeId>,
    /// The ancestors of `only`.
    ancestors: Vec<VolumeId>,
    known: BTreeMap<Finding, Group>,
    /// The most severe finding of each volume.
    worst: BTreeMap<VolumeId, Finding>,
    /// The most severe finding that each volume passes on to its clones.
    worst_of_data: BTreeMap<VolumeId, Finding>,
}

impl Findings {
    /// Collects only the findings that affect `volume`, including those about the stored data of its `ancestors`.
    pub(crate) fn for_volume(volume: VolumeId, ancestors: Vec<VolumeId>) -> Self {
        Self { only: Some(volume), ancestors, ..Self::default() }
    }

    /// Counts a finding that affects `volumes`. `describe` returns its subject and message, and is called only if
    /// the finding is listed.
    pub fn add(
        &mut self,
        finding: Finding,
        volumes: &[VolumeId],
        describe: impl FnOnce() -> Problem,
    ) {
        let affects_clones = finding.subject() == Subject::VolumeData;
        let is_inherited = affects_clones && self.ancestors.iter().any(|id| volumes.contains(id));
        if self.only.is_some_and(|only| !volumes.contains(&only)) && !is_inherited {
            return;
        }
        // Two full servers can affect the same volume, but must not share a summary.
        let named_volume = volumes.first().copied().filter(|_| finding.subject().names_volume());
        self.known.entry(finding).or_default().add(named_volume, describe);
        for &volume in volumes {
            keep_worst(&mut self.worst, volume, finding);
            if affects_clones {
                keep_worst(&mut self.worst_of_data, volume, finding);
            }
        }
    }

    /// Adds the result of a check. Each problem counts toward the volume that its subject names, if any.
    pub(crate) fn add_all(&mut self, state: &ClusterState, finding: Finding, problems: &[Problem]) {
        let names_volume = finding.subject().names_volume();
        for (subject, message) in problems {
            let volume = if names_volume { volume_of(state, subject) } else { None };
            self.add(finding, volume.as_slice(), || (subject.clone(), message.clone()));
        }
    }

    /// Counts the findings so far about the stored data of `ancestor` toward the severity of `clone`.
    pub(crate) fn inherit(&mut self, clone: VolumeId, ancestor: VolumeId) {
        if let Some(&finding) = self.worst_of_data.get(&ancestor) {
            keep_worst(&mut self.worst, clone, finding);
        }
    }

    /// The most severe finding that affects `volume`, listed or not.
    pub(crate) fn worst_of(&self, volume: VolumeId) -> Option<Finding> {
        self.worst.get(&volume).copied()
    }

    pub(crate) fn severity_of(&self, volume: VolumeId) -> Severity {
        self.worst_of(volume).map_or(Severity::Ok, Finding::severity)
    }

    /// The volumes whose most severe finding has `severity`.
    pub(crate) fn volumes_with(&self, severity: Severity) -> impl Iterator<Item = VolumeId> {
        self.worst.iter().filter(move |(_, worst)| worst.severity() == severity).map(|(&id, _)| id)
    }

    /// The number of occurrences of `finding`, listed or not.
    pub(crate) fn total(&self, finding: Finding) -> u64 {
        self.known.get(&finding).map_or(0, |group| group.total)
    }

    /// One group per code. A network fault comes first, because it explains the others. Errors precede warnings.
    pub fn groups(&self) -> Vec<rpc::FindingGroup> {
        let known = self
            .known
            .iter()
            .map(|(finding, group)| group.to_rpc(finding.code(), finding.severity()));
        let mut groups: Vec<_> = known.collect();
        groups.sort_by_cached_key(|group| {
            let is_network_fault = group.code == Finding::NetworkFault.code();
            (Reverse(is_network_fault), Reverse(group.severity), group.code.clone())
        });
        groups
    }
}

/// Of two equally severe findings, the earlier one stays.
fn keep_worst(worst: &mut BTreeMap<VolumeId, Finding>, volume: VolumeId, finding: Finding) {
    let kept = worst.entry(volume).or_insert(finding);
    if finding.severity() > kept.severity() {
        *kept = finding;
    }
}

/// The volume that a subject names. A volume's own name may contain `#` and `@`, and a snapshot's name `#`.
pub(crate) fn volume_of(state: &ClusterState, subject: &str) -> Option<VolumeId> {
    let before = |separator| subject.rsplit_once(separator).map(|(name, _)| name);
    let mut names = [Some(subject), before('#'), before('@')].into_iter().flatten();
    names.find_map(|name| state.index.names.get(name)).copied()
}

/// The occurrences of one code.
#[derive(Debug, Default)]
struct Group {
    total: u64,
    listed: Vec<rpc::Finding>,
    /// Combines the occurrences of each volume, so that a large volume does not crowd out the others.
    summaries: Vec<rpc::FindingSummary>,
    /// Each volume's index in `summaries`.
    positions: BTreeMap<VolumeId, usize>,
}

impl Group {
    fn add(&mut self, volume: Option<VolumeId>, describe: impl FnOnce() -> Problem) {
        self.total += 1;
        let position = volume.and_then(|volume| self.positions.get(&volume).copied());
        if let Some(position) = position {
            self.summaries[position].count += 1;
        }
        let starts_summary = position.is_none() && self.summaries.len() < LISTED_MAX;
        let is_listed = self.listed.len() < LISTED_MAX;
        if !starts_summary && !is_listed {
            return;
        }
        let (subject, message) = describe();
        let finding = rpc::Finding { subject, message };
        if starts_summary {
            if let Some(volume) = volume {
                self.positions.insert(volume, self.summaries.len());
            }
            self.summaries.push(rpc::FindingSummary { first: Some(finding.clone()), count: 1 });
        }
        if is_listed {
            self.listed.push(finding);
        }
    }

    fn to_rpc(&self, code: &str, severity: Severity) -> rpc::FindingGroup {
        rpc::FindingGroup {
            code: code.to_owned(),
            severity: severity.into(),
            total: self.total,
            findings: self.listed.clone(),
            summaries: self.summaries.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        state::command::Command,
        testing::{World, volume},
    };

    fn collect(only: Option<VolumeId>) -> Findings {
        let mut findings = Findings { only, ..Findings::default() };
        for id in 0..1_000 {
            findings.add(Finding::JobStuck, &[VolumeId(id)], || (id.to_string(), String::new()));
        }
        findings.add(Finding::SegmentInactive, &[VolumeId(7)], Default::default);
        findings
    }

    fn totals(findings: &Findings) -> Vec<String> {
        let show = |g: rpc::FindingGroup| format!("{} {}/{}", g.code, g.findings.len(), g.total);
        findings.groups().into_iter().map(show).collect()
    }

    #[test]
    fn unlisted_findings_count_toward_totals_and_volumes() {
        let findings = collect(None);
        let severities = [7, 999, 1_000].map(|id| findings.severity_of(VolumeId(id)));
        assert_eq!(severities, [Severity::Error, Severity::Warning, Severity::Ok]);
        assert_eq!(findings.worst_of(VolumeId(7)), Some(Finding::SegmentInactive));
        let expected = ["SEGMENT_INACTIVE 1/1", "JOB_STUCK 100/1000"];
        assert_eq!(totals(&findings), expected);
    }

    #[test]
    fn every_volume_has_one_summary_however_many_segments_another_has() {
        let mut findings = Findings::default();
        for (volume, segments) in [(1, 523), (2, 1)] {
            for index in 0..segments {
                let describe = || (format!("v{volume}#{index}"), String::new());
                findings.add(Finding::SegmentDegraded, &[VolumeId(volume)], describe);
            }
        }
        let group = findings.groups().remove(0);
        let show = |s: &rpc::FindingSummary| (s.first.clone().expect("set").subject, s.count);
        let summaries: Vec<_> = group.summaries.iter().map(show).collect();
        assert_eq!(summaries, [("v1#0".to_owned(), 523), ("v2#0".to_owned(), 1)]);
        assert_eq!((group.total, group.findings.len()), (524, LISTED_MAX));
    }

    #[test]
    fn a_network_fault_is_listed_above_its_consequences() {
        let mut findings = Findings::default();
        for finding in [Finding::SegmentDegraded, Finding::NetworkFault, Finding::RequestStuck] {
            findings.add(finding, &[], Default::default);
        }
        let expected = ["NETWORK_FAULT 1/1", "REQUEST_STUCK 1/1", "SEGMENT_DEGRADED 1/1"];
        assert_eq!(totals(&findings), expected);
    }

    #[test]
    fn other_volumes_do_not_crowd_out_the_selected_one() {
        assert_eq!(totals(&collect(Some(VolumeId(999)))), ["JOB_STUCK 1/1"]);
    }

    #[test]
    fn subjects_count_toward_the_volume_that_they_name() {
        let mut world = World::new(0);
        for name in ["a", "a#1", "b@c"] {
            world.run(Command::CreateVolume(volume(name, 3))).expect("created");
        }
        for (finding, subject, expected) in [
            (Finding::JobStuck, "a", Some(1)),
            (Finding::JobStuck, "a#2", Some(1)),
            (Finding::JobStuck, "a@x#1", Some(1)),
            (Finding::JobStuck, "a#1", Some(2)),
            (Finding::JobStuck, "b@c@daily", Some(3)),
            (Finding::JobStuck, "s1", None),
            (Finding::ProgramUnavailable, "a", None),
        ] {
            let mut findings = Findings::default();
            findings.add_all(&world.state, finding, &[(subject.into(), String::new())]);
            let found = (1..=3).find(|&id| findings.severity_of(VolumeId(id)) != rpc::Severity::Ok);
            assert_eq!(found, expected, "{finding:?} {subject}");
        }
    }
}
