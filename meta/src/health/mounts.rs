#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The problems that the servers of mounts report. A lost mount has no attachment that could carry them.

use std::collections::BTreeMap;

use tidewater_proto::{ids::VolumeId, rpc};

use crate::fleet::Millis;

/// Servers repeat a report every 5 s.
const FORGET_AFTER: Millis = 30_000;
const REPORTS_MAX: usize = 10_000;
/// Limits what a program can add to the leader's memory and to `health`.
const REPORTS_PER_VOLUME_MAX: usize = 16;
const TEXT_CHARS_MAX: usize = 300;

#[derive(Debug, Default)]
pub(crate) struct MountReports {
    /// The reason and the time of each report, by volume, problem and place.
    reports: BTreeMap<(VolumeId, rpc::MountProblem, String), (String, Millis)>,
}

fn one_line(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

impl MountReports {
    pub(crate) fn record(&mut self, report: &rpc::MountReport, now: Millis) {
        let place = format!("{:?} on host {:?}", one_line(&report.path), one_line(&report.host));
        let key = (VolumeId(report.volume), report.problem(), place);
        self.reports.remove(&key);
        let first = (key.0, rpc::MountProblem::Unspecified, String::new());
        let of_volume = self.reports.range(first..).take_while(|(other, _)| other.0 == key.0);
        let has_room =
            self.reports.len() < REPORTS_MAX && of_volume.count() < REPORTS_PER_VOLUME_MAX;
        if has_room && !report.reason.is_empty() {
            self.reports.insert(key, (one_line(&report.reason), now));
        }
    }

    /// Returns the volume and a message for each current report of `problem`.
    pub(crate) fn current(
        &mut self,
        problem: rpc::MountProblem,
        now: Millis,
    ) -> Vec<(VolumeId, String)> {
        self.reports.retain(|_, (_, at)| now.saturating_sub(*at) < FORGET_AFTER);
        let message = |place, reason| match problem {
            rpc::MountProblem::Lost => {
                format!("all I/O fails at {place}, because {reason}; unmount or detach it there")
            }
            _ => format!("{place} has not grown with the volume: {reason}"),
        };
        let reports = self.reports.iter().filter(|(key, _)| key.1 == problem);
        reports.map(|((volume, _, place), (reason, _))| (*volume, message(place, reason))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_are_bounded_and_end_when_withdrawn_or_no_longer_repeated() {
        let lost = rpc::MountProblem::Lost;
        let report = |path: usize, reason: &str| rpc::MountReport {
            volume: 1,
            host: "h".to_owned(),
            path: format!("/{path}"),
            problem: lost.into(),
            reason: reason.to_owned(),
        };
        let mut reports = MountReports::default();
        for path in 0..100 {
            reports.record(&report(path, &"x\n".repeat(1000)), 0);
        }
        let found = reports.current(lost, 0);
        assert_eq!(found.len(), REPORTS_PER_VOLUME_MAX);
        assert!(found.iter().all(|(_, message)| message.len() < 400 && !message.contains('\n')));
        assert_eq!(reports.current(rpc::MountProblem::NotGrown, 0), []);
        reports.record(&report(0, ""), 0);
        assert_eq!(reports.current(lost, 0).len(), REPORTS_PER_VOLUME_MAX - 1);
        reports.record(&report(1, "still"), 5_000);
        assert_eq!(reports.current(lost, FORGET_AFTER).len(), 1);
    }
}
