//! The disks on which writes wait for space. The writers repeat their attempts, so a disk is full while refusals recur.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// How long a disk counts as full after a refusal. A full file system may need seconds to refuse the next attempt.
const FULL_FOR: Duration = Duration::from_secs(5);

/// The time since the last refusal, by the name of a device or of a part of the data directory.
#[derive(Debug, Default)]
pub(crate) struct FullDisks(Mutex<BTreeMap<String, Duration>>);

impl FullDisks {
    /// Records that a write to `disk` must wait for space.
    pub(super) fn note(&self, disk: &str) {
        if self.lock().insert(disk.to_owned(), Duration::ZERO).is_none() {
            tracing::warn!("no space left on the file system; {disk} writes wait");
        }
    }

    pub(super) fn advance(&self, elapsed: Duration) {
        self.lock().retain(|_, age| {
            *age += elapsed;
            *age <= FULL_FOR
        });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.lock().keys().cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Duration>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
