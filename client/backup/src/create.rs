//! Writes a backup of a device that does not change meanwhile.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet, HashSet},
    ops::Range,
};

use blake3::Hash;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tidewater_client::{BlockDevice, BlockDeviceExt as _, Run};

use crate::{
    CONCURRENCY, Error, ErrorKind, History, Lock, Repository, Watcher, blocking,
    format::{self, Backup, CHUNK_BYTES, INDEX_SPAN, Index, IndexRef, Manifest},
    repository::{
        SPARES, manifest_path, new_spare_path, object_directory, object_path, pending_path,
    },
    suspects,
};

/// How much of the repository's content a new backup relies on. It never relies on an object that
/// [`verify`](crate::verify) has marked as damaged.
#[derive(Debug)]
#[non_exhaustive]
pub enum Base {
    /// Read the entire device, and trust the objects that exist.
    Objects,
    /// Read only the ranges that may differ from this backup, which has the same size and was found under the lock.
    Backup(Box<Backup>, Vec<Range<u64>>),
    /// Read the entire device, and replace any of its objects that is corrupt.
    Nothing,
}

impl Base {
    /// Extends the ranges to read by the chunks that the earlier backup stores in `suspects`.
    async fn avoiding(
        mut self,
        repository: &Repository,
        suspects: &HashSet<Hash>,
        watch: Watcher<'_>,
    ) -> Result<Self, Error> {
        if suspects.is_empty() {
            return Ok(self);
        }
        let Self::Backup(earlier, changed) = &mut self else { return Ok(self) };
        let read = |(number, index): (u64, IndexRef)| async move {
            (number, repository.index(index.hash).await)
        };
        let mut indexes =
            stream::iter(earlier.manifest.indexes.clone()).map(read).buffer_unordered(CONCURRENCY);
        while let Some((number, index)) = indexes.next().await {
            watch(0.0)?;
            let index = match index {
                // The verification could not check the chunks of this index either.
                Err(error) if error.kind == ErrorKind::Damaged => return Ok(Self::Nothing),
                result => result?,
            };
            for (position, _) in index.into_iter().filter(|(_, hash)| suspects.contains(hash)) {
                let (offset, len) =
                    format::chunk_range(earlier.manifest.size_bytes, number, position);
                changed.push(offset..offset + len);
            }
        }
        Ok(self)
    }
}

/// The positions of the chunks to read, by index number.
#[derive(Debug, Default)]
pub(crate) struct ChunksToRead(pub(crate) BTreeMap<u64, BTreeSet<u16>>);

impl ChunksToRead {
    pub(crate) fn add(&mut self, range: Range<u64>) {
        for offset in
            (range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES)).map(|c| c * CHUNK_BYTES)
        {
            let position = offset % INDEX_SPAN / CHUNK_BYTES;
            self.0.entry(offset / INDEX_SPAN).or_default().insert(position as u16);
        }
    }

    /// Adds the data among `runs`, which start at `offset`.
    pub(crate) fn add_data(&mut self, mut offset: u64, runs: &[Run]) {
        for run in runs {
            if run.data {
                self.add(offset..offset + run.len);
            }
            offset += run.len;
        }
    }

    async fn of(device: &impl BlockDevice, base: &Base, watch: Watcher<'_>) -> Result<Self, Error> {
        let mut plan = Self::default();
        let size = device.info().size_bytes;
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
        while let Some((offset, runs)) = answers.try_next().await? {
            watch(0.0)?;
            plan.add_data(offset, &runs);
        }
        Ok(plan)
    }
}

struct Uploader<'a> {
    lock: &'a Lock<'a>,
    distrusts: bool,
    /// The objects that are marked as damaged.
    suspects: HashSet<Hash>,
    /// The suspects that this backup has rewritten or found intact.
    repaired: RefCell<HashSet<Hash>>,
    /// Objects of the current index that are stored or being stored.
    claimed: RefCell<HashSet<Hash>>,
    /// The directories of the objects that other processes wrote, and perhaps did not sync.
    reused: RefCell<BTreeSet<String>>,
    added_bytes: Cell<u64>,
}

