//! Compares a device with a backup by the hashes of their chunks, and writes the difference.
//!
//! A hash that the repository cannot supply is computed from the device. A pruned base or an interrupted update
//! therefore costs local reads, but no further downloads.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use blake3::Hash;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tidewater_client::{BlockDevice, BlockDeviceExt as _, BlockError, Kind};

use crate::{
    Backup, CONCURRENCY, Error, ErrorKind, Repository, Watcher, blocking,
    create::ChunksToRead,
    format::{self, INDEX_SPAN, Index},
    history::usable,
    read::misfit,
};

/// The hash of the index of each GiB that has data. The default describes a device of zeroes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents(BTreeMap<u64, Hash>);

impl Contents {
    /// The contents of a backup.
    pub fn of(backup: &Backup) -> Self {
        Self(backup.manifest.indexes.iter().map(|(&number, index)| (number, index.hash)).collect())
    }

    /// The contents of the backup `id`, unless it has been pruned or is damaged.
    pub async fn load(repository: &Repository, id: &str) -> Result<Option<Self>, Error> {
        Ok(usable(repository.backup(id).await)?.as_ref().map(Self::of))
    }

    /// The contents that a backup of `device` would have.
    pub async fn scan(
        repository: &Repository,
        device: &impl BlockDevice,
        known: &Known,
        watch: Watcher<'_>,
    ) -> Result<Self, Error> {
        let mut contents = Self::default();
        let count = index_count(device);
        for number in 0..count {
            let hash = if let Some(base) = known.unchanged(number) {
                base.0.get(&number).copied()
            } else {
                let watch = |done: f64| watch((number as f64 + done) / count as f64);
                let index = known.index(repository, device, number, &watch).await?;
                (!index.is_empty()).then(|| repository.cipher.hash(&format::encode_index(&index)))
            };
            contents.0.extend(hash.map(|hash| (number, hash)));
        }
        Ok(contents)
    }

    /// A digest that, within one repository, is equal only for equal data.
    pub fn fingerprint(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        for (number, hash) in &self.0 {
            hasher.update(&number.to_le_bytes()).update(hash.as_bytes());
        }
        hasher.finalize().to_string()
    }
}

fn index_count(device: &impl BlockDevice) -> u64 {
    device.info().size_bytes.div_ceil(INDEX_SPAN)
}

async fn stored_index(repository: &Repository, hash: Option<Hash>) -> Result<Index, Error> {
    match hash {
        Some(hash) => repository.index(hash).await,
        None => Ok(Index::new()),
    }
}

/// What is known of a device's data without reading it. The default is nothing.
#[derive(Debug, Default)]
pub struct Known {
    base: Option<Contents>,
    changed: ChunksToRead,
}

impl Known {
    /// Records that the device matches `base` outside the `changed` byte ranges, whose contents are unknown.
    pub fn new(base: Contents, changed: &[Range<u64>]) -> Self {
        let mut known = Self { base: Some(base), changed: ChunksToRead::default() };
        for range in changed {
            known.changed.add(range.clone());
        }
        known
    }

    /// The base, if it describes all of the GiB `number`.
    fn unchanged(&self, number: u64) -> Option<&Contents> {
        self.base.as_ref().filter(|_| !self.changed.0.contains_key(&number))
    }

    /// The base's index of one GiB, if the repository has it.
    async fn base_index(
        &self,
        repository: &Repository,
        number: u64,
    ) -> Result<Option<Index>, Error> {
        let Some(base) = &self.base else { return Ok(None) };
        usable(stored_index(repository, base.0.get(&number).copied()).await.map(Some))
    }

    /// The index of one GiB of the device.
    async fn index(
        &self,
        repository: &Repository,
        device: &impl BlockDevice,
        number: u64,
        watch: Watcher<'_>,
    ) -> Result<Index, Error> {
        watch(0.0)?;
        let size_bytes = device.info().size_bytes;
        let start = number * INDEX_SPAN;
        let (mut index, unknown) = if let Some(index) = self.base_index(repository, number).await? {
            (index, self.changed.0.get(&number).cloned().unwrap_or_default())
        } else {
            let mut data = ChunksToRead::default();
            data.add_data(start, &device.extents(start..size_bytes.min(start + INDEX_SPAN)).await?);
            (Index::new(), data.0.remove(&number).unwrap_or_default())
        };
        let read = |position: u64| async move {
            let (offset, len) = format::chunk_range(size_bytes, number, position);
            let data = device.read_at(offset, len as u32).await?;
            let cipher = repository.cipher.clone();
            let hash = blocking(move || data.iter().any(|&b| b != 0).then(|| cipher.hash(&data)));
            Ok::<_, Error>((position, hash.await))
        };
        let mut done = 0_u32;
        let total = unknown.len();
        let mut hashes =
            stream::iter(unknown).map(u64::from).map(read).buffer_unordered(CONCURRENCY);
        while let Some((position, hash)) = hashes.try_next().await? {
            index.remove(&position);
            index.extend(hash.map(|hash| (position, hash)));
            done += 1;
            watch(f64::from(done) / total as f64)?;
        }
        Ok(index)
    }
}

/// Writes only the blocks of `data` that differ on the device, so that its snapshots need not preserve unchanged blocks.
async fn write_difference(
    device: &impl BlockDevice,
    offset: u64,
    data: Vec<u8>,
) -> Result<(), BlockError> {
    const BLOCK: usize = 4096;
    let old = match device.read_at(offset, data.len() as u32).await {
        Err(error) if error.kind == Kind::Corrupt => return device.write_at(offset, data).await,
        old => old?,
    };
    let differs: Vec<bool> =
        old.chunks(BLOCK).zip(data.chunks(BLOCK)).map(|(a, b)| a != b).collect();
    let mut writes = Vec::new();
    let mut start = 0;
    for run in differs.chunk_by(|a, b| a == b) {
        let end = data.len().min(start + run.len() * BLOCK);
        if run[0] {
            writes.push(device.write_at(offset + start as u64, data[start..end].to_vec()));
        }
        start = end;
    }
    stream::iter(writes).buffer_unordered(CONCURRENCY).try_collect().await
}

