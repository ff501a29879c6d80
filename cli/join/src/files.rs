//! Durable files and directories that belong to the account which uses them.

use std::{
    fmt::Display,
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown},
    path::Path,
    process::Command,
};

use tidewater_base::failure::{Code, Failure};
use tidewater_proto::atomic_file::{self, Options};

pub(super) const PUBLIC: u32 = 0o644;
pub(super) const PRIVATE: u32 = 0o600;

/// A user and the user's primary group.
#[derive(Clone, Debug)]
pub(super) struct Account {
    pub(super) name: String,
    pub(super) uid: u32,
    pub(super) gid: u32,
}

impl Account {
    /// Looks the user up with the `id` command, which also finds the users of a directory service.
    pub(super) fn find(name: &str) -> Option<Self> {
        let number = |flag: &str| -> Option<u32> {
            let output = Command::new("id").args([flag, "--", name]).output().ok()?;
            String::from_utf8(output.stdout).ok()?.trim().parse().ok()
        };
        Some(Self { name: name.to_owned(), uid: number("-u")?, gid: number("-g")? })
    }
}

pub(super) fn failed(action: &str, path: &Path, reason: impl Display) -> Failure {
    Failure::new(Code::Other, format!("cannot {action} {}: {reason}", path.display()))
        .hint("correct the cause, then run this command again on this machine")
}

/// Returns `None` if the file does not exist.
pub(super) fn read(path: &Path) -> Result<Option<String>, Failure> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed("read", path, error)),
    }
}

/// Creates the missing directories of `path` so that everyone can pass through them, whatever the umask.
pub(super) fn create_public(path: &Path) -> Result<(), Failure> {
    let missing: Vec<_> = path.ancestors().take_while(|ancestor| !ancestor.is_dir()).collect();
    for directory in missing.into_iter().rev() {
        let created = fs::create_dir(directory)
            .and_then(|()| fs::set_permissions(directory, fs::Permissions::from_mode(0o755)))
            .and_then(|()| sync_parent(directory));
        created.map_err(|error| failed("create", directory, error))?;
    }
    Ok(())
}

/// Creates a directory, or takes over an empty one, that only `owner` can access. A non-empty directory keeps its mode.
pub(super) fn create_private(path: &Path, owner: Option<&Account>) -> Result<(), Failure> {
    create_public(path)?;
    restrict(path, owner).map_err(|error| failed("prepare", path, error))
}

fn restrict(path: &Path, owner: Option<&Account>) -> io::Result<()> {
    let directory = File::open(path)?;
    let opened = directory.metadata()?;
    // A data directory lies in a device's directory, where the owner could replace it with a link to root's files.
    if let Some(owner) = owner.filter(|owner| owner.uid != opened.uid()) {
        let entry = fs::symlink_metadata(path)?;
        let is_same = (entry.dev(), entry.ino()) == (opened.dev(), opened.ino());
        let is_trusted_link = entry.is_symlink() && entry.uid() != owner.uid;
        if !is_same && !is_trusted_link {
            let reason = format!("user {} has linked it to another user's directory", owner.name);
            return Err(io::Error::other(reason));
        }
    }
    if fs::read_dir(path)?.next().is_none() {
        directory.set_permissions(fs::Permissions::from_mode(0o700))?;
    }
    owner.map_or(Ok(()), |owner| fchown(&directory, Some(owner.uid), Some(owner.gid)))
}

/// Replaces a file atomically and durably. Without an `owner`, an existing file keeps its owner.
///
/// The temporary file has a fixed name, so the next join removes the leftover of a killed join.
pub(super) fn write(
    path: &Path,
    contents: &str,
    mode: u32,
    owner: Option<&Account>,
) -> Result<(), Failure> {
    write_bytes(path, contents.as_bytes(), mode, owner)
}

pub(super) fn write_bytes(
    path: &Path,
    contents: &[u8],
    mode: u32,
    owner: Option<&Account>,
) -> Result<(), Failure> {
    let previous = fs::metadata(path).ok().map(|old| (old.uid(), old.gid()));
    let prepare = &|file: &File| {
        if let Some((uid, gid)) = owner.map(|owner| (owner.uid, owner.gid)).or(previous) {
            fchown(file, Some(uid), Some(gid))?;
        }
        file.set_permissions(fs::Permissions::from_mode(mode))
    };
    atomic_file::replace(path, contents, Options { mode: PRIVATE, prepare, ..Options::default() })
        .map_err(|error| failed("write", path, error))
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}
