//! Reads any range of a backup without restoring it. Each chunk is fetched on demand, and checked against its hash.

mod cache;
pub(crate) mod stored;
mod ticket;

use std::{fmt, sync::Arc};

use bytes::Bytes;
use tidewater_client::keys::VolumeKey;
use tokio::sync::Semaphore;

pub use self::ticket::Ticket;
use self::{cache::Cache, stored::Indexes};
use crate::{
    Backup, CONCURRENCY, Error, ErrorKind, Repository, blocking, format::CHUNK_BYTES,
    lock::protect_mount,
};

/// Chunks that are fetched ahead of sequential reads, to hide a bucket's latency.
const READ_AHEAD_CHUNKS: u64 = 4;
/// The number of chunks, and of indexes, that stay in memory.
const CACHED: usize = 64;

/// An open backup.
pub struct Reader {
    repository: Repository,
    backup: Backup,
    key: Option<VolumeKey>,
    lock: u128,
    indexes: Indexes,
    /// Plaintext, or `None` for a chunk of zeroes.
    chunks: Cache<Option<Bytes>>,
    fetches: Semaphore,
    read_aheads: Arc<Semaphore>,
}

/// Omits the cached data.
impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader").field("backup", &self.backup.id).finish_non_exhaustive()
    }
}

impl Reader {
    /// Opens a backup, which fetches only its manifest.
    pub async fn open(ticket: &Ticket) -> Result<Arc<Self>, Error> {
        let repository = ticket.connect()?;
        let backup = repository.backup(&ticket.backup).await?;
        let backup = backup.ok_or_else(|| repository.unknown(&ticket.backup))?;
        Ok(Arc::new(Self {
            repository,
            backup,
            key: ticket.volume_key.clone().and_then(VolumeKey::from_exposed),
            lock: ticket.lock,
            indexes: Indexes::new(CACHED),
            chunks: Cache::new(CACHED),
            fetches: Semaphore::new(CONCURRENCY),
            read_aheads: Arc::new(Semaphore::new(CONCURRENCY / 2)),
        }))
    }

    /// The backup that is being read.
    pub fn backup(&self) -> &Backup {
        &self.backup
    }

    /// Like [`protect`](crate::protect), but the protection outlasts a crash by 30 minutes, so that another reader of
    /// the same ticket can continue it without a gap.
    pub async fn protect<T>(&self, warn: impl FnOnce(Error), work: impl Future<Output = T>) -> T {
        protect_mount(&self.repository, &self.backup, self.lock, warn, work).await
    }

    /// Reads a range of the volume's plaintext.
    pub async fn read(self: &Arc<Self>, offset: u64, len: u32) -> Result<Bytes, Error> {
        let end = offset.saturating_add(len.into());
        if end > self.backup.manifest.size_bytes {
            let message = format!("offset {end} is beyond the end of backup {}", self.backup.id);
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        let mut data = Vec::with_capacity(len as usize);
        for number in offset / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES) {
            let start = number * CHUNK_BYTES;
            let from = offset.saturating_sub(start) as usize;
            let to = (end - start).min(CHUNK_BYTES) as usize;
            if from == 0 {
                self.read_ahead(number);
            }
            match self.chunk(number).await? {
                Some(chunk) => data.extend_from_slice(&chunk[from..to]),
                None => data.resize(data.len() + to - from, 0),
            }
        }
        Ok(data.into())
    }

    /// Starts to fetch the chunks after `number`, if the two before it have been read.
    fn read_ahead(self: &Arc<Self>, number: u64) {
        if number < 2 || !(number - 2..number).all(|earlier| self.chunks.contains(earlier)) {
            return;
        }
        let ahead = number + 1..=number + READ_AHEAD_CHUNKS;
        for next in ahead.filter(|&next| !self.chunks.contains(next)) {
            let Ok(permit) = Arc::clone(&self.read_aheads).try_acquire_owned() else { return };
            let reader = Arc::clone(self);
            tokio::spawn(async move {
                // A read that needs the chunk repeats a failed fetch, and reports the error.
                drop(reader.chunk(next).await);
                drop(permit);
            });
        }
    }

    async fn chunk(&self, number: u64) -> Result<Option<Bytes>, Error> {
        self.chunks.cell(number).get_or_try_init(|| Box::pin(self.fetch(number))).await.cloned()
    }

    async fn fetch(&self, number: u64) -> Result<Option<Bytes>, Error> {
        let _permit = self.fetches.acquire().await;
        let stored = self.indexes.chunk(&self.repository, &self.backup.manifest, number).await?;
        let Some(stored) = stored else { return Ok(None) };
        let offset = number * CHUNK_BYTES;
        let plain = match self.key.clone() {
            Some(key) => blocking(move || key.decrypt(offset, &stored)).await,
            None => stored,
        };
        Ok(Some(plain.into()))
    }
}
