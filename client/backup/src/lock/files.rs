//! The files in a repository's `locks` directory.

use std::collections::BTreeMap;

use crate::{
    Error, Repository,
    repository::released_path,
    store::{Directory, Entry},
};

pub(super) const LOCKS: &str = "locks";
/// The extension of the files that name the backups being restored.
pub(super) const RESTORE: &str = "restore";
/// Earlier releases take this file for the lock of a running prune, and so only read the repository.
pub(super) const GUARD: &str = "locks/.upgraded.prune";

/// Heartbeats go to a file of their own, so that they cannot recreate a lock that was taken over.
pub(super) fn heartbeat_path(lock: &str) -> String {
    format!("{lock}.alive")
}

/// Lists the files that a prune is about to delete.
pub(super) fn intent_path(lock: &str, number: u32) -> String {
    format!("{lock}.{number}.intent")
}

fn kind(path: &str) -> &str {
    path.rsplit_once('.').map_or("", |(_, kind)| kind)
}

pub(super) fn is_prune(lock: &str) -> bool {
    kind(lock) == "prune"
}

/// One listing of the directory.
pub(super) struct LockFiles(BTreeMap<String, Entry>);

impl LockFiles {
    pub(super) async fn list(repository: &Repository) -> Result<Self, Error> {
        let entries = repository.store.list(LOCKS).await?;
        Ok(Self(entries.into_iter().map(|entry| (entry.path.clone(), entry)).collect()))
    }

    fn paths(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Whether the file exists and is not released.
    pub(super) fn has(&self, path: &str) -> bool {
        self.0.contains_key(path) && !self.0.contains_key(&released_path(path))
    }

    pub(super) fn locks(&self) -> impl Iterator<Item = &str> {
        let is_lock = |path: &str| matches!(kind(path), "prune" | "backup") && path != GUARD;
        self.paths().filter(move |path| is_lock(path) && self.has(path))
    }

    pub(super) fn restores(&self) -> impl Iterator<Item = &str> {
        self.paths().filter(|path| kind(path) == RESTORE && self.has(path))
    }

    pub(super) fn intents(&self) -> impl Iterator<Item = &str> {
        self.paths().filter(|path| kind(path) == "intent" && self.has(path))
    }

    /// The times of the lock file and of its latest heartbeat.
    pub(super) fn times_ms(&self, lock: &str) -> (Option<i64>, Option<i64>) {
        let time = |path: &str| self.0.get(path).map(|entry| entry.modified_ms);
        (time(lock), time(&heartbeat_path(lock)))
    }

    /// The files that have no further use. A release marker is listed only once the file that it hides is gone.
    pub(super) fn leftovers(&self, own: &str) -> Vec<String> {
        let is_leftover = |path: &&str| {
            if let Some(target) = Directory::temporary_for(path) {
                return !target.starts_with(own);
            }
            match path.rsplit_once('.') {
                Some((lock, "alive")) => !self.has(lock),
                Some((hidden, "released")) => !self.0.contains_key(hidden),
                _ => !self.has(path),
            }
        };
        self.paths().filter(is_leftover).map(str::to_owned).collect()
    }
}
