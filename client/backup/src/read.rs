//! Restores and verifies backups. Neither needs a lock, so both work on a read-only repository.

use std::collections::{BTreeMap, HashMap, HashSet};

use blake3::Hash;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;
use tidewater_client::{BlockDevice, BlockDeviceExt as _};

use crate::{
    CONCURRENCY, Error, ErrorKind, Repository, Watcher,
    format::{self, Backup},
    repository::{OBJECTS, damaged, hash_at, manifest_path, not_authentic, object_path},
    scrub::{
        damage,
        stamps::{Stamps, Subject},
    },
    suspects,
};

pub(crate) fn misfit(hash: Hash) -> Error {
    damaged(&object_path(hash), "not of the length that its position requires")
}

/// Keeps a caller that is unaware of encrypted volumes from writing ciphertext to a plain volume.
pub(crate) fn check_plain(backup: &Backup) -> Result<(), Error> {
    if backup.manifest.source.keys.is_none() {
        return Ok(());
    }
    let message = format!("backup {backup} is of an encrypted volume, and holds ciphertext");
    Err(Error::new(ErrorKind::Invalid, message).hint("use `tidewater backup restore`"))
}

/// Writes a backup's data to a device of its size that reads as zeroes. Refuses the backup of an encrypted volume,
/// which needs [`restore_stored`].
pub async fn restore(
    repository: &Repository,
    backup: &Backup,
    device: &impl BlockDevice,
    watch: Watcher<'_>,
) -> Result<(), Error> {
    check_plain(backup)?;
    restore_stored(repository, backup, device, watch).await
}

/// Like [`restore`], but also accepts a backup that has [keys](crate::Source::keys). The device must then come from an
/// import with [`Encryption::Ciphertext`](tidewater_client::keys::Encryption::Ciphertext).
pub async fn restore_stored(
    repository: &Repository,
    Backup { manifest, .. }: &Backup,
    device: &impl BlockDevice,
    watch: Watcher<'_>,
) -> Result<(), Error> {
    let mut done = 0_u64;
    let total = manifest.data_bytes();
    for (&number, index) in &manifest.indexes {
        let copy = |(position, hash)| async move {
            let (offset, len) = format::chunk_range(manifest.size_bytes, number, position);
            let data = repository.object(hash).await?;
            if data.len() as u64 != len {
                return Err(misfit(hash));
            }
            device.write_at(offset, data).await?;
            Ok(len)
        };
        let chunks = repository.index(index.hash).await?;
        let mut copied = stream::iter(chunks).map(copy).buffer_unordered(CONCURRENCY);
        while let Some(len) = copied.try_next().await? {
            done += len;
            watch(done as f64 / total as f64)?;
        }
    }
    Ok(device.flush().await?)
}

/// The result of a verification.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Verified {
    /// The number of backups that were checked.
    pub backups: usize,
    /// Distinct chunks that were read.
    pub chunks: usize,
    /// The missing and corrupt files.
    pub damaged: Vec<Damage>,
    /// Why the damaged objects could not be marked, as in a read-only repository. Later backups then still trust them.
    #[serde(skip)]
    pub marking_failure: Option<String>,
    /// Whether any object is marked as damaged, or was before the verification.
    #[serde(skip)]
    pub had_damage: bool,
}

/// A missing or corrupt file, and the backups that need it.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Damage {
    /// The file's path in the repository.
    pub object: String,
    /// What is wrong with the file.
    pub problem: String,
    /// The ids of the backups that need the file. Empty for a key.
    pub backups: Vec<String>,
}

impl Damage {
    /// Whether the file is a backup's manifest, which no later backup rewrites.
    pub fn is_manifest(&self) -> bool {
        self.backups.iter().any(|id| self.object == manifest_path(id))
    }
}

/// Separates damage, which a verification reports, from errors that end it.
fn finding<T>(result: Result<T, Error>) -> Result<Result<T, String>, Error> {
    match result {
        Err(failure) if failure.kind == ErrorKind::Damaged => Ok(Err(failure.message)),
        result => result.map(Ok),
    }
}

