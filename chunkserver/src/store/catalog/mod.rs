//! The catalog stores chunk locations, block checksums and replica state.
//!
//! [`Catalog`] is an ordered key-value store with atomic, durable batches. [`rows`] defines the encodings.

mod deferred;
pub(crate) mod index;
mod patch;
mod rocks;
pub mod rows;
mod salvage;
mod sim;
mod timed;

use std::{fmt, io, path::PathBuf};

pub(crate) use deferred::Deferred;
pub use index::Indexed;
pub use rocks::RocksCatalog;
pub(crate) use rocks::Tuning;
pub(crate) use salvage::open_or_salvage;
pub use sim::SimCatalog;
pub(crate) use timed::Timed;

/// Rows to put (`Some`) and to delete (`None`), in order; done together or not at all.
pub type Batch = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// Callback that [`Catalog::scan`] invokes with each key and value.
pub type EachRow<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), rows::BadRow>;

/// A failed catalog operation. The catalog must not be used after a failed write.
#[derive(Debug, thiserror::Error)]
pub enum CatalogError {
    /// RocksDB returned an error.
    #[error("catalog in {path}{}", no_space_suffix(.source))]
    Rocks {
        /// Directory of the database.
        path: PathBuf,
        /// The RocksDB error.
        #[source]
        source: rocksdb::Error,
    },
    /// The catalog's files could not be read or renamed.
    #[error("catalog in {path}")]
    Folder {
        /// Directory of the database.
        path: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// A row is malformed or has an unknown version.
    #[error(transparent)]
    Row(#[from] rows::BadRow),
    /// The simulated server has no power.
    #[error("the simulated catalog failed")]
    Simulated,
}

impl CatalogError {
    /// Whether the operation may succeed once the file system has space.
    pub fn lacks_space(&self) -> bool {
        match self {
            Self::Rocks { source, .. } => is_no_space(source),
            Self::Folder { source, .. } => super::disk::lacks_space(source),
            Self::Row(_) | Self::Simulated => false,
        }
    }
}

/// Returns the message suffix for an ENOSPC error, worded like `DiskError::Full` so that one log search finds
/// both.
fn no_space_suffix(error: &rocksdb::Error) -> &'static str {
    if is_no_space(error) { ": no space left on the file system" } else { "" }
}

/// The RocksDB binding has no error kind for ENOSPC or EDQUOT, so this matches the error text.
fn is_no_space(error: &rocksdb::Error) -> bool {
    let text = error.as_ref();
    text.starts_with("IO error: No space left on device")
        || text.to_lowercase().ends_with("quota exceeded")
}

/// An ordered map with atomic, durable batches.
///
/// Contract, checked for every implementation by `contract`: a batch is visible and durable as a
/// whole when [`write`](Self::write) returns; a crash before that keeps all or none of it.
pub trait Catalog: Send + Sync + fmt::Debug {
    /// Returns the value stored under `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, CatalogError>;

    /// Calls `each` with the rows whose keys start with `prefix`, in order of keys.
    fn scan(&self, prefix: &[u8], each: EachRow<'_>) -> Result<(), CatalogError>;

    /// Applies `batch` atomically and durably.
    fn write(&self, batch: Batch) -> Result<(), CatalogError>;

    /// Whether start-up should read every row, because the catalog is small or suspect.
    fn needs_audit(&self) -> bool {
        true
    }

    /// Records, outside the rows, whether the next start-up must read every row.
    fn set_suspect(&self, _suspect: bool) -> Result<(), CatalogError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::store::disk::SimClock;

    fn contract(catalog: &dyn Catalog) -> Result<(), CatalogError> {
        assert_eq!(catalog.get(b"a")?, None);
        let put = |key: &[u8], value: &[u8]| (key.to_vec(), Some(value.to_vec()));
        catalog.write(vec![
            put(b"b2", b"3"),
            put(b"a", b"1"),
            put(b"b1", b"2"),
            put(b"c", b"4"),
        ])?;
        assert_eq!(catalog.get(b"a")?, Some(b"1".to_vec()));
        catalog.write(vec![(b"a".to_vec(), None), put(b"b1", b"5")])?;
        assert_eq!(catalog.get(b"a")?, None);
        let mut seen = Vec::new();
        catalog.scan(b"b", &mut |key, value| {
            seen.push((key.to_vec(), value.to_vec()));
            Ok(())
        })?;
        assert_eq!(seen, [(b"b1".to_vec(), b"5".to_vec()), (b"b2".to_vec(), b"3".to_vec())]);
        Ok(())
    }

    #[test]
    fn rocks_catalog_keeps_the_contract_and_its_rows() -> Result<(), CatalogError> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        contract(&RocksCatalog::open(dir.path())?)?;
        assert_eq!(RocksCatalog::open(dir.path())?.get(b"c")?, Some(b"4".to_vec()));
        Ok(())
    }

    #[test]
    fn a_log_that_would_hang_rocksdb_ends_at_the_corruption() -> Result<(), CatalogError> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let catalog = RocksCatalog::open(dir.path())?;
        for key in [b"a", b"b"] {
            catalog.write(vec![(key.to_vec(), Some(b"1".to_vec()))])?;
        }
        drop(catalog);
        let files = fs::read_dir(dir.path()).expect("a directory").map(|file| file.expect("there"));
        let is_log = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "log");
        let log = files.map(|file| file.path()).find(is_log).expect("a log");
        let mut bytes = fs::read(&log).expect("read");
        let second = 7 + usize::from(u16::from_le_bytes([bytes[4], bytes[5]]));
        bytes[second + 6] ^= 4;
        fs::write(&log, bytes).expect("written");
        let refused = RocksCatalog::open_read_only(dir.path()).err();
        assert!(matches!(refused, Some(CatalogError::Folder { .. })), "{refused:?}");
        let catalog = RocksCatalog::open(dir.path())?;
        assert_eq!((catalog.get(b"a")?, catalog.get(b"b")?), (Some(b"1".to_vec()), None));
        Ok(())
    }

    #[test]
    fn an_error_names_a_full_file_system_only_if_it_is_the_cause() {
        for (target, suffix) in [("/dev/full", ": no space left on the file system"), ("/", "")] {
            let dir = tempfile::tempdir().expect("a temporary directory");
            // When RocksDB creates a database, it writes `000000.dbtmp` and renames it to `IDENTITY`.
            // The symlink makes that write fail: with ENOSPC for `/dev/full`, and with EISDIR for `/`.
            std::os::unix::fs::symlink(target, dir.path().join("000000.dbtmp")).expect("linked");
            let error = RocksCatalog::open(dir.path()).expect_err("the write fails");
            assert_eq!(error.to_string(), format!("catalog in {}{suffix}", dir.path().display()));
        }
    }

    #[test]
    fn sim_catalog_keeps_the_contract() -> Result<(), CatalogError> {
        contract(&SimCatalog::new(&SimClock::new(1)))
    }
}
