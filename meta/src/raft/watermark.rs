//! Records the last synced RocksDB sequence number in a separate file, to detect lost writes.
//!
//! A crash can tear the tail of the write-ahead log, so RocksDB treats the first corrupt record as the end
//! and discards the rest. If those records had been synced, the node would forget votes and acknowledged
//! entries. The other recovery modes do not help: one rejects any torn tail, and the other rejects sectors
//! left unwritten by a power loss but still mistakes a corrupt length for a torn tail.

use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::fs::FileExt as _,
    path::Path,
    sync::Mutex,
};

use tidewater_proto::atomic_file::{self, Options};
use xxhash_rust::xxh3::xxh3_64;

use crate::sync::lock;

/// A sequence number and its checksum. They fit in one sector, so a crash cannot tear them.
type Stored = [u8; 16];

/// The sequence number of the last write known to be synced.
#[derive(Debug)]
pub(super) struct Watermark {
    file: File,
    // Votes and log entries are synced by different threads; the lock keeps the value monotonic.
    write: Mutex<u64>,
}

fn encode(write: u64) -> Stored {
    let mut stored = Stored::default();
    let number = write.to_le_bytes();
    stored[..8].copy_from_slice(&number);
    stored[8..].copy_from_slice(&xxh3_64(&number).to_le_bytes());
    stored
}

fn decode(stored: &[u8]) -> Option<u64> {
    let write = u64::from_le_bytes(*stored.first_chunk()?);
    (stored == encode(write)).then_some(write)
}

impl Watermark {
    /// Opens the watermark at `path`, or durably creates one at 0.
    ///
    /// # Errors
    ///
    /// `InvalidData` if the mark is damaged.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let stored = match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => create(path)?.to_vec(),
            stored => stored?,
        };
        let write = decode(&stored).ok_or(ErrorKind::InvalidData)?;
        Ok(Self { file: File::options().write(true).open(path)?, write: Mutex::new(write) })
    }

    pub(super) fn get(&self) -> u64 {
        *lock(&self.write)
    }

    /// Records that all writes up to `to` are durable. The file is not synced: after a power loss an older
    /// value detects less but is still correct.
    pub(super) fn raise(&self, to: u64) -> io::Result<()> {
        let mut write = lock(&self.write);
        if to > *write {
            self.file.write_all_at(&encode(to), 0)?;
            *write = to;
        }
        Ok(())
    }
}

/// Reads the watermark at `path`, or returns `None` if it is missing or corrupt.
pub(super) fn read(path: &Path) -> Option<u64> {
    decode(&fs::read(path).ok()?)
}

fn create(path: &Path) -> io::Result<Stored> {
    let stored = encode(0);
    atomic_file::replace(path, stored, Options::default())?;
    Ok(stored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_watermark_never_decreases_and_its_corruption_is_reported() {
        let dir = tempfile::tempdir().expect("tempdir");
        let path = dir.path().join("durable");
        let mark = Watermark::open(&path).expect("new");
        assert_eq!(mark.get(), 0);
        mark.raise(7).expect("written");
        mark.raise(5).expect("nothing to write");
        assert_eq!(Watermark::open(&path).expect("exists").get(), 7);
        let mut stored = fs::read(&path).expect("exists");
        stored[0] ^= 1;
        fs::write(&path, stored).expect("written");
        assert_eq!(Watermark::open(&path).expect_err("damaged").kind(), ErrorKind::InvalidData);
    }
}
