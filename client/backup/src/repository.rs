//! Reads and writes the files of a repository.

use std::{path::PathBuf, sync::Arc};

use blake3::Hash;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, path::Path};
use serde::{Deserialize, Serialize};

use crate::{
    CONCURRENCY, Location,
    format::{self, Backup, CHUNK_BYTES, Index, Manifest, VERSION},
};
use crate::{Error, ErrorKind};

const MARKER: &str = "repository.json";
pub(crate) const MANIFESTS: &str = "backups";
pub(crate) const OBJECTS: &str = "objects";
/// The manifest of the largest volume takes about 9 MiB.
const MANIFEST_BYTES_MAX: u64 = 32 << 20;

#[derive(Serialize, Deserialize)]
struct Marker {
    format: u32,
}

/// An open repository. A file that is missing or corrupt fails with [`ErrorKind::Damaged`].
pub struct Repository {
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) name: String,
    pub(crate) directory: Option<PathBuf>,
}

/// The backups of a repository.
pub struct Catalog {
    /// Oldest snapshot first.
    pub backups: Vec<Backup>,
    /// The ids of unreadable manifests, with the cause.
    pub damaged: Vec<(String, Error)>,
}

pub(crate) fn object_path(hash: Hash) -> Path {
    let hex = hash.to_hex();
    format!("{OBJECTS}/{}/{hex}", &hex[..2]).into()
}

pub(crate) fn manifest_path(id: &str) -> Path {
    format!("{MANIFESTS}/{id}.json").into()
}

pub(crate) fn damaged(path: &Path, problem: &str) -> Error {
    Error::new(ErrorKind::Damaged, format!("{path} is {problem}"))
        .hint("`tidewater backup verify` lists the affected backups")
}

/// Runs hashing or compression without stalling the transfers.
pub(crate) async fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("hashing and compression do not panic")
}

impl Repository {
    /// Opens a repository, and initialises it first if `create` is set and there is none.
    pub async fn open(location: &Location, create: bool) -> Result<Self, Error> {
        let (store, name) = (location.connect(create)?, location.repo.clone());
        let repository = Self { store, name, directory: location.directory() };
        let (path, name) = (Path::from(MARKER), &repository.name);
        match repository.get(&path, CHUNK_BYTES).await?.map(|found| serde_json::from_slice(&found))
        {
            Some(Ok(Marker { format: VERSION })) => {}
            Some(Ok(Marker { format })) => {
                let message = format!(
                    "repository {name} has format {format}, and this release reads {VERSION}"
                );
                return Err(Error::new(ErrorKind::Conflict, message).hint("use a newer release"));
            }
            Some(Err(_)) => {
                let hint = format!(
                    "if {name} is a backup repository, the file must contain {{\"format\":{VERSION}}}"
                );
                return Err(damaged(&path, "corrupt").hint(hint));
            }
            None if create => {
                let marker =
                    serde_json::to_vec(&Marker { format: VERSION }).map_err(Error::storage)?;
                repository.put(&path, marker).await?;
            }
            None => {
                let message = format!("{name} is not a backup repository: it has no {MARKER}");
                return Err(Error::new(ErrorKind::NotFound, message));
            }
        }
        Ok(repository)
    }

    pub(crate) fn failed(&self, error: &object_store::Error) -> Error {
        // The client's message omits the root cause of a connection failure.
        let (mut text, root) = (
            error.to_string(),
            std::iter::successors(std::error::Error::source(error), |e| e.source()).last(),
        );
        if let Some(cause) =
            root.map(ToString::to_string).filter(|cause| !text.contains(cause.as_str()))
        {
            text = format!("{text}: {cause}");
        }
        let text = text.replace(char::is_control, " ");
        Error::new(ErrorKind::Storage, format!("repository {}: {text}", self.name))
    }

    /// Maps a missing file to `None`.
    fn found<T>(&self, result: object_store::Result<T>) -> Result<Option<T>, Error> {
        match result {
            Ok(found) => Ok(Some(found)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed(&error)),
        }
    }

    pub(crate) async fn get(&self, path: &Path, bytes_max: u64) -> Result<Option<Bytes>, Error> {
        match self.found(self.store.get(path).await)? {
            Some(file) if file.meta.size > bytes_max => Err(damaged(path, "too large")),
            Some(file) => self.found(file.bytes().await),
            None => Ok(None),
        }
    }

