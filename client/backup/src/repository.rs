//! Opens a repository, and reads its objects and manifests.

use blake3::Hash;
use serde::{Deserialize, Serialize};

use crate::{
    Backup, Error, ErrorKind, Location, Manifest, blocking,
    format::{self, CHUNK_BYTES, Index, VERSION},
    store::{Store, file_name},
};

pub(crate) const MARKER: &str = "repository.json";
pub(crate) const MANIFESTS: &str = "backups";
pub(crate) const OBJECTS: &str = "objects";
pub(crate) const SPARES: &str = "objects/spares";
/// An object needs a further spare only if a prune that deletes its spare is interrupted.
const SPARES_MAX: usize = 64;
/// The manifest of the largest volume takes about 9 MiB.
const MANIFEST_BYTES_MAX: u64 = 32 << 20;

#[derive(Serialize, Deserialize)]
struct Marker {
    format: u32,
}

/// An open repository.
#[derive(Debug)]
pub struct Repository {
    pub(crate) store: Store,
    pub(crate) name: String,
}

pub(crate) fn object_directory(hash: Hash) -> String {
    format!("{OBJECTS}/{:02x}", hash.as_bytes()[0])
}

pub(crate) fn object_path(hash: Hash) -> String {
    format!("{}/{hash}", object_directory(hash))
}

/// A name for an object that no prune can have selected for deletion.
pub(crate) fn new_spare_path(hash: Hash) -> String {
    format!("{SPARES}/{hash}.{:016x}", rand::random::<u64>())
}

/// The hash of the object or spare at `path`, or `None` for any other file.
pub(crate) fn hash_at(path: &str) -> Option<Hash> {
    let hash = Hash::from_hex(file_name(path).get(..64)?).ok()?;
    let is_spare = || {
        let suffix = path.strip_prefix(&format!("{SPARES}/{hash}."));
        suffix.is_some_and(|suffix| u64::from_str_radix(suffix, 16).is_ok())
    };
    (path == object_path(hash) || is_spare()).then_some(hash)
}

pub(crate) fn manifest_path(id: &str) -> String {
    format!("{MANIFESTS}/{id}.json")
}

/// Exists while a process may still write the manifest.
pub(crate) fn pending_path(id: &str) -> String {
    format!("{MANIFESTS}/{id}.pending")
}

/// Hides the manifest, which a stalled process may write after a prune has deleted its objects.
pub(crate) fn revoked_path(id: &str) -> String {
    format!("{MANIFESTS}/{id}.revoked")
}

/// Stands for the deletion of the file at `path`, if the server refuses that.
pub(crate) fn released_path(path: &str) -> String {
    format!("{path}.released")
}

pub(crate) fn damaged(path: &str, problem: &str) -> Error {
    Error::new(ErrorKind::Damaged, format!("{path} is {problem}"))
        .hint("`tidewater backup verify` lists the affected backups")
}

impl Repository {
    /// Opens a repository, and initialises it first if `create` is set and there is none.
    pub async fn open(location: &Location, create: bool) -> Result<Self, Error> {
        let (store, name) = (location.connect(create)?, location.repo.clone());
        match store.get(MARKER, CHUNK_BYTES).await?.map(|found| serde_json::from_slice(&found)) {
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
                return Err(damaged(MARKER, "corrupt").hint(hint));
            }
            None if create => store.put(MARKER, format::json(&Marker { format: VERSION })).await?,
            None => {
                let message = format!("{name} is not a backup repository: it has no {MARKER}");
                return Err(Error::new(ErrorKind::NotFound, message));
            }
        }
        Ok(Self { store, name })
    }

    /// Deletes lock files or pending markers, or marks them as released if the server retains them.
    pub(crate) async fn release(&self, paths: &[String]) -> Result<(), Error> {
        for path in self.store.delete(paths).await? {
            self.store.put(&released_path(&path), Vec::new()).await?;
        }
        Ok(())
    }

    /// Reads one file of an object and checks it against the hash.
    pub(crate) async fn object_at(&self, path: &str, hash: Hash) -> Result<Vec<u8>, Error> {
        let stored = self.store.get(path, 2 * CHUNK_BYTES).await?;
        let stored = stored.ok_or_else(|| damaged(path, "missing"))?;
        let data = blocking(move || format::decompress(&stored, hash)).await;
        data.ok_or_else(|| damaged(path, "corrupt"))
    }

    pub(crate) async fn spares(&self, hash: Hash) -> Result<Vec<String>, Error> {
        let mut paths = self.store.list_after(SPARES, &hash.to_hex(), SPARES_MAX).await?;
        paths.retain(|path| hash_at(path) == Some(hash));
        Ok(paths)
    }

    /// Reads an object, or else one of its spares.
    pub(crate) async fn object(&self, hash: Hash) -> Result<Vec<u8>, Error> {
        let damage = match self.object_at(&object_path(hash), hash).await {
            Err(error) if error.kind == ErrorKind::Damaged => error,
            result => return result,
        };
        for path in self.spares(hash).await? {
            match self.object_at(&path, hash).await {
                Err(error) if error.kind == ErrorKind::Damaged => {}
                result => return result,
            }
        }
        Err(damage)
    }

    pub(crate) async fn index(&self, hash: Hash) -> Result<Index, Error> {
        let index = format::decode_index(&self.object(hash).await?);
        index.ok_or_else(|| damaged(&object_path(hash), "not an index"))
    }

    /// Reads a manifest, which may be revoked.
    pub(crate) async fn manifest(&self, id: &str) -> Result<Option<Backup>, Error> {
        let path = manifest_path(id);
        let Some(stored) = self.store.get(&path, MANIFEST_BYTES_MAX).await? else {
            return Ok(None);
        };
        let manifest = Manifest::decode(id, &stored).map_err(|cause| {
            damaged(&path, &format!("corrupt: {cause}"))
                .hint(format!("`tidewater backup prune --backup {id}` removes the backup"))
        })?;
        Ok(Some(Backup { id: id.to_owned(), manifest }))
    }

    /// Reads a backup if it is listed.
    pub(crate) async fn backup(&self, id: &str) -> Result<Option<Backup>, Error> {
        if !format::is_id(id) || self.store.exists(&revoked_path(id)).await? {
            return Ok(None);
        }
        self.manifest(id).await
    }

    pub(crate) fn unknown(&self, wanted: &str) -> Error {
        let message = format!("repository {} has no backup {wanted:?}", self.name);
        Error::new(ErrorKind::NotFound, message).hint("`tidewater backup list` shows the backups")
    }
}
