//! Files in a directory or a bucket. Paths are relative to the repository, and separated by `/`.

mod bucket;
mod directory;
mod expected;
mod signature;
mod transport;

use bytes::Bytes;

use self::expected::Expected;
pub(crate) use self::{
    bucket::{Bucket, BucketConfig},
    directory::Directory,
};
use crate::Error;

/// The most keys that S3 deletes in one request.
pub(crate) const BATCH_MAX: usize = 1000;

/// A listed file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) path: String,
    pub(crate) bytes: u64,
    /// Unix time by the clock of the store.
    pub(crate) modified_ms: i64,
}

pub(crate) fn file_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

#[derive(Debug)]
pub(crate) enum Backend {
    Directory(Directory),
    Bucket(Box<Bucket>),
}

#[derive(Debug)]
pub(crate) struct Store {
    backend: Backend,
    /// The repository that this store may change.
    pub(crate) expected: Expected,
}

impl Store {
    pub(crate) fn new(name: &str, backend: Backend) -> Self {
        Self { backend, expected: Expected::new(name) }
    }

    /// Fails if the repository has vanished or been replaced since it was opened.
    pub(crate) async fn check_identity(&self) -> Result<(), Error> {
        Box::pin(self.expected.check(self)).await
    }

    /// Checks before and after each change of a directory, because a disk can be unmounted and mounted again within
    /// one backup.
    async fn guarded(&self, change: impl Future<Output = Result<(), Error>>) -> Result<(), Error> {
        self.check_identity().await?;
        change.await?;
        self.check_identity().await
    }

    /// Reads a file. A file longer than `bytes_max` is truncated to that length, and so fails its caller's checks.
    pub(crate) async fn get(&self, path: &str, bytes_max: u64) -> Result<Option<Bytes>, Error> {
        match &self.backend {
            Backend::Directory(directory) => directory.get(path, bytes_max).await,
            Backend::Bucket(bucket) => bucket.get(path, bytes_max).await,
        }
    }

    pub(crate) async fn exists(&self, path: &str) -> Result<bool, Error> {
        match &self.backend {
            Backend::Directory(directory) => directory.exists(path).await,
            Backend::Bucket(bucket) => bucket.exists(path).await,
        }
    }

    /// Writes a file atomically and durably.
    pub(crate) async fn put(&self, path: &str, content: Vec<u8>) -> Result<(), Error> {
        match &self.backend {
            Backend::Directory(directory) => {
                Box::pin(self.guarded(directory.put(path, content))).await
            }
            Backend::Bucket(bucket) => bucket.put(path, content).await,
        }
    }

    /// Deletes up to [`BATCH_MAX`] files, and returns those that the server refuses to delete. Every request has ended
    /// when the call returns, even after an error.
    pub(crate) async fn delete(&self, paths: &[String]) -> Result<Vec<String>, Error> {
        assert!(paths.len() <= BATCH_MAX);
        match &self.backend {
            Backend::Directory(directory) => {
                Box::pin(self.guarded(directory.delete(paths))).await.map(|()| Vec::new())
            }
            Backend::Bucket(bucket) => bucket.delete(paths).await,
        }
    }

    /// Passes every file below `directory` to `visit`, one page at a time.
    pub(crate) async fn scan(
        &self,
        directory: &str,
        visit: impl FnMut(Vec<Entry>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        match &self.backend {
            Backend::Directory(root) => root.scan(directory, visit).await,
            Backend::Bucket(bucket) => bucket.scan(directory, visit).await,
        }
    }

    pub(crate) async fn list(&self, directory: &str) -> Result<Vec<Entry>, Error> {
        let mut entries = Vec::new();
        let collect = |page: Vec<Entry>| {
            entries.extend(page);
            Ok(())
        };
        self.scan(directory, collect).await?;
        Ok(entries)
    }

    /// The first `limit` paths in `directory` whose names sort after `name`.
    pub(crate) async fn list_after(
        &self,
        directory: &str,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Error> {
        match &self.backend {
            Backend::Directory(root) => root.list_after(directory, name, limit).await,
            Backend::Bucket(bucket) => bucket.list_after(directory, name, limit).await,
        }
    }

    pub(crate) fn directory(&self) -> Option<&Directory> {
        match &self.backend {
            Backend::Directory(directory) => Some(directory),
            Backend::Bucket(_) => None,
        }
    }

    /// The number of writes and deletions so far that got no answer, and so may still take effect.
    pub(crate) fn unanswered(&self) -> u64 {
        match &self.backend {
            Backend::Directory(_) => 0,
            Backend::Bucket(bucket) => bucket.unanswered(),
        }
    }
}