    pub(crate) async fn exists(&self, path: &Path) -> Result<bool, Error> {
        Ok(self.found(self.store.head(path).await)?.is_some())
    }

    /// Writes a file atomically and durably.
    pub(crate) async fn put(&self, path: &Path, content: Vec<u8>) -> Result<(), Error> {
        self.store.put(path, content.into()).await.map(drop).map_err(|error| self.failed(&error))
    }

    pub(crate) async fn delete(&self, path: &Path) -> Result<(), Error> {
        self.found(self.store.delete(path).await).map(drop)
    }

    pub(crate) async fn list(&self, directory: &str) -> Result<Vec<ObjectMeta>, Error> {
        let files = self.store.list(Some(&directory.into())).try_collect().await;
        files.map_err(|error| self.failed(&error))
    }

    /// Reads an object and checks it against its hash.
    pub(crate) async fn object(&self, hash: Hash) -> Result<Vec<u8>, Error> {
        let path = object_path(hash);
        let stored = self.get(&path, 2 * CHUNK_BYTES).await?;
        let stored = stored.ok_or_else(|| damaged(&path, "missing"))?;
        let data = compute(move || format::decompress(&stored, hash)).await;
        data.ok_or_else(|| damaged(&path, "corrupt"))
    }

    pub(crate) async fn index(&self, hash: Hash) -> Result<Index, Error> {
        let index = format::decode_index(&self.object(hash).await?);
        index.ok_or_else(|| damaged(&object_path(hash), "not an index"))
    }

    async fn backup(&self, id: &str) -> Result<Option<Backup>, Error> {
        let path = manifest_path(id);
        let Some(stored) = self.get(&path, MANIFEST_BYTES_MAX).await? else { return Ok(None) };
        let manifest = Manifest::decode(id, &stored).map_err(|cause| {
            damaged(&path, &format!("corrupt: {cause}"))
                .hint(format!("`tidewater backup prune --backup {id}` removes the backup"))
        })?;
        Ok(Some(Backup { id: id.to_owned(), manifest }))
    }

    pub async fn catalog(&self) -> Result<Catalog, Error> {
        let files = self.list(MANIFESTS).await?;
        let ids = files.iter().filter_map(|file| file.location.filename()?.strip_suffix(".json"));
        let load = |id: String| async move {
            let backup = self.backup(&id).await;
            (id, backup)
        };
        let mut loaded = stream::iter(ids.filter(|id| format::is_id(id)).map(str::to_owned))
            .map(load)
            .buffered(CONCURRENCY);
        let mut catalog = Catalog { backups: Vec::new(), damaged: Vec::new() };
        while let Some((id, result)) = loaded.next().await {
            match result {
                Ok(backup) => catalog.backups.extend(backup),
                Err(failure) if failure.kind == ErrorKind::Damaged => {
                    catalog.damaged.push((id, failure));
                }
                Err(failure) => return Err(failure),
            }
        }
        catalog.backups.sort_by_key(|b| (b.manifest.source.snapshot_ms, b.manifest.created_ms));
        Ok(catalog)
    }

    /// Finds a backup by its id, or the latest backup of the volume with that name.
    pub async fn find(&self, wanted: &str) -> Result<Backup, Error> {
        if format::is_id(wanted)
            && let Some(backup) = self.backup(wanted).await?
        {
            return Ok(backup);
        }
        let Catalog { mut backups, mut damaged } = self.catalog().await?;
        backups.retain(|backup| backup.manifest.source.volume == wanted);
        let by_id = "name a backup by its id, from `tidewater backup list`";
        if let Some((_, failure)) = damaged.pop() {
            // The unreadable manifest may be the latest one.
            return Err(failure.hint(by_id));
        }
        let latest = backups.pop().ok_or_else(|| self.unknown(wanted))?;
        if backups.iter().any(|b| b.manifest.source.cluster != latest.manifest.source.cluster) {
            let message = format!("several clusters have backups of a volume {wanted:?}");
            return Err(Error::new(ErrorKind::Conflict, message).hint(by_id));
        }
        Ok(latest)
    }

    pub(crate) fn unknown(&self, wanted: &str) -> Error {
        Error::new(
            ErrorKind::NotFound,
            format!("repository {} has no backup {wanted:?}", self.name),
        )
        .hint("`tidewater backup list` shows the backups")
    }
}
