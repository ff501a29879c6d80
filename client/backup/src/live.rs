//! A backup as the source of a live restore.

use std::ops::Range;

use bytes::Bytes;
use tidewater_client::{
    Cluster,
    live::{Source, SourceError},
    rpc,
};

use crate::{
    Access, Backup, Error, ErrorKind, Lock, Repository,
    format::INDEX_SPAN,
    lock::Pin,
    reader::stored::{INDEX_CHUNKS, Indexes},
    records,
    repository::manifest_path,
};

/// Enough for 1 TiB, so that a demand rarely needs a second request to the repository.
const CACHED_INDEXES: usize = 1024;

/// Supplies the stored bytes of a backup, and so needs no key for an encrypted volume.
pub struct LiveBackup<'a> {
    repository: &'a Repository,
    backup: Backup,
    location: String,
    indexes: Indexes,
}

/// Prints only the backup's id, because the cached chunk indexes are large.
impl std::fmt::Debug for LiveBackup<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LiveBackup").field("backup", &self.backup.id).finish_non_exhaustive()
    }
}

fn source_error(error: Error) -> SourceError {
    if error.kind == ErrorKind::Damaged {
        SourceError::Damaged(error.message)
    } else {
        SourceError::Unavailable(error.message)
    }
}

impl<'a> LiveBackup<'a> {
    /// `location` names the repository in the cluster's messages.
    pub fn new(repository: &'a Repository, location: &str, backup: Backup) -> Self {
        let indexes = Indexes::new(CACHED_INDEXES);
        Self { repository, backup, location: location.to_owned(), indexes }
    }

    /// The backup that is being restored.
    pub fn backup(&self) -> &Backup {
        &self.backup
    }

    /// Protects the backup from prunes, and creates the volume. Fails if the repository cannot be written.
    pub async fn begin(
        &self,
        cluster: &Cluster,
        volume: rpc::CreateVolumeRequest,
    ) -> Result<rpc::Volume, Error> {
        let Self { repository, backup, .. } = self;
        let request = rand::random::<u64>() | 1;
        let pin = Pin::new(&backup.id, &records::cluster_id(cluster).await?, request);
        let begin = rpc::BeginLiveRestoreRequest {
            volume: Some(volume),
            source: Some(self.describe()),
            keys: backup.manifest.source.keys.clone(),
            request,
        };
        // The lock lasts until the volume exists, because a prune releases the pins that no volume needs.
        let work = async |lock: &Lock<'_>| {
            pin.write(repository).await?;
            lock.check().await?;
            let is_listed = repository.backup(&backup.id).await?.is_some();
            let created = if is_listed && !lock.is_condemned(&manifest_path(&backup.id)) {
                cluster.begin_live_restore(begin).await
            } else {
                pin.release(repository).await?;
                return Err(repository.unknown(&backup.id));
            };
            // Without an answer, the volume may exist.
            if created.as_ref().is_err_and(|error| !error.is_transient()) {
                pin.release(repository).await.ok();
            }
            Ok(created?)
        };
        Box::pin(Lock::hold(repository, Access::Backup, false, work)).await
    }

    async fn pin(&self, cluster: &Cluster, restore: &rpc::LiveRestore) -> Result<Pin, Error> {
        Ok(Pin::new(&self.backup.id, &records::cluster_id(cluster).await?, restore.request))
    }

    /// Protects the backup for a resumed restore, whose repository may be a copy.
    pub async fn protect(
        &self,
        cluster: &Cluster,
        restore: &rpc::LiveRestore,
    ) -> Result<(), Error> {
        self.pin(cluster, restore).await?.write(self.repository).await
    }

    /// Ends the protection for a restore that has finished.
    pub async fn release(
        &self,
        cluster: &Cluster,
        restore: &rpc::LiveRestore,
    ) -> Result<(), Error> {
        self.pin(cluster, restore).await?.release(self.repository).await
    }
}

impl Source for LiveBackup<'_> {
    fn describe(&self) -> rpc::LiveSource {
        let Backup { id, manifest } = &self.backup;
        let bounds = |&number: &u64| {
            [number * INDEX_SPAN, manifest.size_bytes.min((number + 1) * INDEX_SPAN)]
        };
        rpc::LiveSource {
            kind: rpc::LiveSourceKind::Backup.into(),
            location: self.location.clone(),
            // The id includes the manifest's hash, so it also identifies the backup in a copy of the repository.
            id: id.clone(),
            size_bytes: manifest.size_bytes,
            data_bytes: manifest.data_bytes(),
            data_ranges: manifest.indexes.keys().flat_map(bounds).collect(),
        }
    }

    async fn data_chunks(&self, chunks: Range<u64>) -> Result<Vec<u64>, SourceError> {
        let mut found = Vec::new();
        for number in chunks.start / INDEX_CHUNKS..chunks.end.div_ceil(INDEX_CHUNKS) {
            let index = self.indexes.get(self.repository, &self.backup.manifest, number).await;
            let index = index.map_err(source_error)?;
            let listed = index.keys().map(|position| number * INDEX_CHUNKS + position);
            found.extend(listed.filter(|chunk| chunks.contains(chunk)));
        }
        Ok(found)
    }

    async fn read_chunk(&self, chunk: u64) -> Result<Option<Bytes>, SourceError> {
        let stored = self.indexes.chunk(self.repository, &self.backup.manifest, chunk).await;
        Ok(stored.map_err(source_error)?.map(Bytes::from))
    }

    async fn order(&self) -> Vec<u64> {
        self.repository.hints(&self.backup).await.into_iter().map(u64::from).collect()
    }
}
