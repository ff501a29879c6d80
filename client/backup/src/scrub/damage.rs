//! Finds damaged objects, and the backups that need them.

use std::collections::{HashMap, HashSet};

use blake3::Hash;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::{Backup, CONCURRENCY, Error, Repository, Watcher, format::Index, history::usable};

/// Reads the objects in `hashes`, and returns those that are missing or corrupt.
pub(crate) async fn among(
    repository: &Repository,
    hashes: &HashSet<Hash>,
    watch: Watcher<'_>,
) -> Result<HashSet<Hash>, Error> {
    let check = |hash| async move {
        usable(repository.object(hash).await.map(Some)).map(|data| (hash, data.is_some()))
    };
    let mut results = stream::iter(hashes.iter().copied()).map(check).buffer_unordered(CONCURRENCY);
    let mut damaged = HashSet::new();
    let mut done = 0_usize;
    while let Some((hash, is_intact)) = results.try_next().await? {
        if !is_intact {
            damaged.insert(hash);
        }
        done += 1;
        watch(done as f64 / hashes.len() as f64)?;
    }
    Ok(damaged)
}

/// Reads an index, or returns `None` if it is damaged.
pub(crate) async fn index(repository: &Repository, hash: Hash) -> Result<Option<Index>, Error> {
    usable(repository.index(hash).await.map(Some))
}

/// Passes each distinct index of `backups` to `visit`. A damaged index is `None`.
pub(crate) async fn visit_indexes<'a>(
    repository: &Repository,
    backups: impl IntoIterator<Item = &'a Backup>,
    watch: Watcher<'_>,
    mut visit: impl FnMut(Hash, Option<Index>),
) -> Result<(), Error> {
    let listed = backups.into_iter().flat_map(|backup| backup.manifest.indexes.values());
    let hashes: HashSet<_> = listed.map(|index| index.hash).collect();
    let total = hashes.len();
    let read = |hash| async move { index(repository, hash).await.map(|index| (hash, index)) };
    let mut indexes = stream::iter(hashes).map(read).buffer_unordered(CONCURRENCY);
    let mut done = 0_usize;
    while let Some((hash, index)) = indexes.try_next().await? {
        visit(hash, index);
        done += 1;
        watch(done as f64 / total as f64)?;
    }
    Ok(())
}

/// The damaged entries of each index that has any. `None` stands for an index that is itself damaged.
#[derive(Debug, Default)]
pub(crate) struct Damaged(pub(super) HashMap<Hash, Option<Index>>);

impl Damaged {
    /// Finds where `backups` need `suspects`. Reads nothing if there are none.
    pub(crate) async fn find(
        repository: &Repository,
        backups: &[Backup],
        suspects: &HashSet<Hash>,
        watch: Watcher<'_>,
    ) -> Result<Self, Error> {
        if suspects.is_empty() {
            return Ok(Self::default());
        }
        Self::matching(repository, backups, |hash| suspects.contains(hash), watch).await
    }

    pub(crate) async fn matching(
        repository: &Repository,
        backups: &[Backup],
        is_damaged: impl Fn(&Hash) -> bool,
        watch: Watcher<'_>,
    ) -> Result<Self, Error> {
        let mut damaged = Self::default();
        visit_indexes(repository, backups, watch, |hash, mut index| {
            if let Some(index) = &mut index {
                index.retain(|_, chunk| is_damaged(chunk));
            }
            if index.as_ref().is_none_or(|index| !index.is_empty()) {
                damaged.0.insert(hash, index);
            }
        })
        .await?;
        Ok(damaged)
    }

    pub(crate) fn affects(&self, backup: &Backup) -> bool {
        backup.manifest.indexes.values().any(|index| self.0.contains_key(&index.hash))
    }
}
