//! The errors that backup services have reported, which the findings about late backups quote.

use std::{collections::BTreeMap, sync::Mutex};

use tidewater_proto::ids::VolumeId;

use super::{Finding, warnings::Raised};
use crate::{fleet::Millis, state::ClusterState, sync::lock};

/// A running service repeats a failed backup at least every 15 minutes, so an older error is no longer the cause.
const REMEMBERED: Millis = 3_600_000;

#[derive(Debug)]
struct Report {
    location: String,
    message: String,
    at: Millis,
}

/// The last error of each volume. It is not replicated: a new leader learns it from the service's next attempt.
#[derive(Debug, Default)]
pub(crate) struct BackupFailures(Mutex<BTreeMap<VolumeId, Report>>);

impl BackupFailures {
    pub(crate) fn record(&self, volume: VolumeId, location: &str, message: &str, now: Millis) {
        let report = Report { location: location.to_owned(), message: message.to_owned(), at: now };
        lock(&self.0).insert(volume, report);
    }

    /// Forgets the error once a backup to the same repository has succeeded.
    pub(crate) fn clear(&self, volume: VolumeId, location: &str) {
        let mut reports = lock(&self.0);
        if reports.get(&volume).is_some_and(|report| report.location == location) {
            reports.remove(&volume);
        }
    }

    /// Appends each volume's error to its findings about late backups.
    pub(crate) fn quote(&self, state: &ClusterState, now: Millis, raised: &mut Raised) {
        let mut reports = lock(&self.0);
        reports.retain(|_, report| now.saturating_sub(report.at) < REMEMBERED);
        if reports.is_empty() {
            return;
        }
        let quoted = |(name, text): &(String, String)| {
            let report = state.volume_named(name).and_then(|volume| reports.get(&volume.id));
            let text = match report {
                Some(Report { location, message, .. }) => {
                    format!("{text}; the last attempt at {location} failed: {message}")
                }
                None => text.clone(),
            };
            (name.clone(), text)
        };
        for finding in [Finding::PolicyBackupOverdue, Finding::BackupOverdue] {
            if let Some(problems) = raised.get_mut(&finding) {
                *problems = problems.iter().map(quoted).collect();
            }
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

    #[test]
    fn error_is_quoted_until_a_backup_succeeds_there_or_an_hour_passes() {
        let mut world = World::new(0);
        world.run(Command::CreateVolume(volume("v", 1))).unwrap();
        let failures = BackupFailures::default();
        let message = |now| {
            let problems = [("v".to_owned(), "late".to_owned())];
            let mut raised = Raised::from([(Finding::BackupOverdue, problems.into())]);
            failures.quote(&world.state, now, &mut raised);
            raised[&Finding::BackupOverdue][0].1.clone()
        };
        failures.record(VolumeId(1), "/a", "denied", 0);
        failures.clear(VolumeId(1), "/b");
        assert_eq!(message(1), "late; the last attempt at /a failed: denied");
        assert_eq!(message(REMEMBERED), "late");
        failures.record(VolumeId(1), "/a", "denied", 0);
        failures.clear(VolumeId(1), "/a");
        assert_eq!(message(1), "late");
    }
}
