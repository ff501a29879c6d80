//! A preallocated file in the data directory, which shrinks when the server needs space on a full file system.
//!
//! Space is released only on demand and in steps, because the program that filled the file system may take it too.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use rustix::fs::FallocateFlags;

/// Enough for the catalog to flush a memtable and start a new log.
const STEP_BYTES: u64 = 32 << 20;
const BYTES: u64 = 3 * STEP_BYTES;
/// The ballast is allocated only if it leaves this much free.
const LEFT_BYTES: u64 = 256 << 20;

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

    fn free_bytes(&self) -> Option<u64> {
        let found = rustix::fs::statvfs(&self.dir).ok().filter(|found| found.f_blocks > 0)?;
        Some(found.f_bavail.saturating_mul(found.f_frsize))
    }

    pub(super) fn is_needed(&self) -> bool {
        self.free_bytes().is_some_and(|free| free < STEP_BYTES)
    }

    /// Restores the full size, if the file system has ample space.
    pub(super) fn refill(&self) -> io::Result<()> {
        let missing = BYTES.saturating_sub(self.held_bytes());
        if missing > 0 && self.free_bytes().is_some_and(|free| free >= missing + LEFT_BYTES) {
            let file =
                File::options().create(true).write(true).truncate(false).open(self.path())?;
            rustix::fs::fallocate(file, FallocateFlags::empty(), 0, BYTES)?;
        }
        Ok(())
    }

    /// Releases one step for the catalog or for start-up, if the file system is full.
    pub(crate) fn release(&self) {
        self.release_above(0);
    }

    /// Releases the first step only, for the slots of writes that are already acknowledged.
    pub(super) fn release_for_slots(&self) {
        self.release_above(BYTES - STEP_BYTES);
    }

    fn release_above(&self, kept_bytes: u64) {
        let held = self.held_bytes();
        if held <= kept_bytes || !self.is_needed() {
            return;
        }
        let left_bytes = held.saturating_sub(STEP_BYTES);
        // ext4 reuses freed blocks only after a commit.
        let shrink = |file: File| file.set_len(left_bytes).and_then(|()| file.sync_all());
        match File::options().write(true).open(self.path()).and_then(shrink) {
            Ok(()) => {
                tracing::warn!(left_bytes, "no space left on the file system; released ballast");
            }
            Err(error) => tracing::error!(%error, "cannot shrink the ballast file"),
        }
    }
}
