//! Removes backups, and then the objects that no backup references.

use std::collections::{BTreeSet, HashSet};

use blake3::Hash;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;

use crate::{
    Backup, CONCURRENCY, Catalog, Error, ErrorKind, Lock, Repository, Selection, Watcher,
    history::HISTORIES,
    keys::{self, KEYS},
    lock::being_restored,
    repository::{
        MANIFESTS, MARKER, OBJECTS, hash_at, manifest_path, pending_path, released_path,
        revoked_path,
    },
    scrub::{damage::Damaged, last_good},
    store::{BATCH_MAX, Directory},
    suspects,
};

/// What a prune removed, or would remove.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Pruned {
    /// Whether nothing was changed.
    pub dry_run: bool,
    /// The ids of the removed backups.
    pub removed_backups: Vec<String>,
    /// The number of backups that remain.
    pub kept_backups: usize,
    /// The number of chunks and indexes removed.
    pub removed_objects: usize,
    /// The stored size of the removed objects.
    pub freed_bytes: u64,
    /// The selected backups that the server refused to delete. They remain complete.
    pub retained_backups: Vec<String>,
    /// The number of unreferenced objects that the server refused to delete.
    pub retained_objects: usize,
    /// The selected backups that were kept because they are mounted or being restored.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub spared_backups: Vec<String>,
    /// The selected backups that were kept because the newer ones are damaged.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub last_good_backups: Vec<String>,
    /// Whether the repository had damaged objects before the prune.
    #[serde(skip)]
    pub had_damage: bool,
}

/// The files in the object directories.
#[derive(Default)]
struct Listing {
    /// The objects that have a file which is not empty.
    stored: HashSet<Hash>,
    /// The hash, path and size of the files that the kept backups do not need.
    garbage: Vec<(Hash, String, u64)>,
    temporary: Vec<String>,
}

impl Listing {
    async fn read(
        repository: &Repository,
        live: &HashSet<Hash>,
        watch: Watcher<'_>,
    ) -> Result<Self, Error> {
        let mut listing = Self::default();
        let scan = repository.store.scan(OBJECTS, |files| {
            for file in files {
                if Directory::temporary_for(&file.path).and_then(hash_at).is_some() {
                    listing.temporary.push(file.path);
                } else if let Some(hash) = hash_at(&file.path) {
                    listing.stored.extend((file.bytes > 0).then_some(hash));
                    if !live.contains(&hash) {
                        listing.garbage.push((hash, file.path, file.bytes));
                    }
                }
            }
            watch(0.5)
        });
        scan.await?;
        Ok(listing)
    }
}

