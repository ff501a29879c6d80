//! A repository's files in a local or mounted directory.

use std::{
    fs::{self, DirBuilder, File, TryLockError},
    io::{self, Read as _},
    os::fd::AsFd,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, fchown},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use rustix::fs::{Mode, OFlags};
use tidewater_proto::atomic_file::{self, Options, Temporary};

use super::{Entry, file_name};
use crate::{Error, ErrorKind, blocking};

#[derive(Debug)]
pub(crate) struct Directory {
    root: PathBuf,
}

fn failed(verb: &str, path: &Path, error: &io::Error) -> Error {
    let message = format!("cannot {verb} {}: {error}", path.display());
    if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
        Error::new(ErrorKind::NoSpace, message)
            .hint("`tidewater backup prune` frees space, even on a full disk")
    } else if error.kind() == io::ErrorKind::PermissionDenied {
        Error::storage(message).hint("the user of the backup service must own the entire repository; `chown -R` corrects that")
    } else {
        Error::storage(message)
    }
}

/// Maps a missing file to `None`.
fn found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn sync(directory: &Path) -> io::Result<()> {
    found(File::open(directory))?.map_or(Ok(()), |directory| directory.sync_all())
}

fn parent(path: &Path) -> &Path {
    path.parent().expect("files are below the root")
}

/// Gives the new `file` at `path` the owner of its directory. Otherwise one command by root would leave files that the backup
/// service cannot replace or read.
fn inherit_owner(file: impl AsFd, path: &Path) -> io::Result<()> {
    if rustix::process::geteuid().is_root() {
        let directory = fs::metadata(parent(path))?;
        // Some file systems have no owners, and NFS may map root to another user.
        fchown(file, Some(directory.uid()), Some(directory.gid())).ok();
    }
    Ok(())
}

/// Creates a directory and its missing ancestors durably.
fn create_directory(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    create_directory(parent(path))?;
    match fs::create_dir(path) {
        Ok(()) => {
            // The directory's owner must not be able to substitute a link to something else.
            let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            inherit_owner(rustix::fs::open(path, flags, Mode::empty())?, path)?;
        }
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(error) => return Err(error),
    }
    sync(parent(path))
}

fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    create_directory(parent(path))?;
    // Prunes recognise this suffix with `Directory::temporary_for`. The name is never reused, so a prune that deletes
    // the temporary file can only make this write fail.
    let suffix = format!("#{}", rand::random::<u64>());
    let prepare = &|file: &File| inherit_owner(file, path);
    let options = Options { temporary: Temporary::Suffix(&suffix), prepare, ..Options::default() };
    atomic_file::replace(path, content, options)
}

/// The entries of a directory that have UTF-8 names.
fn read_directory(path: &Path) -> io::Result<Vec<(String, fs::DirEntry)>> {
    let mut entries = Vec::new();
    for entry in found_or_broken(path, fs::read_dir(path))?.into_iter().flatten() {
        let entry = entry?;
        entries.extend(entry.file_name().into_string().ok().map(|name| (name, entry)));
    }
    Ok(entries)
}

/// Like [`found`], but a link whose target is missing is an error: its files may only be unmounted.
fn found_or_broken<T>(path: &Path, result: io::Result<T>) -> io::Result<Option<T>> {
    if path.is_symlink() { result.map(Some) } else { found(result) }
}

/// Removes the permissions of "others" from a new repository's empty directory, unless the directory is world-writable.
fn restrict_if_empty(root: &Path) -> io::Result<()> {
    let mode = fs::metadata(root)?.mode();
    let is_empty = read_directory(root)?.iter().all(|(name, _)| name == "lost+found");
    if is_empty && mode & 0o002 == 0 {
        fs::set_permissions(root, fs::Permissions::from_mode(mode & !0o007))?;
    }
    Ok(())
}

impl Directory {
    pub(crate) fn open(root: &Path, create: bool) -> Result<Self, Error> {
        if create && !root.is_dir() {
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(root)
                .map_err(|error| failed("create the repository", root, &error))?;
            // The parent may be searchable but not readable.
            sync(&root.join("..")).ok();
        } else if !root.is_dir() {
            let message = format!("repository {} does not exist", root.display());
            return Err(Error::new(ErrorKind::NotFound, message));
        } else if create {
            // The directory may belong to another user, or be on a file system without permissions.
            restrict_if_empty(root).ok();
        }
        let root = root.canonicalize().map_err(|error| failed("open", root, &error))?;
        Ok(Self { root })
    }

