//! Finds single chunks of a backup through its indexes.

use std::sync::Arc;

use super::cache::Cache;
use crate::{
    Error, Manifest, Repository,
    format::{self, CHUNK_BYTES, INDEX_SPAN, Index},
    read::misfit,
};

pub(crate) const INDEX_CHUNKS: u64 = INDEX_SPAN / CHUNK_BYTES;

/// The cached indexes of one backup.
pub(crate) struct Indexes(Cache<Arc<Index>>);

impl Indexes {
    /// An index takes less than 100 KiB.
    pub(crate) fn new(capacity: usize) -> Self {
        Self(Cache::new(capacity))
    }

    /// The index of one GiB, which is empty if that has no data.
    pub(crate) async fn get(
        &self,
        repository: &Repository,
        manifest: &Manifest,
        number: u64,
    ) -> Result<Arc<Index>, Error> {
        let Some(listed) = manifest.indexes.get(&number) else { return Ok(Arc::default()) };
        let fetch = || async { repository.index(listed.hash).await.map(Arc::new) };
        self.0.cell(number).get_or_try_init(fetch).await.cloned()
    }

    /// A chunk as the volume stored it, or `None` for zeroes.
    pub(crate) async fn chunk(
        &self,
        repository: &Repository,
        manifest: &Manifest,
        chunk: u64,
    ) -> Result<Option<Vec<u8>>, Error> {
        let number = chunk / INDEX_CHUNKS;
        let position = chunk % INDEX_CHUNKS;
        let index = self.get(repository, manifest, number).await?;
        let Some(&hash) = index.get(&position) else { return Ok(None) };
        let stored = repository.object(hash).await?;
        let (_, len) = format::chunk_range(manifest.size_bytes, number, position);
        if stored.len() as u64 == len { Ok(Some(stored)) } else { Err(misfit(hash)) }
    }
}
