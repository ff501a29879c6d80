//! Writes a backup of a device that does not change meanwhile.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet, HashSet},
    ops::Range,
};

use blake3::Hash;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tidewater_client::{BlockDevice, BlockDeviceExt as _};

use crate::{
    CONCURRENCY, Lock, Repository, Watcher,
    format::{self, Backup, CHUNK_BYTES, INDEX_SPAN, Index, IndexRef, Manifest, Source, VERSION},
    repository::{compute, manifest_path, object_path},
};
use crate::{Error, ErrorKind};

/// How much of the repository's content a new backup relies on.
pub enum Base {
    /// Read the entire device, and trust the objects that exist.
    Objects,
    /// Read only the ranges that may differ from this backup, which has the same size and was found under the lock.
    Backup(Box<Backup>, Vec<Range<u64>>),
    /// Read the entire device, and replace any of its objects that is corrupt.
    Nothing,
}

/// The positions of the chunks to read, by index number.
#[derive(Default)]
struct Plan(BTreeMap<u64, BTreeSet<u16>>);

impl Plan {
    fn add(&mut self, range: Range<u64>) {
        for offset in
            (range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES)).map(|c| c * CHUNK_BYTES)
        {
            let position = offset % INDEX_SPAN / CHUNK_BYTES;
            self.0.entry(offset / INDEX_SPAN).or_default().insert(position as u16);
        }
    }

    async fn of(device: &impl BlockDevice, base: &Base, watch: Watcher<'_>) -> Result<Self, Error> {
        let (mut plan, size) = (Self::default(), device.info().size_bytes);
        if let Base::Backup(_, changed) = base {
            for range in changed.iter().filter(|range| range.start < size) {
                plan.add(range.start..range.end.min(size));
            }
            return Ok(plan);
        }
        let query = |start: u64| async move {
            device.extents(start..size.min(start + INDEX_SPAN)).await.map(|runs| (start, runs))
        };
        let starts = (0..size).step_by(INDEX_SPAN as usize);
        let mut answers = stream::iter(starts).map(query).buffered(CONCURRENCY);
        while let Some((mut offset, runs)) = answers.try_next().await? {
            watch(0.0)?;
            for run in runs {
                if run.data {
                    plan.add(offset..offset + run.len);
                }
                offset += run.len;
            }
        }
        Ok(plan)
    }
}

struct Uploader<'a> {
    repository: &'a Repository,
    distrusts: bool,
    /// Objects of the current index that are stored or being stored.
    claimed: RefCell<HashSet<Hash>>,
    added_bytes: Cell<u64>,
}

impl Uploader<'_> {
    /// Stores `data` unless the repository has it. Returns `None` for zeroes, which are not stored.
    async fn store(&self, data: Bytes) -> Result<Option<Hash>, Error> {
        let content = data.clone();
        let hash = compute(move || content.iter().any(|&b| b != 0).then(|| blake3::hash(&content)));
        let Some(hash) = hash.await else { return Ok(None) };
        let is_new = self.claimed.borrow_mut().insert(hash);
        if is_new && !self.is_stored(hash).await? {
            let stored = compute(move || format::compress(&data))
                .await
                .map_err(|e| Error::storage(format!("compress a chunk: {e}")))?;
            self.added_bytes.update(|added| added + stored.len() as u64);
            self.repository.put(&object_path(hash), stored).await?;
        }
        Ok(Some(hash))
    }

    async fn is_stored(&self, hash: Hash) -> Result<bool, Error> {
        if !self.distrusts {
            return self.repository.exists(&object_path(hash)).await;
        }
        match self.repository.object(hash).await {
            Err(failure) if failure.kind == ErrorKind::Damaged => Ok(false),
            result => result.map(|_| true),
        }
    }
}

pub async fn create(
    lock: &Lock<'_>,
    device: &impl BlockDevice,
    source: Source,
    base: Base,
    watch: Watcher<'_>,
) -> Result<Backup, Error> {
    let (repository, size_bytes) = (lock.repository, device.info().size_bytes);
    let Plan(plan) = Plan::of(device, &base, watch).await?;
    let planned_bytes = plan.values().map(BTreeSet::len).sum::<usize>() as u64 * CHUNK_BYTES;
    let distrusts = matches!(base, Base::Nothing);
    let uploader =
        &Uploader { repository, distrusts, claimed: RefCell::default(), added_bytes: Cell::new(0) };
    let mut indexes = match base {
        Base::Backup(earlier, _) => earlier.manifest.indexes,
        Base::Objects | Base::Nothing => BTreeMap::new(),
    };
    let mut read_bytes = 0_u64;
    for (number, positions) in plan {
        let mut index = match indexes.remove(&number) {
            Some(earlier) => repository.index(earlier.hash).await.map_err(|failure| {
                failure.hint("--full creates a backup that does not depend on earlier ones")
            })?,
            None => Index::new(),
        };
        let range = |position| format::chunk_range(size_bytes, number, position);
        let copy = |position| async move {
            let (offset, len) = range(position);
            let hash = uploader.store(device.read_at(offset, len as u32).await?).await?;
            Ok::<_, Error>((position, hash))
        };
        let positions = positions.into_iter().map(u64::from);
        let mut copied = stream::iter(positions).map(copy).buffer_unordered(CONCURRENCY);
        while let Some((position, hash)) = copied.try_next().await? {
            index.remove(&position);
            index.extend(hash.map(|hash| (position, hash)));
            read_bytes += range(position).1;
            watch(read_bytes as f64 / planned_bytes as f64)?;
        }
        let data_bytes = index.keys().map(|&position| range(position).1).sum();
        let hash = uploader.store(format::encode_index(&index).into()).await?;
        indexes.extend(hash.map(|hash| (number, IndexRef { hash, data_bytes })));
        uploader.claimed.borrow_mut().clear();
    }
    let created_ms = jiff::Timestamp::now().as_millisecond().cast_unsigned();
    let added_bytes = uploader.added_bytes.get();
    let manifest = Manifest {
        format: VERSION,
        source,
        created_ms,
        size_bytes,
        read_bytes,
        added_bytes,
        indexes,
    };
    publish(lock, manifest).await
}

/// A prune removes a broken lock before it lists the manifests. If the lock outlives the write, every later prune
/// therefore sees this manifest.
async fn publish(lock: &Lock<'_>, manifest: Manifest) -> Result<Backup, Error> {
    let (id, stored) = manifest.encode();
    let path = manifest_path(&id);
    lock.check().await?;
    lock.repository.put(&path, stored).await?;
    if let Err(failure) = lock.check().await {
        lock.repository.delete(&path).await?;
        return Err(failure);
    }
    Ok(Backup { id, manifest })
}