/// The chunks in which a device differs from a backup.
#[derive(Debug)]
pub struct Delta<'a> {
    repository: &'a Repository,
    backup: &'a Backup,
    /// Positions only: the hashes would take 32 MiB per TiB.
    chunks: ChunksToRead,
    /// The subset of `chunks` for which the device already has data. These chunks are compared block by block.
    present: ChunksToRead,
    data_bytes: u64,
}

impl<'a> Delta<'a> {
    /// Compares `device` with `backup`. Beyond the backup's end, a larger device is compared with zeroes.
    /// Refuses the backup of an encrypted volume, which needs [`Self::between_stored`].
    pub async fn between(
        repository: &'a Repository,
        backup: &'a Backup,
        device: &impl BlockDevice,
        known: &Known,
        watch: Watcher<'_>,
    ) -> Result<Self, Error> {
        crate::read::check_plain(backup)?;
        Self::between_stored(repository, backup, device, known, watch).await
    }

    /// Like [`Self::between`], for a device that transfers stored bytes. The standby must receive the backup's
    /// [keys](crate::Source::keys).
    pub async fn between_stored(
        repository: &'a Repository,
        backup: &'a Backup,
        device: &impl BlockDevice,
        known: &Known,
        watch: Watcher<'_>,
    ) -> Result<Self, Error> {
        let size_bytes = backup.manifest.size_bytes;
        let count = index_count(device);
        if device.info().size_bytes < size_bytes {
            let message = format!("the volume is smaller than backup {backup}");
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        let (chunks, present) = Default::default();
        let mut delta = Self { repository, backup, chunks, present, data_bytes: 0 };
        for number in 0..count {
            let hash = delta.index_hash(number);
            if known.unchanged(number).is_some_and(|base| base.0.get(&number).copied() == hash) {
                continue;
            }
            let watch = |done: f64| watch((number as f64 + done) / count as f64);
            let (wanted, present) = futures::try_join!(
                delta.unless_pruned(stored_index(repository, hash)),
                known.index(repository, device, number, &watch)
            )?;
            let all: BTreeSet<u64> = wanted.keys().chain(present.keys()).copied().collect();
            for position in all.into_iter().filter(|p| wanted.get(p) != present.get(p)) {
                delta.chunks.0.entry(number).or_default().insert(position as u16);
                if present.contains_key(&position) {
                    delta.present.0.entry(number).or_default().insert(position as u16);
                }
                if wanted.contains_key(&position) {
                    delta.data_bytes += format::chunk_range(size_bytes, number, position).1;
                }
            }
        }
        Ok(delta)
    }

    /// Whether the device equals the backup.
    pub fn is_empty(&self) -> bool {
        self.chunks.0.is_empty()
    }

    /// The uncompressed size of the chunks to download.
    pub fn data_bytes(&self) -> u64 {
        self.data_bytes
    }

    /// Makes the compared device equal to the backup. Fails with [`ErrorKind::NotFound`] if a prune removes the backup
    /// meanwhile.
    pub async fn apply(&self, device: &impl BlockDevice, watch: Watcher<'_>) -> Result<(), Error> {
        let mut done = 0_u32;
        let total = self.chunks.0.values().map(BTreeSet::len).sum::<usize>();
        for (&number, positions) in &self.chunks.0 {
            let index = stored_index(self.repository, self.index_hash(number));
            let index = &self.unless_pruned(index).await?;
            let write = |position: u64| async move {
                let (offset, len) = format::chunk_range(device.info().size_bytes, number, position);
                let Some(&hash) = index.get(&position) else {
                    return Ok(device.discard(offset..offset + len).await?);
                };
                let mut data = self.unless_pruned(self.repository.object(hash)).await?;
                let (_, stored) =
                    format::chunk_range(self.backup.manifest.size_bytes, number, position);
                if data.len() as u64 != stored {
                    return Err(misfit(hash));
                }
                data.resize(len as usize, 0);
                if self.present.0.get(&number).is_some_and(|all| all.contains(&(position as u16))) {
                    return Ok(write_difference(device, offset, data).await?);
                }
                Ok(device.write_at(offset, data).await?)
            };
            let positions = positions.iter().copied().map(u64::from);
            let mut written = stream::iter(positions).map(write).buffer_unordered(CONCURRENCY);
            while written.try_next().await?.is_some() {
                done += 1;
                watch(f64::from(done) / total as f64)?;
            }
        }
        Ok(device.flush().await?)
    }

    fn index_hash(&self, number: u64) -> Option<Hash> {
        self.backup.manifest.indexes.get(&number).map(|index| index.hash)
    }

    /// A prune deletes a manifest before its objects, so a missing object is damage only while the backup is listed.
    async fn unless_pruned<T>(
        &self,
        read: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let result = read.await;
        if result.as_ref().is_err_and(|error| error.kind == ErrorKind::Damaged)
            && self.repository.backup(&self.backup.id).await?.is_none()
        {
            let message = format!("backup {} was pruned while it was being applied", self.backup);
            return Err(Error::new(ErrorKind::NotFound, message).hint(
                "the next update continues with a newer backup, and reuses the downloaded chunks",
            ));
        }
        result
    }
}
