//! Removes backups, and then the objects that no backup references.

use std::{
    collections::{BTreeMap, HashSet},
    fs, io,
    path::Path,
    time::Duration,
};

use blake3::Hash;
use futures::future::join_all;
use serde::Serialize;

use crate::Error;
use crate::{
    CONCURRENCY, Lock, Repository, Watcher,
    format::Backup,
    repository::{Catalog, MANIFESTS, OBJECTS, manifest_path, object_path},
};

/// Selects the backups to remove. The default removes none.
#[derive(Debug, Default)]
pub struct Retention {
    /// Keep the newest N backups of each volume, and remove the others
    pub keep_last: Option<u32>,
    /// Keep backups of snapshots younger than this, and each volume's newest backup; remove the others
    pub keep_within: Option<Duration>,
    /// Apply --keep-last and --keep-within only to this volume
    pub volume: Option<String>,
    /// Remove this backup; may be repeated
    pub backups: Vec<String>,
}

impl Retention {
    /// Returns the ids to remove. A backup that either rule keeps is kept.
    pub fn select(&self, repository: &Repository, catalog: &Catalog) -> Result<Vec<String>, Error> {
        let is_known = |id: &&String| {
            catalog.backups.iter().any(|b| b.id == **id)
                || catalog.damaged.iter().any(|d| d.0 == **id)
        };
        if let Some(id) = self.backups.iter().find(|id| !is_known(id)) {
            return Err(repository.unknown(id));
        }
        let mut removed = self.backups.clone();
        let now_ms = jiff::Timestamp::now().as_millisecond().cast_unsigned();
        let has_rule = self.keep_last.is_some() || self.keep_within.is_some();
        let mut newer = BTreeMap::new();
        for Backup { id, manifest } in catalog.backups.iter().rev() {
            let source = &manifest.source;
            if self.backups.contains(id)
                || self.volume.as_ref().is_some_and(|v| *v != source.volume)
            {
                continue;
            }
            let rank = newer.entry((&source.cluster, &source.volume)).or_insert(0);
            *rank += 1;
            let age = Duration::from_millis(now_ms.saturating_sub(source.snapshot_ms));
            let is_young = self.keep_within.is_some_and(|limit| age < limit);
            if has_rule && *rank > self.keep_last.unwrap_or(1) && !is_young {
                removed.push(id.clone());
            }
        }
        removed.sort();
        removed.dedup();
        Ok(removed)
    }
}

/// What a prune removed, or would remove.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Pruned {
    pub dry_run: bool,
    pub removed_backups: Vec<String>,
    pub kept_backups: usize,
    pub removed_objects: usize,
    pub freed_bytes: u64,
}

/// Removes the backups in `removed` and all garbage. Without a lock, only reports what it would remove.
pub async fn prune(
    repository: &Repository,
    lock: Option<&Lock<'_>>,
    removed: Vec<String>,
    watch: Watcher<'_>,
) -> Result<Pruned, Error> {
    let Catalog { backups: mut kept, damaged } = repository.catalog().await?;
    // Nothing is garbage for certain while the references of a remaining backup are unknown.
    if let Some((_, failure)) = damaged.into_iter().find(|(id, _)| !removed.contains(id)) {
        return Err(failure);
    }
    kept.retain(|backup| !removed.contains(&backup.id));
    let live = references(repository, &kept, watch).await?;
    if let Some(lock) = lock {
        lock.check().await?;
        for id in &removed {
            repository.delete(&manifest_path(id)).await?;
        }
        if let Some(directory) = &repository.directory {
            tidy(directory)
                .map_err(|e| Error::storage(format!("repository {}: {e}", repository.name)))?;
        }
    }
    let dry_run = lock.is_none();
    let mut pruned =
        Pruned { dry_run, removed_backups: removed, kept_backups: kept.len(), ..Pruned::default() };
    let mut garbage = Vec::new();
    let mut files = repository.store.list(Some(&OBJECTS.into()));
    while let Some(file) = futures::StreamExt::next(&mut files).await {
        let file = file.map_err(|error| repository.failed(&error))?;
        let hash = file.location.filename().and_then(|name| Hash::from_hex(name).ok());
        if let Some(hash) = hash.filter(|&h| object_path(h) == file.location && !live.contains(&h))
        {
            garbage.push(hash);
            pruned.freed_bytes += file.size;
        }
        watch(0.5)?;
    }
    pruned.removed_objects = garbage.len();
    let Some(lock) = lock else { return Ok(pruned) };
    for (number, batch) in garbage.chunks(CONCURRENCY).enumerate() {
        watch(0.5 + 0.5 * (number * CONCURRENCY) as f64 / garbage.len() as f64)?;
        lock.check().await?;
        // Every deletion must have ended before the lock is released, even after an error.
        let delete = |&hash| async move { repository.delete(&object_path(hash)).await };
        join_all(batch.iter().map(delete)).await.into_iter().collect::<Result<(), _>>()?;
    }
    Ok(pruned)
}

/// Returns every object that `backups` need.
async fn references(
    repository: &Repository,
    backups: &[Backup],
    watch: Watcher<'_>,
) -> Result<HashSet<Hash>, Error> {
    let indexes = backups.iter().flat_map(|backup| backup.manifest.indexes.values());
    let indexes: HashSet<_> = indexes.map(|index| index.hash).collect();
    let mut live = indexes.clone();
    for (number, &hash) in indexes.iter().enumerate() {
        live.extend(repository.index(hash).await?.into_values());
        watch(0.5 * number as f64 / indexes.len() as f64)?;
    }
    Ok(live)
}

/// Makes the removal of manifests durable, and deletes the `HASH#N` files that interrupted writes leave behind.
fn tidy(directory: &Path) -> io::Result<()> {
    let (manifests, objects) = (directory.join(MANIFESTS), directory.join(OBJECTS));
    if manifests.is_dir() {
        fs::File::open(manifests)?.sync_all()?;
    }
    for group in
        (0..=u8::MAX).map(|byte| objects.join(format!("{byte:02x}"))).filter(|g| g.is_dir())
    {
        for file in fs::read_dir(group)? {
            let file = file?;
            let name = file.file_name();
            let stem = name.to_str().and_then(|name| name.split_once('#'));
            if stem.is_some_and(|(hash, _)| Hash::from_hex(hash).is_ok()) {
                fs::remove_file(file.path())?;
            }
        }
    }
    Ok(())
}
