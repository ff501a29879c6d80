//! The files and directories that the kernel knows, by inode number.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{File, OpenOptions},
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
};

use rustix::fs::{Mode, OFlags, Stat};

/// Number of the root, as FUSE has it.
const ROOT: u64 = 1;

/// A file or directory.
#[derive(Debug)]
pub(super) struct Node {
    /// Pins the inode and its number across renames and unlinks.
    fd: OwnedFd,
    /// Path relative to the root.
    pub(super) path: PathBuf,
    lookups: u64,
}

/// The inodes that the kernel currently references.
#[derive(Debug)]
pub(super) struct Tree {
    nodes: BTreeMap<u64, Node>,
}

impl Tree {
    pub(super) fn new(root: OwnedFd) -> Self {
        let root = Node { fd: root, path: PathBuf::new(), lookups: 1 };
        Self { nodes: [(ROOT, root)].into() }
    }

    pub(super) fn node(&self, inode: u64) -> io::Result<&Node> {
        self.nodes.get(&inode).ok_or_else(|| rustix::io::Errno::STALE.into())
    }

    /// Path of an entry of a directory.
    pub(super) fn path(&self, directory: u64, name: &OsStr) -> io::Result<PathBuf> {
        Ok(self.node(directory)?.path.join(name))
    }

    /// Attributes, with the number that the kernel knows.
    pub(super) fn stat(&self, inode: u64) -> io::Result<Stat> {
        let mut stat = rustix::fs::fstat(&self.node(inode)?.fd)?;
        stat.st_ino = inode;
        Ok(stat)
    }

    /// Looks up a directory entry and increments its lookup count.
    pub(super) fn look_up(&mut self, directory: u64, name: &OsStr) -> io::Result<Stat> {
        let parent = self.node(directory)?;
        let path = parent.path.join(name);
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = rustix::fs::openat(&parent.fd, name, flags, Mode::empty())?;
        let stat = rustix::fs::fstat(&fd)?;
        let fresh = || Node { fd, path: path.clone(), lookups: 0 };
        let node = self.nodes.entry(stat.st_ino).or_insert_with(fresh);
        node.lookups += 1;
        node.path = path;
        Ok(stat)
    }

    pub(super) fn forget(&mut self, inode: u64, lookups: u64) {
        let Some(node) = self.nodes.get_mut(&inode) else { return };
        node.lookups = node.lookups.saturating_sub(lookups);
        if node.lookups == 0 && inode != ROOT {
            self.nodes.remove(&inode);
        }
    }

    /// Updates the paths of a renamed node and its descendants.
    pub(super) fn renamed(&mut self, before: &Path, now: &Path) {
        for node in self.nodes.values_mut() {
            if let Ok(rest) = node.path.strip_prefix(before) {
                let at_all = rest.as_os_str().is_empty();
                node.path = if at_all { now.to_path_buf() } else { now.join(rest) };
            }
        }
    }

    pub(super) fn fd(&self, inode: u64) -> io::Result<BorrowedFd<'_>> {
        Ok(self.node(inode)?.fd.as_fd())
    }

    /// The name under which the inode itself can be opened.
    pub(super) fn link(&self, inode: u64) -> io::Result<PathBuf> {
        let fd = self.node(inode)?.fd.as_raw_fd();
        Ok(PathBuf::from(format!("/proc/self/fd/{fd}")))
    }

    /// Opens the backing file for reading and writing.
    pub(super) fn open(&self, inode: u64) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).open(self.link(inode)?)
    }
}
