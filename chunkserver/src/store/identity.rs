//! The identity file and lock of a data directory.
//!
//! The identity is kept outside the catalog because a server has no id until it first registers, and it must
//! lock the directory before it registers.

use std::{
    collections::BTreeSet,
    fs::{File, OpenOptions},
    io,
    path::{Path, PathBuf},
};

use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};
use serde::{Deserialize, Serialize};
use tidewater_proto::{
    atomic_file::{self, Options},
    ids::ServerId,
};

use super::Ballast;

/// Format version of the identity file.
const FORMAT: u32 = 1;
const FILE: &str = "identity.json";
const LOCK: &str = "server.lock";

/// Contents of `identity.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Identity {
    format: u32,
    /// Random id generated when the directory was created.
    pub(crate) store: String,
    /// Set by the first registration.
    pub(crate) member: Option<Membership>,
}

/// Values that the metadata cluster assigns at the first registration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Membership {
    pub(crate) cluster: String,
    pub(crate) server: ServerId,
    pub(crate) segment_bytes: u64,
}

/// The data directory cannot be used. Its contents are unchanged.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// Another process holds the directory's lock.
    #[error("{} is in use by another process", .0.display())]
    InUse(PathBuf),
    /// A file system operation failed.
    #[error("{}", .path.display())]
    Io {
        /// The file or directory being accessed.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The identity file is malformed or has an unsupported version.
    #[error("{} is not a valid identity file (expected format version {FORMAT})", .0.display())]
    Format(PathBuf),
}

/// A data directory locked by this process.
#[derive(Debug)]
pub(crate) struct DataDirectory {
    dir: PathBuf,
    pub(crate) identity: Identity,
    /// Closing this file releases the lock.
    _lock: File,
}

impl DataDirectory {
    /// Creates or opens the directory and locks it exclusively.
    pub(crate) fn open(
        dir: &Path,
        new_store: impl FnOnce() -> String,
    ) -> Result<Self, IdentityError> {
        let at = |path: &Path| {
            let path = path.to_owned();
            move |source| IdentityError::Io { path, source }
        };
        std::fs::create_dir_all(dir).map_err(at(dir))?;
        let lock_path = dir.join(LOCK);
        let lock = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&lock_path)
            .map_err(at(&lock_path))?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive)
            .map_err(|_| IdentityError::InUse(dir.to_owned()))?;
        Ballast::of(dir).release();
        let new = || Identity { format: FORMAT, store: new_store(), member: None };
        let identity = read(dir)?.unwrap_or_else(new);
        let directory = Self { dir: dir.to_owned(), identity, _lock: lock };
        directory.save()?;
        Ok(directory)
    }

    /// Opens the directory read-only, with a shared lock that keeps servers from starting on it. Returns
    /// `None` if no server has used the directory.
    pub(crate) fn inspect(dir: &Path) -> Result<Option<Self>, IdentityError> {
        let path = dir.join(LOCK);
        let lock = match File::open(&path) {
            Ok(lock) => lock,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(IdentityError::Io { path, source }),
        };
        flock(&lock, FlockOperation::NonBlockingLockShared)
            .map_err(|_| IdentityError::InUse(dir.to_owned()))?;
        let found = read(dir)?;
        Ok(found.map(|identity| Self { dir: dir.to_owned(), identity, _lock: lock }))
    }

    /// Persists the result of the first registration.
    pub(crate) fn join(&mut self, member: Membership) -> Result<(), IdentityError> {
        self.identity.member = Some(member);
        self.save()
    }

    fn save(&self) -> Result<(), IdentityError> {
        replace_file(&self.dir, FILE, &self.identity)
    }
}

/// Atomically and durably replaces the JSON file `name` in `dir`.
pub(crate) fn replace_file(
    dir: &Path,
    name: &str,
    value: &impl Serialize,
) -> Result<(), IdentityError> {
    let path = dir.join(name);
    serde_json::to_vec_pretty(value)
        .map_err(io::Error::from)
        .and_then(|json| atomic_file::replace(&path, json, Options::default()))
        .map_err(|source| IdentityError::Io { path, source })
}

/// Locks device directories. A copy of a data directory may still name the devices of the original, and recovery would
/// write to those devices before the meta leader can reject the copy.
pub(crate) fn lock_devices<'a>(
    paths: impl Iterator<Item = &'a Path>,
) -> Result<Vec<File>, IdentityError> {
    // Skip unusable paths here. Opening the store reports them later.
    let create =
        |path: &Path| std::fs::create_dir_all(path).and_then(|()| path.canonicalize()).ok();
    let mut locks = Vec::new();
    for path in paths.filter_map(create).collect::<BTreeSet<_>>() {
        let Ok(lock) = File::open(&path) else { continue };
        if flock(&lock, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
            return Err(IdentityError::InUse(path));
        }
        locks.push(lock);
    }
    Ok(locks)
}

fn read(dir: &Path) -> Result<Option<Identity>, IdentityError> {
    let path = dir.join(FILE);
    match std::fs::read(&path) {
        Ok(bytes) => {
            let identity = serde_json::from_slice::<Identity>(&bytes).ok();
            let known = identity.filter(|identity| identity.format == FORMAT);
            known.map(Some).ok_or(IdentityError::Format(path))
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(IdentityError::Io { path, source }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_persists_and_is_locked_by_one_process_at_a_time() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let mut directory = DataDirectory::open(dir.path(), || "one".into()).expect("new");
        let member =
            Membership { cluster: "c".into(), server: ServerId(3), segment_bytes: 1 << 20 };
        directory.join(member.clone()).expect("saved");
        let second = DataDirectory::open(dir.path(), || "two".into());
        assert!(matches!(second, Err(IdentityError::InUse(_))));
        drop(directory);
        let again = DataDirectory::open(dir.path(), || "three".into()).expect("opened");
        assert_eq!((again.identity.store.as_str(), again.identity.member), ("one", Some(member)));
    }

    #[test]
    fn another_format_is_refused() {
        let dir = tempfile::tempdir().expect("temporary directory");
        std::fs::write(dir.path().join(FILE), br#"{"format":9,"store":"x","member":null}"#)
            .expect("written");
        let opened = DataDirectory::open(dir.path(), || "one".into());
        assert!(matches!(opened, Err(IdentityError::Format(_))));
    }
}
