//! Collects findings: counts all of them, and keeps the text of the first few.

use std::{cmp::Reverse, collections::BTreeMap};

use super::Code;
use crate::{
    ids::VolumeId,
    rpc::{self, Severity},
};

/// Findings listed per code.
pub const LISTED_MAX: usize = 100;

/// The codes about a volume's stored data, on which its clones depend.
const INHERITED: &[&str] = &[
    "BASE_DEGRADED",
    "BASE_UNREADABLE",
    "DATA_UNREADABLE",
    "ERASURE_UNDERPROTECTED",
    "FAILURE_DOMAIN_SHARED",
    "REPLICAS_SHARE_HOST",
    "SEGMENT_DEGRADED",
    "SEGMENT_INACTIVE",
    "SNAPSHOT_INCOMPLETE",
];

/// The findings of one review.
#[derive(Debug, Default)]
pub struct Findings {
    only: Option<VolumeId>,
    /// The ancestors of `only`.
    ancestors: Vec<VolumeId>,
    groups: BTreeMap<String, rpc::FindingGroup>,
    /// The position of each volume's summary in the group of a code.
    summaries: BTreeMap<(&'static str, VolumeId), usize>,
    /// The first of each volume's most severe findings. The code is absent if this release does not know it.
    volumes: BTreeMap<VolumeId, (Severity, Option<&'static str>)>,
    /// The same among the [`INHERITED`] codes.
    inherited: BTreeMap<VolumeId, (Severity, Option<&'static str>)>,
}

impl Findings {
    /// Collects all findings, or with `only` those that affect one volume.
    pub fn new(only: Option<VolumeId>) -> Self {
        Self { only, ..Self::default() }
    }

    /// Also collects the findings about the stored data of the one volume's `ancestors`.
    #[must_use]
    pub fn with_ancestors(self, ancestors: Vec<VolumeId>) -> Self {
        Self { ancestors, ..self }
    }

    /// Counts the findings so far about the stored data of `ancestor` toward the severity of `clone`.
    pub fn inherit(&mut self, clone: VolumeId, ancestor: VolumeId) {
        if let Some(&worst) = self.inherited.get(&ancestor)
            && worst.0 > self.severity_of(clone)
        {
            self.volumes.insert(clone, worst);
        }
    }

    /// Counts a finding that affects `volumes`. `describe` returns its subject and message, and is called only if
    /// the finding is listed. An unknown code is a warning.
    pub fn add(
        &mut self,
        code: &str,
        volumes: &[VolumeId],
        describe: impl FnOnce() -> (String, String),
    ) {
        let is_inherited = INHERITED.contains(&code);
        let is_of_ancestor = is_inherited && self.ancestors.iter().any(|id| volumes.contains(id));
        if self.only.is_some_and(|only| !volumes.contains(&only)) && !is_of_ancestor {
            return;
        }
        let group = match self.groups.get_mut(code) {
            Some(group) => group,
            None => self.groups.entry(code.to_owned()).or_insert(rpc::FindingGroup {
                code: code.to_owned(),
                severity: Code::named(code).map_or(Severity::Warning, |code| code.severity).into(),
                ..rpc::FindingGroup::default()
            }),
        };
        group.total += 1;
        let known = Code::named(code).filter(|code| code.names_volume);
        let key = known.zip(volumes.first()).map(|(code, &volume)| (code.name, volume));
        let position = key.and_then(|key| self.summaries.get(&key).copied());
        if let Some(position) = position {
            group.summaries[position].count += 1;
        }
        let starts_summary = position.is_none() && group.summaries.len() < LISTED_MAX;
        let is_listed = group.findings.len() < LISTED_MAX;
        if starts_summary || is_listed {
            let (subject, message) = describe();
            let finding = rpc::Finding { subject, message };
            if starts_summary {
                self.summaries.extend(key.map(|key| (key, group.summaries.len())));
                group
                    .summaries
                    .push(rpc::FindingSummary { first: Some(finding.clone()), count: 1 });
            }
            group.findings.extend(is_listed.then_some(finding));
        }
        for &volume in volumes {
            let inherited = is_inherited.then(|| self.inherited.entry(volume).or_default());
            for worst in inherited.into_iter().chain([self.volumes.entry(volume).or_default()]) {
                if group.severity() > worst.0 {
                    *worst = (group.severity(), Code::named(code).map(|code| code.name));
                }
            }
        }
    }

    /// The highest severity among the findings that affect `volume`, listed or not.
    pub fn severity_of(&self, volume: VolumeId) -> Severity {
        self.volumes.get(&volume).map(|worst| worst.0).unwrap_or_default()
    }

    /// The code of a finding with that severity.
    pub fn code_of(&self, volume: VolumeId) -> Option<&'static str> {
        self.volumes.get(&volume)?.1
    }

    /// The volumes whose highest severity is `severity`.
    pub fn volumes_with(&self, severity: Severity) -> impl Iterator<Item = VolumeId> {
        self.volumes.iter().filter(move |(_, worst)| worst.0 == severity).map(|(&id, _)| id)
    }

    /// Like [`into_groups`](Self::into_groups), for findings that are shared.
    pub fn groups(&self) -> Vec<rpc::FindingGroup> {
        Self { groups: self.groups.clone(), ..Self::default() }.into_groups()
    }

    /// The findings by code. A network fault comes first, because it explains the others. Errors follow.
    pub fn into_groups(self) -> Vec<rpc::FindingGroup> {
        let mut groups: Vec<_> = self.groups.into_values().collect();
        groups.sort_by_key(|group| (group.code != "NETWORK_FAULT", Reverse(group.severity)));
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn collect(only: Option<VolumeId>) -> Findings {
        let mut findings = Findings::new(only);
        for id in 0..1_000 {
            findings.add("JOB_STUCK", &[VolumeId(id)], || (id.to_string(), String::new()));
        }
        findings.add("SEGMENT_INACTIVE", &[VolumeId(7)], Default::default);
        findings.add("FROM_A_LATER_RELEASE", &[VolumeId(7)], Default::default);
        findings
    }

    fn totals(findings: Findings) -> Vec<String> {
        let show = |g: rpc::FindingGroup| format!("{} {}/{}", g.code, g.findings.len(), g.total);
        findings.into_groups().into_iter().map(show).collect()
    }

    #[test]
    fn unlisted_findings_count_toward_totals_and_volumes() {
        let findings = collect(None);
        let severities = [7, 999, 1_000].map(|id| findings.severity_of(VolumeId(id)));
        assert_eq!(severities, [Severity::Error, Severity::Warning, Severity::Ok]);
        assert_eq!(findings.code_of(VolumeId(7)), Some("SEGMENT_INACTIVE"));
        let expected = ["SEGMENT_INACTIVE 1/1", "FROM_A_LATER_RELEASE 1/1", "JOB_STUCK 100/1000"];
        assert_eq!(totals(findings), expected);
    }

    #[test]
    fn every_volume_has_one_summary_however_many_segments_another_has() {
        let mut findings = Findings::default();
        for (volume, segments) in [(1, 523), (2, 1)] {
            for index in 0..segments {
                let describe = || (format!("v{volume}#{index}"), String::new());
                findings.add("SEGMENT_DEGRADED", &[VolumeId(volume)], describe);
            }
        }
        let group = findings.into_groups().remove(0);
        let show = |s: &rpc::FindingSummary| (s.first.clone().expect("set").subject, s.count);
        let summaries: Vec<_> = group.summaries.iter().map(show).collect();
        assert_eq!(summaries, [("v1#0".to_owned(), 523), ("v2#0".to_owned(), 1)]);
        assert_eq!((group.total, group.findings.len()), (524, LISTED_MAX));
    }

    #[test]
    fn a_network_fault_is_listed_above_its_consequences() {
        let mut findings = Findings::default();
        for code in ["SEGMENT_DEGRADED", "NETWORK_FAULT", "REQUEST_STUCK"] {
            findings.add(code, &[], Default::default);
        }
        let expected = ["NETWORK_FAULT 1/1", "REQUEST_STUCK 1/1", "SEGMENT_DEGRADED 1/1"];
        assert_eq!(totals(findings), expected);
    }

    #[test]
    fn other_volumes_do_not_crowd_out_the_selected_one() {
        assert_eq!(totals(collect(Some(VolumeId(999)))), ["JOB_STUCK 1/1"]);
    }
}
