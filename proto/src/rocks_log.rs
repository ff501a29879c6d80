//! Checks RocksDB log files for corruption that would hang recovery.
//!
//! A bit flip can change a record's type to one that is only valid in recycled logs, which Tidewater never
//! uses. RocksDB 11.8 then loops forever on that record ([issue
//! 13333](https://github.com/facebook/rocksdb/issues/13333)). Replacing the type with an undefined one makes
//! the checksum fail, so RocksDB treats the record as ordinary corruption.
//!
//! A log consists of 32 KiB blocks (`db/log_format.h`). Records never cross blocks, and have this header:
//!
//! | offset | size | field |
//! |---:|---:|---|
//! | 0 | 4 | checksum of type and payload |
//! | 4 | 2 | length of the payload, little-endian |
//! | 6 | 1 | type |

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

const BLOCK_BYTES: u64 = 32 << 10;
const HEADER_BYTES: usize = 7;
const TYPE_AT: usize = 6;
/// Types of records in recycled logs.
const RECYCLED: [u8; 6] = [5, 6, 7, 8, 11, 131];
/// A record type that RocksDB does not define.
const UNKNOWN: u8 = 0x7f;

/// Overwrites the corrupt record types in `dir` that would hang RocksDB. Intact logs are not modified.
///
/// # Errors
///
/// Fails if a log cannot be read or written.
pub fn repair(dir: &Path) -> io::Result<()> {
    for path in logs(dir)? {
        let log = File::options().read(true).write(true).open(&path)?;
        for at in corrupt_type_offsets(&log)? {
            tracing::error!(log = %path.display(), at, "corrupt record type in RocksDB log");
            log.write_all_at(&[UNKNOWN], at)?;
        }
    }
    Ok(())
}

/// Checks, without writing, that the logs in `dir` will not hang RocksDB.
///
/// # Errors
///
/// Returns [`io::ErrorKind::InvalidData`] for a corrupt record type, or the error from reading a log.
pub fn check(dir: &Path) -> io::Result<()> {
    for path in logs(dir)? {
        if let Some(at) = corrupt_type_offsets(&File::open(&path)?)?.first() {
            let what = format!("{}: corrupt record type at offset {at}", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
    }
    Ok(())
}

/// The write-ahead logs and the manifests; none where there is no database yet.
fn logs(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let files = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        files => files?.map(|file| file.map(|file| file.path())),
    };
    let is_log = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        name.ends_with(b".log") || name.starts_with(b"MANIFEST-")
    };
    files.filter(|path| path.as_ref().map_or(true, is_log)).collect()
}

/// Returns the file offsets of type bytes that are only valid in recycled logs.
fn corrupt_type_offsets(log: &File) -> io::Result<Vec<u64>> {
    let size = log.metadata()?.len();
    let mut found = Vec::new();
    let mut block = Vec::new();
    for start in (0..size).step_by(BLOCK_BYTES as usize) {
        block.resize((size - start).min(BLOCK_BYTES) as usize, 0);
        log.read_exact_at(&mut block, start)?;
        let recycled = types(&block).filter(|at| RECYCLED.contains(&block[*at]));
        found.extend(recycled.map(|at| start + at as u64));
    }
    Ok(found)
}

/// Returns the offset of each record's type byte in `block`. Offsets after a corrupt length are meaningless
/// but harmless, since RocksDB skips the rest of that block.
fn types(block: &[u8]) -> impl Iterator<Item = usize> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let header = block.get(at..at + HEADER_BYTES)?;
        let length = usize::from(u16::from_le_bytes([header[4], header[5]]));
        let found = at + TYPE_AT;
        at += HEADER_BYTES + length;
        Some(found)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(kind: u8, length: u16) -> Vec<u8> {
        let mut record = vec![0xaa; HEADER_BYTES + usize::from(length)];
        record[4..6].copy_from_slice(&length.to_le_bytes());
        record[TYPE_AT] = kind;
        record
    }

    /// Builds a two-block log. The first block ends in three bytes of padding, too few for a header.
    fn log() -> Vec<u8> {
        let mut log = [record(1, 5), record(131, 0), record(2, 32_739)].concat();
        log.extend([0; 3]);
        assert_eq!(log.len() as u64, BLOCK_BYTES);
        log.extend([record(4, 5), record(5, 900), vec![0; 4]].concat());
        log
    }

    #[test]
    fn types_of_recycled_logs_become_unknown_and_nothing_else_changes() {
        let dir = tempfile::tempdir().expect("tempdir");
        for name in ["000012.log", "MANIFEST-000005", "000013.sst"] {
            fs::write(dir.path().join(name), log()).expect("written");
        }
        let refused = check(dir.path()).expect_err("the log is corrupt");
        assert_eq!(refused.kind(), io::ErrorKind::InvalidData);
        repair(dir.path()).expect("repaired");
        check(dir.path()).expect("nothing is left");
        let mut repaired = log();
        for at in [12 + TYPE_AT, BLOCK_BYTES as usize + 12 + TYPE_AT] {
            repaired[at] = UNKNOWN;
        }
        for (name, expected) in
            [("000012.log", &repaired), ("MANIFEST-000005", &repaired), ("000013.sst", &log())]
        {
            let found = fs::read(dir.path().join(name)).expect("read");
            assert!(found == *expected, "{name}");
        }
    }

    #[test]
    fn a_missing_directory_has_no_logs() {
        let dir = tempfile::tempdir().expect("tempdir");
        repair(&dir.path().join("none")).expect("nothing to do");
    }
}
