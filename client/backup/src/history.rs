//! One small file per volume, from which a new backup learns its place in the order and its possible bases. A backup
//! therefore does not read the manifests of other volumes.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};

use crate::{
    Backup, CONCURRENCY, Error, ErrorKind, Lock, Repository, Source, format,
    repository::{MANIFESTS, pending_path},
    scrub::sample::Cursor,
    store::{BATCH_MAX, file_name},
};

pub(crate) const HISTORIES: &str = "volumes";
const RECORD_BYTES_MAX: u64 = 1 << 20;
/// A search for a base reads one manifest for this many bytes of the volume, so that it costs less than it can save.
const BYTES_PER_MANIFEST: u64 = 16 << 20;
const SEARCH_MIN: usize = 8;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Record {
    generation: u64,
    sequence: u64,
    /// The highest snapshot id in this generation.
    snapshot_id: u64,
    /// Backup ids by snapshot id. The backups may have been pruned, or never completed.
    bases: BTreeMap<u64, String>,
    #[serde(default)]
    cursor: Cursor,
}

impl Record {
    fn add(&mut self, backup: &Backup) {
        let manifest = &backup.manifest;
        if manifest.generation > self.generation {
            self.generation = manifest.generation;
            self.snapshot_id = 0;
        }
        self.sequence = self.sequence.max(manifest.sequence);
        self.snapshot_id = self.snapshot_id.max(manifest.source.snapshot_id);
        self.bases.insert(manifest.source.snapshot_id, backup.id.clone());
    }
}

/// What a repository knows of one volume's earlier backups.
#[derive(Debug)]
pub struct History {
    pub(crate) source: Source,
    /// The chunks that the volume has visited most.
    pub(crate) hints: Vec<u32>,
    record: Record,
    /// Whether the volume has no record, and so may have backups from a release that wrote none.
    is_unrecorded: bool,
}

fn path(repository: &Repository, source: &Source) -> String {
    if repository.unlocked.is_some() {
        let volume = format!("{}-{}", source.cluster, source.volume_id);
        return format!("{HISTORIES}/{}.json", repository.cipher.name(volume.as_bytes()));
    }
    let cluster = blake3::hash(source.cluster.as_bytes()).to_hex();
    format!("{HISTORIES}/{}-{}.json", &cluster[..16], source.volume_id)
}

/// Damage only rules a backup out as a base.
pub(crate) fn usable<T>(result: Result<Option<T>, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.kind == ErrorKind::Damaged => Ok(None),
        result => result,
    }
}

impl History {
    /// Reads the history of the volume that `source` is a snapshot of.
    pub async fn read(lock: &Lock<'_>, source: Source) -> Result<Self, Error> {
        let path = path(lock.repository, &source);
        let stored = lock.repository.store.get(&path, RECORD_BYTES_MAX).await?;
        // A record that is not authentic is rebuilt, like a malformed one.
        let stored =
            stored.map(|s| lock.repository.cipher.open(&path, s.into()).unwrap_or_default());
        let mut record = Record::default();
        match stored.as_ref().map(|stored| serde_json::from_slice(stored)) {
            Some(Ok(stored)) => record = stored,
            Some(Err(_)) => {
                for backup in &lock.repository.catalog().await?.backups {
                    if backup.volume_key() == source.volume_key() {
                        record.add(backup);
                    }
                }
            }
            None => {}
        }
        Ok(Self { source, hints: Vec::new(), record, is_unrecorded: stored.is_none() })
    }

    /// Takes the numbers of the 1 MiB chunks that the volume has visited most, most visited first. The backup stores
    /// them as its [hints](Repository::hints).
    pub fn observe_visits(&mut self, chunks: Vec<u32>) {
        self.hints = chunks;
    }

    /// Takes a bound on the cluster's log index, obtained after [`Self::read`]. Snapshot ids are log indexes, so a
    /// higher id in the history shows that the log has gone back, and a new generation starts.
    pub fn observe_log(&mut self, index_max: u64) {
        if self.record.snapshot_id > index_max.max(self.source.snapshot_id) {
            self.record.generation += 1;
            self.record.snapshot_id = 0;
        }
    }

