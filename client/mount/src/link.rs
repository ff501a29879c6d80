//! Gives a raw device a fixed path that never leads to another volume's device.
//!
//! The kernel gives a released `/dev/loopN` or `/dev/nbdN` to the next attach. The user's link therefore points into a
//! directory whose name is never used again, and which is removed before the device is released:
//!
//! ```text
//! PATH -> /run/tidewater-links/SOURCE/device -> /dev/loopN
//! ```
//!
//! `PATH` stays behind as a dangling link. A program that opens it with `O_CREAT` then fails, instead of writing to a
//! new file.

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::{DirBuilderExt as _, symlink},
    path::{self, Path, PathBuf},
};

use crate::{
    error::{Context as _, Error, Result},
    target::Source,
};

const ROOT: &str = "/run/tidewater-links";

fn directory(source: &Source) -> PathBuf {
    Path::new(ROOT).join(&source.name)
}

fn inner_link(source: &Source) -> PathBuf {
    directory(source).join("device")
}

/// Resolves the directory of a link, but not the link itself.
pub(crate) fn normalize(path: &Path) -> Option<PathBuf> {
    let path = path::absolute(path).ok()?;
    Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
}

/// Creates the link's directory, checks that the link would replace nothing of value, and returns its full path.
pub(crate) fn prepare(given: &Path) -> Result<PathBuf> {
    if let Some(parent) = given.parent() {
        fs::create_dir_all(parent).context(format!("create {}", parent.display()))?;
    }
    let Some(path) = normalize(given).filter(|path| path.to_str().is_some()) else {
        let reason = format!("{} is not a file name in UTF-8", given.display());
        return Err(Error::with_hint(reason, "choose another path for the link"));
    };
    if !is_free(&path) {
        return Err(Error::LinkTaken(path));
    }
    Ok(path)
}

/// Whether `path` is missing, or is the link of a released device.
fn is_free(path: &Path) -> bool {
    match fs::read_link(path) {
        Ok(target) => target.starts_with(ROOT) && !target.exists(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Makes `path` lead to the source's device. The device must be one that outlives its processes.
pub(crate) fn publish(source: &Source, path: &Path) -> io::Result<()> {
    let inner = inner_link(source);
    // A link that is in place but dangles belongs to a release that has begun.
    if fs::read_link(path).is_ok_and(|target| target == inner) {
        return Ok(());
    }
    if !is_free(path) {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    let device = source.device().ok_or(io::ErrorKind::NotFound)?;
    DirBuilder::new().recursive(true).mode(0o755).create(directory(source))?;
    replace(&device, &inner, source)?;
    replace(&inner, path, source)
}

fn replace(target: &Path, link: &Path, source: &Source) -> io::Result<()> {
    let temporary = link.with_file_name(format!(".{}", source.name));
    drop(fs::remove_file(&temporary));
    symlink(target, &temporary)?;
    fs::rename(temporary, link)
}

pub(crate) fn is_published(source: &Source) -> bool {
    inner_link(source).is_symlink()
}

/// Whether `path` leads to the source's device.
pub(crate) fn leads_to(path: &Path, source: &Source) -> bool {
    is_published(source) && fs::read_link(path).is_ok_and(|target| target == inner_link(source))
}

/// Makes the source's link dangle for good, if it has one.
pub(crate) fn withdraw(source: &Source) -> io::Result<()> {
    match fs::remove_dir_all(directory(source)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
