//! An ordered undo log of directory changes, modelled on a journaling file system.
//!
//! Syncing a file or directory persists every change up to the last one that involves it. A power cut keeps
//! the durable changes and a prefix of the rest. Removed and replaced files stay in a trash directory until
//! their removal is durable.

use std::{
    io,
    os::fd::{AsFd, OwnedFd},
    path::{Path, PathBuf},
};

use rand::{Rng as _, rngs::StdRng};
use rustix::fs::{AtFlags, Mode};

use super::Keep;

/// How to undo a change. Paths are relative to the root, as of after the change.
#[derive(Debug)]
enum Undo {
    /// Undoes a create or link.
    RemoveName(PathBuf),
    /// Undoes an unlink by restoring the file from the trash.
    Restore { trash: String, path: PathBuf },
    /// Undoes a rename, restoring any replaced file from the trash.
    Rename { now: PathBuf, before: PathBuf, trash: Option<String> },
    /// Undoes a mkdir.
    RemoveDirectory(PathBuf),
    /// Undoes an rmdir.
    CreateDirectory(PathBuf),
}

#[derive(Debug)]
struct Change {
    /// Inodes whose sync makes it durable: the directories, and the file itself.
    concerns: [u64; 3],
    undo: Undo,
}

/// Changes that are not durable, oldest first.
#[derive(Debug)]
pub(super) struct Names {
    root: OwnedFd,
    trash: OwnedFd,
    serial: u64,
    changes: Vec<Change>,
}

impl Names {
    /// `root` and `trash` must be directories on the same file system.
    pub(super) fn new(root: OwnedFd, trash: OwnedFd) -> Self {
        Self { root, trash, serial: 0, changes: Vec::new() }
    }

    fn log(&mut self, concerns: [u64; 3], undo: Undo) {
        self.changes.push(Change { concerns, undo });
    }

    /// Logs a create or link.
    pub(super) fn named(&mut self, directory: u64, inode: u64, path: PathBuf) {
        self.log([directory, directory, inode], Undo::RemoveName(path));
    }

    /// Creates a directory.
    pub(super) fn create_directory(
        &mut self,
        directory: u64,
        path: PathBuf,
        mode: Mode,
    ) -> io::Result<()> {
        rustix::fs::mkdirat(&self.root, &path, mode)?;
        self.log([directory; 3], Undo::RemoveDirectory(path));
        Ok(())
    }

    /// Removes an empty directory.
    pub(super) fn remove_directory(&mut self, directory: u64, path: PathBuf) -> io::Result<()> {
        rustix::fs::unlinkat(&self.root, &path, AtFlags::REMOVEDIR)?;
        self.log([directory; 3], Undo::CreateDirectory(path));
        Ok(())
    }

    /// Unlinks a file by moving it to the trash.
    pub(super) fn remove(&mut self, directory: u64, inode: u64, path: PathBuf) -> io::Result<()> {
        let trash = self.discard(&path)?;
        self.log([directory, directory, inode], Undo::Restore { trash, path });
        Ok(())
    }

    /// Renames a file or directory, replacing any file at the destination.
    pub(super) fn rename(
        &mut self,
        directories: [u64; 2],
        inode: u64,
        before: PathBuf,
        now: PathBuf,
    ) -> io::Result<()> {
        let replaced = self.is_file(&now)?;
        let trash = if replaced { Some(self.discard(&now)?) } else { None };
        rustix::fs::renameat(&self.root, &before, &self.root, &now)?;
        self.log([directories[0], directories[1], inode], Undo::Rename { now, before, trash });
        Ok(())
    }

    fn is_file(&self, path: &Path) -> io::Result<bool> {
        match rustix::fs::statat(&self.root, path, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(found) => Ok(rustix::fs::FileType::from_raw_mode(found.st_mode).is_file()),
            Err(rustix::io::Errno::NOENT) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    fn discard(&mut self, path: &Path) -> io::Result<String> {
        let trash = self.serial.to_string();
        rustix::fs::renameat(&self.root, path, &self.trash, &trash)?;
        self.serial += 1;
        Ok(trash)
    }

    /// Persists all changes up to the last one that involves `inode`.
    pub(super) fn sync(&mut self, inode: u64) -> io::Result<()> {
        let last = self.changes.iter().rposition(|change| change.concerns.contains(&inode));
        self.settle(last.map_or(0, |last| last + 1))
    }

    /// Makes the oldest `count` changes permanent.
    fn settle(&mut self, count: usize) -> io::Result<()> {
        for change in self.changes.drain(..count) {
            match change.undo {
                Undo::Restore { trash, .. } | Undo::Rename { trash: Some(trash), .. } => {
                    rustix::fs::unlinkat(&self.trash, trash, AtFlags::empty())?;
                }
                Undo::Rename { trash: None, .. }
                | Undo::RemoveName(_)
                | Undo::RemoveDirectory(_)
                | Undo::CreateDirectory(_) => {}
            }
        }
        Ok(())
    }

    /// Applies a power cut and returns the number of changes undone.
    pub(super) fn cut(&mut self, keep: Keep, random: &mut StdRng) -> io::Result<u64> {
        let kept = match keep {
            Keep::None => 0,
            Keep::Half => random.random_range(0..=self.changes.len()),
            Keep::All => self.changes.len(),
        };
        let undone = self.changes.split_off(kept);
        let count = undone.len() as u64;
        undone.into_iter().rev().try_for_each(|change| self.undo(change.undo))?;
        self.settle(kept)?;
        Ok(count)
    }

    fn undo(&self, undo: Undo) -> io::Result<()> {
        let root = self.root.as_fd();
        let trash_directory = self.trash.as_fd();
        match undo {
            Undo::RemoveName(path) => rustix::fs::unlinkat(root, path, AtFlags::empty())?,
            Undo::Restore { trash, path } => {
                rustix::fs::renameat(trash_directory, trash, root, path)?;
            }
            Undo::Rename { now, before, trash } => {
                rustix::fs::renameat(root, &now, root, before)?;
                if let Some(trash) = trash {
                    rustix::fs::renameat(trash_directory, trash, root, now)?;
                }
            }
            Undo::RemoveDirectory(path) => rustix::fs::unlinkat(root, path, AtFlags::REMOVEDIR)?,
            Undo::CreateDirectory(path) => rustix::fs::mkdirat(root, path, Mode::RWXU)?,
        }
        Ok(())
    }
}
