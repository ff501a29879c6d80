//! Files in a directory or a bucket. Paths are relative to the repository, and separated by `/`.

mod bucket;
mod directory;
mod signature;
mod transport;

use bytes::Bytes;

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
pub(crate) enum Store {
    Directory(Directory),
    Bucket(Box<Bucket>),
}

impl Store {
    /// Reads a file. A file longer than `bytes_max` is truncated to that length, and so fails its caller's checks.
    pub(crate) async fn get(&self, path: &str, bytes_max: u64) -> Result<Option<Bytes>, Error> {
        match self {
            Self::Directory(directory) => directory.get(path, bytes_max).await,
            Self::Bucket(bucket) => bucket.get(path, bytes_max).await,
        }
    }

    pub(crate) async fn exists(&self, path: &str) -> Result<bool, Error> {
        match self {
            Self::Directory(directory) => directory.exists(path).await,
            Self::Bucket(bucket) => bucket.exists(path).await,
        }
    }

    /// Writes a file atomically and durably.
    pub(crate) async fn put(&self, path: &str, content: Vec<u8>) -> Result<(), Error> {
        match self {
            Self::Directory(directory) => directory.put(path, content).await,
            Self::Bucket(bucket) => bucket.put(path, content).await,
        }
    }

    /// Deletes up to [`BATCH_MAX`] files, and returns those that the server refuses to delete. Every request has ended
    /// when the call returns, even after an error.
    pub(crate) async fn delete(&self, paths: &[String]) -> Result<Vec<String>, Error> {
        assert!(paths.len() <= BATCH_MAX);
        match self {
            Self::Directory(directory) => directory.delete(paths).await.map(|()| Vec::new()),
            Self::Bucket(bucket) => bucket.delete(paths).await,
        }
    }

    /// Passes every file below `directory` to `visit`, one page at a time.
    pub(crate) async fn scan(
        &self,
        directory: &str,
        visit: impl FnMut(Vec<Entry>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        match self {
            Self::Directory(root) => root.scan(directory, visit).await,
            Self::Bucket(bucket) => bucket.scan(directory, visit).await,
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
        match self {
            Self::Directory(root) => root.list_after(directory, name, limit).await,
            Self::Bucket(bucket) => bucket.list_after(directory, name, limit).await,
        }
    }

    pub(crate) fn directory(&self) -> Option<&Directory> {
        match self {
            Self::Directory(directory) => Some(directory),
            Self::Bucket(_) => None,
        }
    }

    /// The number of writes and deletions so far that got no answer, and so may still take effect.
    pub(crate) fn unanswered(&self) -> u64 {
        match self {
            Self::Directory(_) => 0,
            Self::Bucket(bucket) => bucket.unanswered(),
        }
    }
}
