//! Distinguishes a repository that is lost from one that another host has at the same path.

use super::Schedule;
use crate::ErrorKind;

#[derive(Default)]
pub(super) struct Detector {
    /// The leader's time after this host first missed the recorded repository.
    missing_since_ms: Option<u64>,
    was_missing: bool,
}

impl Detector {
    /// Whether this host lacked the recorded repository at the latest search.
    pub(super) fn is_missing(&self) -> bool {
        self.was_missing
    }

    /// Gives the schedule an address of its own once the recorded repository has proved to be elsewhere. `now_ms` is
    /// the leader's time at the latest search.
    pub(super) async fn observe(&mut self, schedule: &Schedule<'_>, now_ms: u64) {
        let destination = schedule.destination.borrow().clone();
        let is_missing = destination.is_ambiguous()
            && destination.is_known()
            && schedule.own_repository().await.is_err_and(|failure| {
                matches!(failure.kind, ErrorKind::NotFound | ErrorKind::Conflict)
            });
        // The first search predates the miss, so its time proves nothing.
        if !std::mem::replace(&mut self.was_missing, is_missing) || !is_missing {
            self.missing_since_ms = None;
            return;
        }
        let since_ms = *self.missing_since_ms.get_or_insert(now_ms);
        // A lost repository receives no backups.
        let mut has_two_disks = destination.last_backups().any(|last| last.snapshot_ms > since_ms);
        // Hosts that start together each record some of the volumes, and then both miss the other's repository.
        if let Ok(repository) = schedule.repository().await {
            for last in destination.last_backups() {
                has_two_disks |= repository.has_backup(&last.id).await.unwrap_or(false);
            }
        }
        if has_two_disks {
            let mut destination = schedule.destination.borrow_mut();
            destination.add_host();
            tracing::warn!(
                "another host has a different repository at this path; this one is recorded as {:?}",
                destination.address
            );
        }
    }
}