    /// Finds the backup of the latest earlier snapshot that has the size `size_bytes`. `snapshots` has the id and the
    /// creation time of each snapshot that the volume still has.
    pub async fn base(
        &mut self,
        lock: &Lock<'_>,
        snapshots: &BTreeMap<u64, u64>,
        size_bytes: u64,
    ) -> Result<Option<Backup>, Error> {
        let repository = lock.repository;
        let source = &self.source;
        let is_base = |backup: &Backup| {
            let earlier = &backup.manifest.source;
            (backup.volume_key(), backup.manifest.size_bytes) == (source.volume_key(), size_bytes)
                && earlier.snapshot_id < source.snapshot_id
                && snapshots.get(&earlier.snapshot_id) == Some(&earlier.snapshot_ms)
        };
        if self.is_unrecorded {
            let earlier = || snapshots.range(..source.snapshot_id).map(|(_, &ms)| ms);
            let mut times: Vec<_> =
                earlier().next_back().into_iter().chain(earlier().next()).collect();
            times.dedup();
            for time_ms in times {
                for backup in created_after(repository, time_ms, size_bytes).await? {
                    if is_base(&backup) {
                        self.record.add(&backup);
                    }
                }
            }
        }
        for (_, id) in self.record.bases.range(..source.snapshot_id).rev() {
            if let Some(backup) = usable(repository.backup(id).await)?.filter(is_base) {
                return Ok(Some(backup));
            }
        }
        Ok(None)
    }

    /// Finds a confirmed backup that has exactly this source.
    pub async fn existing(&self, lock: &Lock<'_>) -> Result<Option<Backup>, Error> {
        let Some(id) = self.record.bases.get(&self.source.snapshot_id) else { return Ok(None) };
        if !format::is_id(id) || lock.repository.store.exists(&pending_path(id)).await? {
            return Ok(None);
        }
        let backup = usable(lock.repository.backup(id).await)?;
        Ok(backup.filter(|backup| backup.manifest.source == self.source))
    }

    /// Forgets the bases whose snapshots are not in `snapshots`, which bounds the record's size.
    pub fn retain(&mut self, snapshots: &BTreeMap<u64, u64>) {
        self.record.bases.retain(|id, _| snapshots.contains_key(id));
    }

    /// The progress of the volume's samples, which is stored together with the new backup.
    pub(crate) fn cursor(&mut self) -> &mut Cursor {
        &mut self.record.cursor
    }

    /// The generation and the sequence number of the new backup.
    pub(crate) fn next(&self) -> (u64, u64) {
        (self.record.generation, self.record.sequence.saturating_add(1))
    }

    /// Adds a backup before its manifest is written, so that no manifest has a later generation than the record.
    /// Concurrent backups may overwrite each other's entry, which costs only a base.
    pub(crate) async fn write(
        mut self,
        repository: &Repository,
        backup: &Backup,
    ) -> Result<(), Error> {
        self.record.add(backup);
        let path = path(repository, &self.source);
        match repository.put_record(&path, format::json(&self.record)).await {
            // Some servers forbid overwriting a retained object.
            Err(error) if error.kind == ErrorKind::Refused => Ok(()),
            result => result,
        }
    }
}

/// Reads the first few backups whose ids date from `time_ms` or later. A wrong clock only makes the search fail.
async fn created_after(
    repository: &Repository,
    time_ms: u64,
    size_bytes: u64,
) -> Result<Vec<Backup>, Error> {
    let limit = ((size_bytes / BYTES_PER_MANIFEST) as usize).clamp(SEARCH_MIN, BATCH_MAX);
    let paths = repository.store.list_after(MANIFESTS, &format::id_time(time_ms), limit).await?;
    let ids = paths.iter().filter_map(|path| file_name(path).strip_suffix(".json"));
    let ids: Vec<_> = ids.filter(|id| format::is_id(id)).map(str::to_owned).collect();
    let load = |id: String| async move { usable(repository.manifest(&id).await) };
    let found: Vec<_> = stream::iter(ids).map(load).buffered(CONCURRENCY).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}