/// Reads every object of one backup, or of all, and checks it against its hash. Marks the damaged objects for
/// repair, and records the time of the check.
pub async fn verify(
    repository: &Repository,
    only: Option<&str>,
    watch: Watcher<'_>,
) -> Result<Verified, Error> {
    let mut stamps = Stamps::list(repository, crate::now_ms()).await?;
    let (backups, unreadable) = if let Some(wanted) = only {
        (vec![repository.find(wanted).await?.backup], Vec::new())
    } else {
        let catalog = repository.catalog().await?;
        (catalog.backups, catalog.damaged)
    };
    // Each chunk's length, or its problem.
    let mut checked: HashMap<Hash, Result<u64, String>> = HashMap::new();
    let mut found = BTreeMap::new();
    let mut damaged_hashes = HashSet::new();
    let total: u64 = backups.iter().map(|backup| backup.manifest.data_bytes()).sum();
    let mut done = 0_u64;
    for Backup { id, manifest } in &backups {
        let mut problems = HashMap::new();
        for (&number, index) in &manifest.indexes {
            let chunks = finding(repository.index(index.hash).await)?.unwrap_or_else(|problem| {
                problems.insert(index.hash, problem);
                format::Index::new()
            });
            let mut new: Vec<_> =
                chunks.values().filter(|h| !checked.contains_key(*h)).copied().collect();
            new.sort_unstable_by_key(|hash| *hash.as_bytes());
            new.dedup();
            let check = |hash| async move {
                let length = repository.object(hash).await.map(|data| data.len() as u64);
                finding(length).map(|length| (hash, length))
            };
            let mut results = stream::iter(new).map(check).buffer_unordered(CONCURRENCY);
            let mut partial = done;
            while let Some((hash, length)) = results.try_next().await? {
                partial += length.as_ref().unwrap_or(&0);
                checked.insert(hash, length);
                watch(partial as f64 / total as f64)?;
            }
            for (position, hash) in chunks {
                let (_, expected) = format::chunk_range(manifest.size_bytes, number, position);
                let problem = match &checked[&hash] {
                    Ok(length) if *length == expected => continue,
                    Ok(_) => misfit(hash).message,
                    Err(problem) => problem.clone(),
                };
                problems.insert(hash, problem);
            }
            done += index.data_bytes;
            watch(done as f64 / total as f64)?;
        }
        // A backup that was pruned meanwhile is not damaged.
        if problems.is_empty() || !repository.store.exists(&manifest_path(id)).await? {
            continue;
        }
        for (hash, problem) in problems {
            damaged_hashes.insert(hash);
            let object = object_path(hash);
            let damage = Damage { object: object.clone(), problem, backups: Vec::new() };
            found.entry(object).or_insert(damage).backups.push(id.clone());
        }
    }
    damaged_hashes.extend(unreadable.iter().map(|(id, _)| suspects::of_manifest(id)));
    let mut intact: HashSet<_> =
        checked.iter().filter(|(_, length)| length.is_ok()).map(|(&hash, _)| hash).collect();
    intact.extend(
        backups.iter().flat_map(|backup| backup.manifest.indexes.values()).map(|index| index.hash),
    );
    let subject = match only {
        Some(_) => Subject::Backup(backups[0].id.clone()),
        None => Subject::All,
    };
    if subject == Subject::All {
        // The stamp also vouches for the objects that no backup needs, because a later one may reuse them.
        let stored = repository.store.list(OBJECTS).await?;
        let others = stored.iter().filter_map(|file| hash_at(&file.path));
        let others =
            others.filter(|hash| !intact.contains(hash) && !checked.contains_key(hash)).collect();
        damaged_hashes.extend(damage::among(repository, &others, &|_| watch(1.0)).await?);
        intact.extend(backups.iter().map(|backup| suspects::of_manifest(&backup.id)));
    }
    // A repository that cannot be marked is reported below.
    let mut marks = suspects::list(repository).await.unwrap_or_default();
    let had_damage = !marks.is_empty() || !damaged_hashes.is_empty();
    marks.retain(|hash| intact.contains(hash) && !damaged_hashes.contains(hash));
    suspects::clear(repository, marks).await;
    let marked = suspects::mark(repository, damaged_hashes).await;
    if marked.is_ok() {
        // A read-only repository keeps the time of its earlier check.
        stamps.add(repository, subject).await.ok();
    }
    let backups = backups.len() + unreadable.len();
    let manifests = unreadable.into_iter().map(|(id, failure)| Damage {
        object: manifest_path(&id),
        problem: failure.message,
        backups: vec![id],
    });
    let slots = if only.is_none() { repository.damaged_slots().await? } else { Vec::new() };
    let slots = slots.into_iter().map(|object| Damage {
        problem: not_authentic(&object).message,
        object,
        backups: Vec::new(),
    });
    Ok(Verified {
        backups,
        chunks: checked.len(),
        damaged: manifests.chain(found.into_values()).chain(slots).collect(),
        had_damage,
        marking_failure: marked.err().map(|error| error.message),
    })
}