    /// Returns the path that an unfinished write was meant for, if `path` is its temporary file.
    pub(crate) fn temporary_for(path: &str) -> Option<&str> {
        let (target, number) = path.rsplit_once('#')?;
        (!number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())).then_some(target)
    }

    async fn run<T: Send + 'static>(
        &self,
        verb: &'static str,
        path: &str,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let path = self.root.join(path);
        blocking(move || work(&path).map_err(|error| failed(verb, &path, &error))).await
    }

    pub(super) async fn get(&self, path: &str, bytes_max: u64) -> Result<Option<Bytes>, Error> {
        self.run("read", path, move |path| {
            let Some(file) = found(File::open(path))? else { return Ok(None) };
            let mut content = Vec::with_capacity(file.metadata()?.len().min(bytes_max) as usize);
            file.take(bytes_max).read_to_end(&mut content)?;
            Ok(Some(Bytes::from(content)))
        })
        .await
    }

    pub(super) async fn exists(&self, path: &str) -> Result<bool, Error> {
        self.run("look up", path, Path::try_exists).await
    }

    pub(super) async fn put(&self, path: &str, content: Vec<u8>) -> Result<(), Error> {
        self.run("write", path, move |path| write(path, &content)).await
    }

    pub(super) async fn delete(&self, paths: &[String]) -> Result<(), Error> {
        let paths: Vec<_> = paths.iter().map(|path| self.root.join(path)).collect();
        let delete = |path: &PathBuf| {
            found(fs::remove_file(path)).map(drop).map_err(|error| failed("delete", path, &error))
        };
        blocking(move || paths.iter().try_for_each(delete)).await
    }

    /// Renames a file if it exists, which needs no free inode.
    pub(crate) async fn rename(&self, from: &str, to: &str) -> Result<(), Error> {
        let to = self.root.join(to);
        self.run("rename", from, move |from| found(fs::rename(from, to)).map(drop)).await
    }

    /// Makes the names in `directory` durable, whichever process changed them.
    pub(crate) async fn sync(&self, directory: &str) -> Result<(), Error> {
        self.run("sync", directory, sync).await
    }

    pub(super) async fn scan(
        &self,
        directory: &str,
        mut visit: impl FnMut(Vec<Entry>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut remaining = vec![directory.to_owned()];
        while let Some(directory) = remaining.pop() {
            let prefix = directory.clone();
            let read = move |path: &Path| {
                let mut files = Vec::new();
                let mut directories = Vec::new();
                for (name, entry) in read_directory(path)? {
                    let metadata = found_or_broken(&entry.path(), fs::metadata(entry.path()))?;
                    let Some(metadata) = metadata else { continue };
                    let path = format!("{prefix}/{name}");
                    if metadata.is_dir() {
                        directories.push(path);
                    } else {
                        let modified_ms =
                            metadata.mtime() * 1000 + metadata.mtime_nsec() / 1_000_000;
                        files.push(Entry { path, bytes: metadata.len(), modified_ms });
                    }
                }
                Ok((files, directories))
            };
            let (files, directories) = self.run("list", &directory, read).await?;
            remaining.extend(directories);
            visit(files)?;
        }
        Ok(())
    }

    pub(super) async fn list_after(
        &self,
        directory: &str,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Error> {
        let mut paths = self.paths(directory).await?;
        paths.retain(|path| file_name(path) > name && Self::temporary_for(path).is_none());
        paths.sort_unstable();
        paths.truncate(limit);
        Ok(paths)
    }

    /// The paths directly in `directory`, which is empty for the root.
    pub(crate) async fn paths(&self, directory: &str) -> Result<Vec<String>, Error> {
        let prefix = if directory.is_empty() { String::new() } else { format!("{directory}/") };
        self.run("list", directory, move |path| {
            Ok(read_directory(path)?
                .into_iter()
                .map(|(name, _)| format!("{prefix}{name}"))
                .collect())
        })
        .await
    }

    /// Takes the kernel's exclusive lock on a file, which needs no space. Returns `None` if another process has it.
    pub(crate) async fn lock(&self, path: &str) -> Result<Option<File>, Error> {
        self.run("lock", path, |path| {
            // NFS grants exclusive locks only on files that are open for writing.
            let file = File::options().read(true).write(true).open(path);
            let file = file.or_else(|_| File::open(path))?;
            match file.try_lock() {
                Ok(()) => Ok(Some(file)),
                Err(TryLockError::WouldBlock) => Ok(None),
                Err(TryLockError::Error(error)) => Err(error),
            }
        })
        .await
    }

    /// Whether a process holds the lock that [`Self::lock`] takes.
    pub(crate) async fn is_locked(&self, path: &str) -> Result<bool, Error> {
        self.run("open", path, |path| {
            Ok(matches!(File::open(path)?.try_lock_shared(), Err(TryLockError::WouldBlock)))
        })
        .await
    }
}