impl Uploader<'_> {
    /// Stores `data` unless the repository has it. Returns `None` for zeroes, which are not stored.
    async fn store(&self, data: Bytes) -> Result<Option<Hash>, Error> {
        let content = data.clone();
        let cipher = self.lock.repository.cipher.clone();
        let hash = blocking(move || content.iter().any(|&b| b != 0).then(|| cipher.hash(&content)));
        let Some(hash) = hash.await else { return Ok(None) };
        let is_new = self.claimed.borrow_mut().insert(hash);
        if !is_new {
            return Ok(Some(hash));
        }
        let path = object_path(hash);
        if self.is_stored(&path, hash).await? {
            self.reused.borrow_mut().insert(object_directory(hash));
        } else {
            self.upload(&path, data.clone()).await?;
        }
        if self.lock.is_condemned(&path) && !self.has_spare(hash).await? {
            self.upload(&new_spare_path(hash), data).await?;
        }
        if self.suspects.contains(&hash) {
            self.repaired.borrow_mut().insert(hash);
        }
        Ok(Some(hash))
    }

    async fn upload(&self, path: &str, data: Bytes) -> Result<(), Error> {
        let cipher = self.lock.repository.cipher.clone();
        let name = path.to_owned();
        let stored =
            blocking(move || format::compress(&data).map(|frame| cipher.seal(&name, frame))).await;
        let stored = stored.map_err(|e| Error::storage(format!("cannot compress {path}: {e}")))?;
        self.added_bytes.update(|added| added + stored.len() as u64);
        self.lock.repository.store.put(path, stored).await
    }

    async fn is_stored(&self, path: &str, hash: Hash) -> Result<bool, Error> {
        if !self.distrusts && !self.suspects.contains(&hash) {
            return self.lock.repository.store.exists(path).await;
        }
        match self.lock.repository.object_at(path, hash).await {
            Err(error) if error.kind == ErrorKind::Damaged => Ok(false),
            result => result.map(|_| true),
        }
    }

    async fn has_spare(&self, hash: Hash) -> Result<bool, Error> {
        for path in self.lock.repository.spares(hash).await? {
            if !self.lock.is_condemned(&path) && self.is_stored(&path, hash).await? {
                self.reused.borrow_mut().insert(SPARES.to_owned());
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn sync_reused(&self) -> Result<(), Error> {
        let Some(root) = self.lock.repository.store.directory() else { return Ok(()) };
        for directory in self.reused.take() {
            root.sync(&directory).await?;
        }
        Ok(())
    }
}

/// Backs up `device`, which holds the snapshot that `history` was read for. Refuses a source that has
/// [keys](crate::Source::keys), because an ordinary handle decrypts, and the backup would label plaintext as ciphertext.
pub async fn create(
    lock: &Lock<'_>,
    device: &impl BlockDevice,
    history: History,
    base: Base,
    watch: Watcher<'_>,
) -> Result<Backup, Error> {
    if history.source.keys.is_some() {
        let name = &history.source.volume;
        let message = format!("a backup with the keys of volume {name:?} must hold ciphertext");
        return Err(Error::new(ErrorKind::Invalid, message).hint("use `tidewater backup create`"));
    }
    create_stored(lock, device, history, base, watch).await
}

/// Like [`create`], for a device that returns a volume's stored bytes. The source must have
/// [keys](crate::Source::keys) if and only if the volume is encrypted.
pub async fn create_stored(
    lock: &Lock<'_>,
    device: &impl BlockDevice,
    history: History,
    base: Base,
    watch: Watcher<'_>,
) -> Result<Backup, Error> {
    let repository = lock.repository;
    let size_bytes = device.info().size_bytes;
    // A backup must not mix plaintext with ciphertext.
    let is_encrypted = history.source.keys.is_some();
    let base = match base {
        Base::Backup(earlier, _) if earlier.manifest.source.keys.is_some() != is_encrypted => {
            Base::Objects
        }
        base => base,
    };
    let suspects = suspects::list(repository).await?;
    let base = base.avoiding(repository, &suspects, watch).await?;
    let ChunksToRead(plan) = ChunksToRead::of(device, &base, watch).await?;
    let planned_bytes = plan.values().map(BTreeSet::len).sum::<usize>() as u64 * CHUNK_BYTES;
    let distrusts = matches!(base, Base::Nothing);
    let uploader = &Uploader {
        lock,
        distrusts,
        suspects,
        repaired: RefCell::default(),
        reused: RefCell::default(),
        claimed: RefCell::default(),
        added_bytes: Cell::new(0),
    };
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
    uploader.sync_reused().await?;
    suspects::clear(repository, uploader.repaired.take()).await;
    let (generation, sequence) = history.next();
    let manifest = Manifest {
        format: history.source.manifest_format(),
        source: history.source.clone(),
        generation,
        sequence,
        created_ms: crate::now_ms(),
        size_bytes,
        read_bytes,
        added_bytes: uploader.added_bytes.get(),
        indexes,
    };
    let (id, stored) = manifest.encode(&repository.cipher);
    let backup = Backup { id, manifest };
    history.write(repository, &backup).await?;
    publish(lock, &backup.id, stored).await?;
    Ok(backup)
}

/// Writes a manifest. A prune that takes the lock over after the first check finds the pending marker, and revokes the
/// backup unless it also finds the manifest.
async fn publish(lock: &Lock<'_>, id: &str, manifest: Vec<u8>) -> Result<(), Error> {
    let repository = lock.repository;
    let pending = [pending_path(id)];
    repository.store.put(&pending[0], Vec::new()).await?;
    if let Err(error) = lock.check().await {
        repository.release(&pending).await.ok();
        return Err(error);
    }
    // After a failure the marker stays: the manifest may still arrive, or a prune's listing may have missed it.
    repository.put_record(&manifest_path(id), manifest).await?;
    lock.check().await?;
    // A marker that remains only makes the retention rules keep one more backup.
    repository.release(&pending).await.ok();
    Ok(())
}
