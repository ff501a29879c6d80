//! Marks the objects that a check has found damaged, so that later backups do not trust them.
//!
//! A mark makes a backup check the object, and a prune keep an older backup. A stale or forged mark therefore loses
//! nothing, and marks need no lock.

use std::collections::HashSet;

use blake3::Hash;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::{
    CONCURRENCY, Error, Repository,
    repository::manifest_path,
    store::{BATCH_MAX, file_name},
};

const SUSPECTS: &str = "suspects";

fn path(hash: Hash) -> String {
    format!("{SUSPECTS}/{hash}")
}

/// Stands for an unreadable manifest among the marks, so that a repository without marks has no known damage.
pub(crate) fn of_manifest(id: &str) -> Hash {
    blake3::hash(manifest_path(id).as_bytes())
}

pub(crate) async fn list(repository: &Repository) -> Result<HashSet<Hash>, Error> {
    let files = repository.store.list(SUSPECTS).await?;
    Ok(files.iter().filter_map(|file| Hash::from_hex(file_name(&file.path)).ok()).collect())
}

pub(crate) async fn mark(repository: &Repository, hashes: HashSet<Hash>) -> Result<(), Error> {
    let put = |hash| async move { repository.store.put(&path(hash), Vec::new()).await };
    stream::iter(hashes).map(put).buffer_unordered(CONCURRENCY).try_collect().await
}

/// The objects must be durably repaired or deleted. Failures are ignored, because a remaining mark is harmless.
pub(crate) async fn clear(repository: &Repository, hashes: HashSet<Hash>) {
    let paths: Vec<_> = hashes.into_iter().map(path).collect();
    for batch in paths.chunks(BATCH_MAX) {
        repository.store.delete(batch).await.ok();
    }
}