/// Removes the selected backups and all garbage, but keeps the last good backup of a volume unless it is named.
/// `catalog` must have been read under the lock. Without a lock, only reports what it would remove.
pub async fn prune(
    repository: &Repository,
    lock: Option<&Lock<'_>>,
    mut catalog: Catalog,
    selection: impl Into<Selection>,
    watch: Watcher<'_>,
) -> Result<Pruned, Error> {
    let Selection { removed, named, .. } = selection.into();
    let mut removed: BTreeSet<_> = removed.into_iter().collect();
    let kept = catalog.backups.iter().filter(|backup| !removed.contains(&backup.id));
    let mut live = HashSet::new();
    add_references(repository, lock, kept, &mut live, watch).await?;
    let Listing { stored, mut garbage, temporary } =
        Listing::read(repository, &live, watch).await?;
    let mut pruned = Pruned { dry_run: lock.is_none(), ..Pruned::default() };

    let expired = removed.iter().filter(|id| !named.contains(id)).cloned().collect();
    let mut found =
        last_good::check_successors(repository, &catalog, &expired, &|_| watch(0.5)).await?;
    found.extend(live.difference(&stored));
    let mut marks = suspects::list(repository).await?;
    if lock.is_some() {
        // A full repository has no space for marks, and must be pruned all the more.
        suspects::mark(repository, &found - &marks).await.ok();
    }
    marks.extend(found);
    pruned.had_damage = !marks.is_empty();
    let mut last_good = BTreeSet::new();
    if pruned.had_damage && !expired.is_empty() {
        let is_damaged = |hash: &Hash| marks.contains(hash) || !stored.contains(hash);
        let damaged =
            Damaged::matching(repository, &catalog.backups, is_damaged, &|_| watch(0.5)).await?;
        last_good = last_good::select(&catalog, &damaged, &named);
        last_good.retain(|id| removed.remove(id));
    }
    drop(stored);

    // This comes as late as possible, because a restore may have begun while the references were read.
    let mut spared = being_restored(repository, lock).await?;
    spared.retain(|id| removed.remove(id));
    let backups =
        catalog.backups.iter().filter(|b| spared.contains(&b.id) || last_good.contains(&b.id));
    add_references(repository, lock, backups, &mut live, &|_| watch(0.5)).await?;
    pruned.spared_backups = spared.into_iter().collect();
    pruned.last_good_backups = last_good.into_iter().collect();
    check_readable(&mut catalog, &removed)?;
    if let Some(lock) = lock {
        let retained = remove_manifests(lock, &catalog, &removed).await?;
        removed.retain(|id| !retained.contains(id));
        check_readable(&mut catalog, &removed)?;
        let backups = catalog.backups.iter().filter(|backup| retained.contains(&backup.id));
        add_references(repository, Some(lock), backups, &mut live, &|_| watch(0.5)).await?;
        pruned.retained_backups = retained.into_iter().collect();
        remove_leftovers(lock, &catalog).await?;
    }
    catalog.backups.retain(|backup| !removed.contains(&backup.id));
    pruned.kept_backups = catalog.backups.len();
    pruned.removed_backups = removed.into_iter().collect();

    // Hints are not in `live`, because a backup that lacks them is not damaged. A prune of 0.4.0 removes them.
    let hints: HashSet<_> =
        catalog.backups.iter().filter_map(|b| Some(b.manifest.hints?.0)).collect();
    garbage.retain(|(hash, ..)| !live.contains(hash) && !hints.contains(hash));
    pruned.removed_objects = garbage.len();
    pruned.freed_bytes = garbage.iter().map(|(.., bytes)| bytes).sum();
    let Some(lock) = lock else { return Ok(pruned) };
    if !temporary.is_empty() {
        lock.check().await?;
    }
    delete_all(repository, &temporary).await?;
    let mut obsolete_marks = marks;
    obsolete_marks.retain(|hash| !live.contains(hash));
    for (number, batch) in garbage.chunks(BATCH_MAX).enumerate() {
        watch(0.5 + 0.5 * (number * BATCH_MAX) as f64 / garbage.len() as f64)?;
        let paths: Vec<_> = batch.iter().map(|(_, path, _)| path.clone()).collect();
        let retained: HashSet<_> = lock.delete_objects(&paths).await?.into_iter().collect();
        for (hash, _, bytes) in batch.iter().filter(|(_, path, _)| retained.contains(path)) {
            // A later backup could reuse an object that the server retains.
            obsolete_marks.remove(hash);
            pruned.retained_objects += 1;
            pruned.removed_objects -= 1;
            pruned.freed_bytes -= bytes;
        }
    }
    suspects::clear(repository, obsolete_marks).await;
    Ok(pruned)
}

/// Nothing is garbage for certain while the references of a remaining backup are unknown.
fn check_readable(catalog: &mut Catalog, removed: &BTreeSet<String>) -> Result<(), Error> {
    let remaining = catalog.damaged.iter().position(|(id, _)| !removed.contains(id));
    let Some(position) = remaining else { return Ok(()) };
    let hint = crate::removal_hint(catalog.damaged.iter().map(|(id, _)| id));
    Err(catalog.damaged.swap_remove(position).1.hint(hint))
}

