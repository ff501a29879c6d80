#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Finds the scheduled snapshots that have expired, but that readers keep from being deleted.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    health::detector::Millis,
    state::{State, snapshot::SnapshotKey},
};

/// A reader may keep an expired snapshot for one interval of the schedule, and for at least this long.
const GRACE_MIN: Millis = 30_000;

/// Since when each expired snapshot has been kept for its readers.
#[derive(Debug, Default)]
pub(crate) struct Retention(BTreeMap<SnapshotKey, Millis>);

impl Retention {
    /// A subject and a message for each snapshot that is overdue. The parent of a clone is kept on purpose.
    pub(crate) fn blocked(&mut self, state: &State, now: Millis) -> Vec<(String, String)> {
        let tables = &state.snapshots;
        if tables.schedules.len() == 0 {
            self.0.clear();
            return Vec::new();
        }
        let readers = state.attachments.values().filter(|row| row.snapshot != 0);
        let read: BTreeSet<_> =
            readers.map(|row| SnapshotKey { volume: row.volume, id: row.snapshot }).collect();
        let before = std::mem::take(&mut self.0);
        let mut found = Vec::new();
        for key in read {
            let Some(schedule) = tables.schedules.get(&key.volume) else { continue };
            let scheduled = tables.of(key.volume).filter(|(_, row)| row.scheduled);
            let from_here = scheduled.skip_while(|(other, _)| *other != key).count();
            if from_here <= schedule.keep as usize
                || tables.clones.iter().any(|(_, row)| row.parent == key)
            {
                continue;
            }
            let since = before.get(&key).copied().unwrap_or(now);
            self.0.insert(key, since);
            if now.saturating_sub(since) >= schedule.every_ms.max(GRACE_MIN) {
                let message =
                    "the snapshot has expired but is still attached; see `tidewater attach list`";
                found.push((state.snapshot_label(key), message.to_owned()));
            }
        }
        found
    }
}
