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
    CONCURRENCY, Error, ErrorKind, History, Lock, Repository, Watcher,
    format::{self, Backup, CHUNK_BYTES, HintsRef, INDEX_SPAN, Index, IndexRef, Manifest},
    hints,
    repository::{
        SPARES, manifest_path, new_spare_path, object_directory, object_path, pending_path,
    },
    scrub::{damage, sample::Sampled, stamps::Stamps},
    suspects,
};

/// Bounds the memory for the hashes of uploaded objects. Further ones count as reused.
const WRITTEN_MAX: usize = 1 << 20;

/// How much of the repository's content a new backup relies on. It never relies on an object that is marked as
/// damaged, and falls back on [`Base::Nothing`] if a sample of the reused objects has damage.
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
    /// The objects that this backup has uploaded.
    written: RefCell<HashSet<Hash>>,
    /// Whether the backup relies on an object that it has neither written nor read.
    has_trusted: Cell<bool>,
    read_bytes: Cell<u64>,
    added_bytes: Cell<u64>,
}

/// The indexes of a backup, or the damaged objects that it would have relied on.
type Copied = Result<BTreeMap<u64, IndexRef>, HashSet<Hash>>;

impl Uploader<'_> {
    /// Stores the chunks of `device` that `base` lacks, and their indexes.
    async fn copy(
        &self,
        device: &impl BlockDevice,
        base: Base,
        watch: Watcher<'_>,
    ) -> Result<Copied, Error> {
        let size_bytes = device.info().size_bytes;
        let ChunksToRead(plan) = ChunksToRead::of(device, &base, watch).await?;
        let planned = plan.values().map(BTreeSet::len).sum::<usize>();
        let mut indexes = match base {
            Base::Backup(earlier, _) => earlier.manifest.indexes,
            Base::Objects | Base::Nothing => BTreeMap::new(),
        };
        self.has_trusted.set(!indexes.is_empty());
        let mut done = 0_usize;
        for (number, positions) in plan {
            let mut index = Index::new();
            if let Some(earlier) = indexes.remove(&number) {
                match damage::index(self.lock.repository, earlier.hash).await? {
                    Some(entries) => index = entries,
                    None => return Ok(Err([earlier.hash].into())),
                }
            }
            let range = |position| format::chunk_range(size_bytes, number, position);
            let copy = |position| async move {
                let (offset, len) = range(position);
                let hash = self.store(device.read_at(offset, len as u32).await?).await?;
                Ok::<_, Error>((position, hash))
            };
            let positions = positions.into_iter().map(u64::from);
            let mut copied = stream::iter(positions).map(copy).buffer_unordered(CONCURRENCY);
            while let Some((position, hash)) = copied.try_next().await? {
                index.remove(&position);
                index.extend(hash.map(|hash| (position, hash)));
                self.read_bytes.update(|read| read + range(position).1);
                done += 1;
                watch(done as f64 / planned as f64)?;
            }
            let data_bytes = index.keys().map(|&position| range(position).1).sum();
            let hash = self.store(format::encode_index(&index).into()).await?;
            indexes.extend(hash.map(|hash| (number, IndexRef { hash, data_bytes })));
            self.claimed.borrow_mut().clear();
        }
        Ok(Ok(indexes))
    }

    /// Like [`Self::copy`], but then reads a sample of the reused objects. After any damage, checks and repairs them all.
    async fn copy_checked(
        &mut self,
        device: &impl BlockDevice,
        base: Base,
        history: &mut History,
        watch: Watcher<'_>,
    ) -> Result<BTreeMap<u64, IndexRef>, Error> {
        let repository = self.lock.repository;
        let damaged = match self.copy(device, base, watch).await? {
            Ok(indexes) if !self.has_trusted.get() => return Ok(indexes),
            Ok(indexes) => {
                let written = self.written.get_mut();
                match history.cursor().sample(repository, &indexes, written, watch).await? {
                    Sampled::Damaged(damaged) => damaged,
                    sampled => {
                        self.has_trusted.set(matches!(sampled, Sampled::Part));
                        return Ok(indexes);
                    }
                }
            }
            Err(damaged) => damaged,
        };
        // The marks outlast a failure of the repair. Without space for them, the repair may still succeed.
        suspects::mark(repository, damaged.clone()).await.ok();
        self.suspects.extend(damaged);
        self.distrusts = true;
        let copied = self.copy(device, Base::Nothing, watch).await?;
        Ok(copied.expect("a backup without a base reads no index"))
    }

    /// Stores `data` unless the repository has it. Returns `None` for zeroes, which are not stored.
    async fn store(&self, data: Bytes) -> Result<Option<Hash>, Error> {
        let repository = self.lock.repository;
        let Some(hash) = repository.hash_of(data.clone()).await else { return Ok(None) };
        let is_new = self.claimed.borrow_mut().insert(hash);
        if !is_new {
            return Ok(Some(hash));
        }
        let path = object_path(hash);
        let mut needs_spare = self.lock.is_condemned(&path);
        if self.is_stored(&path, hash).await? {
            self.reused.borrow_mut().insert(object_directory(hash));
        } else if let Err(error) = self.upload(&path, data.clone()).await {
            // Some servers forbid overwriting a retained object, even a corrupt one.
            if error.kind != ErrorKind::Refused || !repository.store.exists(&path).await? {
                return Err(error);
            }
            needs_spare = true;
        } else if self.written.borrow().len() < WRITTEN_MAX {
            self.written.borrow_mut().insert(hash);
        }
        if needs_spare && !self.has_spare(hash).await? {
            self.upload(&new_spare_path(hash), data).await?;
        }
        if self.suspects.contains(&hash) {
            self.repaired.borrow_mut().insert(hash);
        }
        Ok(Some(hash))
    }

    async fn upload(&self, path: &str, data: Bytes) -> Result<(), Error> {
        let stored_bytes = self.lock.repository.put_object(path, data).await?;
        self.added_bytes.update(|added| added + stored_bytes);
        Ok(())
    }

    async fn is_stored(&self, path: &str, hash: Hash) -> Result<bool, Error> {
        if !self.distrusts && !self.suspects.contains(&hash) {
            let exists = self.lock.repository.store.exists(path).await?;
            self.has_trusted
                .update(|before| before || exists && !self.written.borrow().contains(&hash));
            return Ok(exists);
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
    mut history: History,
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
    let started_ms = crate::now_ms();
    let stamps = Stamps::before_backup(repository).await?;
    let mut uploader = Uploader {
        lock,
        distrusts: matches!(base, Base::Nothing),
        suspects,
        repaired: RefCell::default(),
        reused: RefCell::default(),
        claimed: RefCell::default(),
        written: RefCell::default(),
        has_trusted: Cell::new(false),
        read_bytes: Cell::new(0),
        added_bytes: Cell::new(0),
    };
    let indexes = Box::pin(uploader.copy_checked(device, base, &mut history, watch)).await?;
    let verified_ms =
        if uploader.has_trusted.get() { stamps.verified_ms() } else { Some(started_ms) };
    let mut hints = None;
    if indexes.values().map(|index| index.data_bytes).sum::<u64>() >= hints::DATA_BYTES_MIN {
        // A backup is complete without hints, so a failure to store them does not fail it.
        hints = uploader.store(hints::encode(&history.hints).into()).await.unwrap_or_default();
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
        verified_ms,
        read_bytes: uploader.read_bytes.get(),
        added_bytes: uploader.added_bytes.get(),
        indexes,
        hints: hints.map(HintsRef),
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