/// Adds every object that `backups` need to `live`. Fails at a damaged index, and with a lock marks it for repair.
async fn add_references<'a>(
    repository: &Repository,
    lock: Option<&Lock<'_>>,
    backups: impl Iterator<Item = &'a Backup>,
    live: &mut HashSet<Hash>,
    watch: Watcher<'_>,
) -> Result<(), Error> {
    let mut indexes = HashSet::new();
    for Backup { manifest, .. } in backups {
        indexes.extend(manifest.indexes.values().map(|index| index.hash));
    }
    live.extend(&indexes);
    let mut done = 0_usize;
    let total = indexes.len();
    let read = |hash| async move {
        let index = repository.index(hash).await;
        if lock.is_some() && index.as_ref().is_err_and(|error| error.kind == ErrorKind::Damaged) {
            suspects::mark(repository, [hash].into()).await.ok();
        }
        index
    };
    let mut read = stream::iter(indexes).map(read).buffer_unordered(CONCURRENCY);
    while let Some(index) = read.try_next().await? {
        live.extend(index.into_values());
        done += 1;
        watch(0.5 * done as f64 / total as f64)?;
    }
    Ok(())
}

/// Deletes files in batches, and returns those that the server retains.
async fn delete_all(repository: &Repository, paths: &[String]) -> Result<HashSet<String>, Error> {
    let mut retained = HashSet::new();
    for batch in paths.chunks(BATCH_MAX) {
        retained.extend(repository.store.delete(batch).await?);
    }
    Ok(retained)
}

/// Durably unlists the backups in `removed`, and those whose manifests may yet be written. Returns the ids that the
/// server retains.
async fn remove_manifests(
    lock: &Lock<'_>,
    catalog: &Catalog,
    removed: &BTreeSet<String>,
) -> Result<BTreeSet<String>, Error> {
    let repository = lock.repository;
    let store = &lock.repository.store;
    let is_kept = |id: &str| catalog.paths.contains(&manifest_path(id)) && !removed.contains(id);
    let pending = catalog.ids(".pending").filter(|id| catalog.is_pending(id));
    let revoked: Vec<_> = pending.filter(|id| !is_kept(id) && !catalog.is_revoked(id)).collect();
    if !removed.is_empty() || !revoked.is_empty() {
        lock.check().await?;
    }
    let paths: Vec<_> = removed.iter().map(String::as_str).map(manifest_path).collect();
    let retained = delete_all(repository, &paths).await?;
    let is_retained = |id: &str| retained.contains(&manifest_path(id));
    for id in revoked.into_iter().filter(|id| !is_retained(id)) {
        if let Some(directory) = store.directory() {
            directory.rename(&pending_path(id), &revoked_path(id)).await?;
        } else {
            store.put(&revoked_path(id), Vec::new()).await?;
        }
    }
    // An interrupted prune may have deleted manifests too.
    if let Some(directory) = store.directory() {
        directory.sync(MANIFESTS).await?;
    }
    Ok(removed.iter().filter(|id| is_retained(id)).cloned().collect())
}

/// Deletes the markers that have no further use, and the temporary files outside the object directories.
async fn remove_leftovers(lock: &Lock<'_>, catalog: &Catalog) -> Result<(), Error> {
    let mut paths = Vec::new();
    for id in catalog.ids(".revoked") {
        paths.extend([manifest_path(id), pending_path(id)]);
    }
    for id in catalog.ids(".pending.released") {
        let pending = pending_path(id);
        paths.push(if catalog.paths.contains(&pending) {
            pending
        } else {
            released_path(&pending)
        });
    }
    paths.retain(|path| catalog.paths.contains(path));
    if let Some(directory) = lock.repository.store.directory() {
        let is_temporary = |path: &String| Directory::temporary_for(path).is_some();
        paths.extend(catalog.paths.iter().filter(|path| is_temporary(path)).cloned());
        paths.extend(directory.paths(HISTORIES).await?.into_iter().filter(is_temporary));
        if lock.repository.unlocked.is_some() {
            let slots = directory.paths(KEYS).await?.into_iter();
            paths.extend(
                slots.filter(|p| Directory::temporary_for(p).and_then(keys::id_at).is_some()),
            );
        }
        let root = directory.paths("").await?.into_iter();
        paths.extend(root.filter(|path| Directory::temporary_for(path) == Some(MARKER)));
    }
    delete_all(lock.repository, &paths).await?;
    lock.delete_leftovers().await
}
