//! Opens a repository, and reads its objects and manifests.

use blake3::Hash;
use bytes::Bytes;

use crate::{
    Backup, Error, ErrorKind, Location, Manifest, blocking,
    cipher::Cipher,
    format::{self, CHUNK_BYTES, Index},
    keys::Unlocked,
    marker::Opener,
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

/// Whether a file or directory with this name at the top of a repository belongs to it.
pub fn is_repository_entry(name: &str) -> bool {
    const OTHERS: [&str; 9] = [
        "checks",
        "ids",
        "keys",
        "live-restores",
        "locks",
        "schedules",
        "settings",
        "suspects",
        "volumes",
    ];
    [MARKER, MANIFESTS, OBJECTS].contains(&name) || OTHERS.contains(&name)
}

/// An open repository.
#[derive(Debug)]
pub struct Repository {
    pub(crate) store: Store,
    pub(crate) name: String,
    pub(crate) cipher: Cipher,
    /// `None` unless the repository is encrypted.
    pub(crate) unlocked: Option<Unlocked>,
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

/// The remedy for unreadable manifests. It names them all, because a prune fails while one remains.
pub fn removal_hint<'a>(ids: impl IntoIterator<Item = &'a String>) -> String {
    let options: Vec<_> = ids.into_iter().map(|id| format!("--backup {id}")).collect();
    format!(
        "no backup repairs an unreadable manifest; copy the file back from a copy of the repository, or run \
         `tidewater backup prune {}` on this repository, and then create a new backup",
        options.join(" ")
    )
}

pub(crate) fn not_authentic(path: &str) -> Error {
    damaged(path, "not authentic: it was changed, or replaced by another file")
}

impl Repository {
    /// Opens a repository, and initialises it first if `create` is set and there is none.
    pub async fn open(location: &Location, create: bool) -> Result<Self, Error> {
        let store = location.connect(create)?;
        let name = location.repo.clone();
        let opener = Opener { store: &store, name: &name, secret: location.secret.as_ref() };
        let unlocked = Box::pin(opener.open(create)).await?;
        let cipher = unlocked.as_ref().map(|own| Cipher::new(own.master())).unwrap_or_default();
        let master_id = unlocked.as_ref().map(|own| own.slot.master_id.clone());
        store.expected.master_id.get_or_init(|| master_id);
        let repository = Self { store, name, cipher, unlocked };
        // A reader may lack the permission to list the ids.
        if repository.store.directory().is_some()
            && let Some(id) = Box::pin(repository.ids()).await.unwrap_or_default().pop()
        {
            repository.store.expected.id.get_or_init(|| id);
        }
        Ok(repository)
    }

    /// Writes a file other than an object, encrypted if the repository is.
    pub(crate) async fn put_record(&self, path: &str, content: Vec<u8>) -> Result<(), Error> {
        // A directory checks each write itself. In a bucket, the records suffice: objects count only once a manifest
        // lists them, and a replaced bucket lacks the writer's lock.
        if self.store.directory().is_none() {
            self.store.check_identity().await?;
        }
        self.store.put(path, self.cipher.seal(path, content)).await
    }

    /// Reads a file that [`Self::put_record`] wrote. `bytes_max` must allow for the padding.
    pub(crate) async fn record(
        &self,
        path: &str,
        bytes_max: u64,
    ) -> Result<Option<Vec<u8>>, Error> {
        let Some(stored) = self.store.get(path, bytes_max).await? else { return Ok(None) };
        self.cipher.open(path, stored.into()).map(Some).ok_or_else(|| not_authentic(path))
    }

    /// Deletes lock files or pending markers, or marks them as released if the server retains them.
    pub(crate) async fn release(&self, paths: &[String]) -> Result<(), Error> {
        for path in self.store.delete(paths).await? {
            self.store.put(&released_path(&path), Vec::new()).await?;
        }
        Ok(())
    }

    /// The hash that names `data`, or `None` for zeroes, which are not stored.
    pub(crate) async fn hash_of(&self, data: Bytes) -> Option<Hash> {
        let cipher = self.cipher.clone();
        blocking(move || data.iter().any(|&byte| byte != 0).then(|| cipher.hash(&data))).await
    }

    /// Writes one file of an object, and returns its size.
    pub(crate) async fn put_object(&self, path: &str, data: Bytes) -> Result<u64, Error> {
        let cipher = self.cipher.clone();
        let name = path.to_owned();
        let stored =
            blocking(move || format::compress(&data).map(|frame| cipher.seal(&name, frame))).await;
        let stored = stored.map_err(|e| Error::storage(format!("cannot compress {path}: {e}")))?;
        let stored_bytes = stored.len() as u64;
        self.store.put(path, stored).await.map(|()| stored_bytes)
    }

    /// Reads one file of an object and checks it against the hash.
    pub(crate) async fn object_at(&self, path: &str, hash: Hash) -> Result<Vec<u8>, Error> {
        let stored = self.store.get(path, 2 * CHUNK_BYTES).await?;
        let stored = stored.ok_or_else(|| damaged(path, "missing"))?;
        let cipher = self.cipher.clone();
        let path = path.to_owned();
        blocking(move || {
            let frame = cipher.open(&path, stored.into()).ok_or_else(|| not_authentic(&path))?;
            format::decompress(&cipher, &frame, hash).ok_or_else(|| damaged(&path, "corrupt"))
        })
        .await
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

    /// Reads a manifest, which may be revoked. The [fence](crate::fence) counts as absent.
    pub(crate) async fn manifest(&self, id: &str) -> Result<Option<Backup>, Error> {
        let path = manifest_path(id);
        let Some(stored) = self.store.get(&path, MANIFEST_BYTES_MAX).await? else {
            return Ok(None);
        };
        let hint = || format!("`tidewater backup prune --backup {id}` removes the backup");
        let content = self.cipher.open(&path, stored.into());
        let content = content.ok_or_else(|| not_authentic(&path).hint(hint()))?;
        let manifest = Manifest::decode(&self.cipher, id, &content)
            .map_err(|cause| damaged(&path, &format!("corrupt: {cause}")).hint(hint()))?;
        Ok((!manifest.is_fence()).then(|| Backup { id: id.to_owned(), manifest }))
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
