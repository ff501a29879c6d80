//! A preallocated file and some empty files in the data directory, which the server gives up when it needs space or inodes
//! on a full file system.
//!
//! Space is released only on demand and in steps, because the program that filled the file system may take it too.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use rustix::fs::FallocateFlags;
use tidewater_proto::file_system::CopyOnWrite;

/// Enough for the catalog to flush a memtable and start a new log.
const STEP_BYTES: u64 = 32 << 20;
const BYTES: u64 = 3 * STEP_BYTES;
/// The ballast is allocated only if it leaves this much free.
const LEFT_BYTES: u64 = 256 << 20;
/// Enough for the files that a start creates before it removes those that they replace.
const STEP_INODES: u64 = 16;
const INODES: u64 = 3 * STEP_INODES;
const LEFT_INODES: u64 = 1_024;

#[derive(Debug)]
pub(crate) struct Ballast {
    dir: PathBuf,
}

impl Ballast {
    /// The caller must hold the lock of the data directory `dir`.
    pub(crate) fn of(dir: &Path) -> Self {
        Self { dir: dir.to_owned() }
    }

    fn path(&self) -> PathBuf {
        self.dir.join("ballast")
    }

    fn held_bytes(&self) -> u64 {
        fs::metadata(self.path()).map_or(0, |file| file.len().min(file.blocks() * 512))
    }

    pub(super) fn free_bytes(&self) -> Option<u64> {
        let found = rustix::fs::statvfs(&self.dir).ok().filter(|found| found.f_blocks > 0)?;
        Some(found.f_bavail.saturating_mul(found.f_frsize))
    }

    /// `None` on a file system without a fixed number of inodes.
    fn free_inodes(&self) -> Option<u64> {
        Some(rustix::fs::statvfs(&self.dir).ok().filter(|found| found.f_files > 0)?.f_favail)
    }

    fn inodes_path(&self) -> PathBuf {
        self.dir.join("ballast-inodes")
    }

    fn lacks_bytes(&self) -> bool {
        self.free_bytes().is_some_and(|free| free < STEP_BYTES)
    }

    pub(super) fn is_needed(&self) -> bool {
        self.lacks_bytes() || self.free_inodes() == Some(0)
    }

    /// Restores the full size, if the file system has ample space.
    pub(super) fn refill(&self) -> io::Result<()> {
        let missing = BYTES.saturating_sub(self.held_bytes());
        // ZFS may count fewer blocks than were written.
        if missing >= STEP_BYTES / 2
            && self.free_bytes().is_some_and(|free| free >= missing + LEFT_BYTES)
        {
            let file =
                File::options().create(true).write(true).truncate(false).open(self.path())?;
            if CopyOnWrite::of(&self.dir) == Some(CopyOnWrite::Zfs) {
                write_noise(&file, BYTES)?;
            } else {
                // btrfs frees an extent only as a whole, so each step needs its own.
                for at in (0..BYTES).step_by(STEP_BYTES as usize) {
                    rustix::fs::fallocate(&file, FallocateFlags::empty(), at, STEP_BYTES)?;
                }
            }
        }
        let inodes = self.inodes_path();
        let held = fs::read_dir(&inodes).map_or(0, Iterator::count) as u64;
        if held < INODES && self.free_inodes().is_some_and(|free| free >= LEFT_INODES) {
            fs::create_dir_all(&inodes)?;
            for number in 0..INODES {
                File::create(inodes.join(number.to_string()))?;
            }
        }
        Ok(())
    }

    /// Releases one step for the catalog or for start-up, if the file system is full.
    pub(crate) fn release(&self) {
        self.release_above(0);
        if self.free_inodes().is_some_and(|free| free < STEP_INODES) {
            let files = fs::read_dir(self.inodes_path()).into_iter().flatten().flatten();
            let removed =
                files.take(STEP_INODES as usize).flat_map(|file| fs::remove_file(file.path()));
            let inodes = removed.count();
            if inodes > 0 {
                tracing::warn!(inodes, "no inodes left on the file system; released ballast");
            }
        }
    }

    /// Releases the first step only, for the journal and the slots.
    pub(super) fn release_for_slots(&self) {
        self.release_above(BYTES - STEP_BYTES);
    }

    fn release_above(&self, kept_bytes: u64) {
        let held = self.held_bytes();
        if held <= kept_bytes || !self.lacks_bytes() {
            return;
        }
        let left_bytes = held.saturating_sub(STEP_BYTES);
        // Freed blocks are reused only after a commit. On btrfs, the sync of one file does not commit.
        let shrink = |file: File| -> io::Result<()> {
            file.set_len(left_bytes)?;
            if CopyOnWrite::of(&self.dir).is_some() {
                Ok(rustix::fs::syncfs(&file)?)
            } else {
                file.sync_all()
            }
        };
        match File::options().write(true).open(self.path()).and_then(shrink) {
            Ok(()) => {
                tracing::warn!(left_bytes, "no space left on the file system; released ballast");
            }
            Err(error) => tracing::error!(%error, "cannot shrink the ballast file"),
        }
    }
}

/// Occupies `bytes` of a file system on which `fallocate` reserves nothing. The content can be neither compressed nor
/// deduplicated.
fn write_noise(file: &File, bytes: u64) -> io::Result<()> {
    let mut noise = blake3::Hasher::new().update(uuid::Uuid::new_v4().as_bytes()).finalize_xof();
    let mut piece = vec![0; 1 << 20];
    for at in (0..bytes).step_by(piece.len()) {
        noise.fill(&mut piece);
        file.write_all_at(&piece, at)?;
    }
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn written_ballast_has_no_two_equal_blocks() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        write_noise(file.as_file(), 2 << 20).expect("written");
        let content = fs::read(file.path()).expect("read");
        assert_eq!(content.chunks(4096).collect::<BTreeSet<_>>().len(), 512);
    }
}
