//! Recognises the file systems on which overwriting a file needs free space.

use std::path::Path;

/// A copy-on-write file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyOnWrite {
    /// Every overwrite needs new space, and `fallocate` reserves none.
    Zfs,
    /// A file with the NOCOW attribute is overwritten in place, unless a snapshot shares its blocks.
    Btrfs,
    /// Every overwrite needs new space by default.
    Bcachefs,
}

impl CopyOnWrite {
    /// The file system of an existing `path`, or `None` if it overwrites in place or cannot be queried.
    pub fn of(path: &Path) -> Option<Self> {
        Self::from_magic(rustix::fs::statfs(path).ok()?.f_type as u32)
    }

    /// `magic` is the type that statfs(2) reports.
    fn from_magic(magic: u32) -> Option<Self> {
        match magic {
            0x2fc1_2fc1 => Some(Self::Zfs),
            0x9123_683e => Some(Self::Btrfs),
            0xca45_1a4e => Some(Self::Bcachefs),
            _ => None,
        }
    }

    /// Explains to an operator when a full file system makes overwrites wait, and how to prevent that.
    pub fn advice(self) -> &'static str {
        match self {
            Self::Zfs => {
                "ZFS reserves no space for files, so overwrites wait while the pool is full; give the directory a \
                 dataset with a `refreservation` and no snapshots"
            }
            Self::Btrfs => {
                "after a btrfs snapshot, overwrites wait while the file system is full; keep the directory out of \
                 snapshots"
            }
            Self::Bcachefs => {
                "bcachefs needs new space for overwrites, so they wait while the file system is full; keep other files \
                 off it"
            }
        }
    }
}
