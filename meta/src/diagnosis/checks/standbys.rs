//! Finds the standby volumes that have fallen behind, are blocked or are missing.

use std::collections::BTreeMap;

use jiff::SignedDuration;
use tidewater_proto::{ids::VolumeId, rpc::StandbyProblemKind};

use crate::{
    diagnosis::{Finding, Observations, Problem},
    health::standbys::{is_overdue, lag_ms, problems, rows},
    state::{
        ClusterState,
        backup::RecordedProblem,
        standby::{Phase, StandbyRow},
    },
};

pub(crate) fn behind(state: &ClusterState, now_ms: u64) -> Vec<Problem> {
    let finding = |(id, row): (VolumeId, &StandbyRow)| {
        let lag = SignedDuration::from_secs((lag_ms(row, now_ms) / 1_000).cast_signed());
        let advice = "check the source's backups and the job that updates the standby";
        let message = if row.phase == Phase::Unverified {
            "the standby stopped following when the metadata was restored; run `tidewater standby demote`, or \
             `tidewater standby promote --force`"
                .to_owned()
        } else if row.held.is_some() {
            format!("the standby is {lag:#} behind {:?}; {advice}", row.source.volume)
        } else {
            format!("the standby holds no complete backup after {lag:#}; {advice}")
        };
        (state.volume_name(id).to_owned(), message)
    };
    rows(state).filter(|&(id, row)| is_overdue(state, id, row, now_ms)).map(finding).collect()
}

pub(crate) fn missing(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    lasting_problems(state, observed.wall_ms, Finding::StandbyMissing)
}

pub(crate) fn both_writable(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    lasting_problems(state, observed.wall_ms, Finding::BothSitesWritable)
}

pub(crate) fn blocked(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    lasting_problems(state, observed.wall_ms, Finding::StandbyBlocked)
}

/// A problem that a schedule has reported becomes a finding only after one interval of that schedule.
fn lasting_problems(state: &ClusterState, now_ms: u64, wanted: Finding) -> Vec<Problem> {
    // Several schedules can report the same volume, which is listed once.
    let mut found = BTreeMap::new();
    for (row, RecordedProblem { problem, since_ms, .. }) in problems(state) {
        let finding = match StandbyProblemKind::try_from(problem.kind) {
            Ok(StandbyProblemKind::Missing) => Finding::StandbyMissing,
            Ok(StandbyProblemKind::BothWritable) => Finding::BothSitesWritable,
            _ => Finding::StandbyBlocked,
        };
        let is_recent =
            row.expected.is_some_and(|expected| now_ms.abs_diff(*since_ms) < expected.every_ms);
        if finding != wanted || is_recent {
            continue;
        }
        let subject = match problem.volume.as_str() {
            "" => format!("{}*", row.coverage.prefix),
            volume => volume.to_owned(),
        };
        found.insert(subject, problem.message.clone());
    }
    found.into_iter().collect()
}
