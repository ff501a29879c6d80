//! The catalog on RocksDB.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DB, DBCompressionType, DBRawIterator,
    DBRecoveryMode, ErrorKind, IngestExternalFileOptions, Options, ReadOptions, SstFileWriter,
    WriteBatch, WriteOptions,
};
use tidewater_proto::rocks_log;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Batch, Catalog, CatalogError, EachRow, is_no_space, rows::CHUNK_PREFIX,
    salvage::sync_directory_of,
};
use crate::store::host_space::HostSpace;

/// Largest catalog that is read in full and compacted at start-up.
const MERGED_BYTES_MAX: usize = 64 << 20;
/// Size at which the manifest is rewritten, which bounds start-up time.
const MANIFEST_BYTES_MAX: usize = 16 << 20;
/// Size of each of RocksDB's four info logs.
const LOG_BYTES: usize = 1 << 20;
/// Bloom filter bits per key, for a false-positive rate of 1%.
const BLOOM_BITS: f64 = 10.0;

/// Size of each of the two memtables. It does not grow with the server, because one step of the ballast must take a flush.
const WRITE_BUFFER_BYTES: usize = 16 << 20;
/// Read-ahead of the scans that cover all rows of a kind.
const READAHEAD_BYTES: usize = 1 << 20;

/// The settings that grow with a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tuning {
    /// Size of RocksDB's block cache.
    pub(crate) cache_bytes: usize,
    /// Limit on open tables. A large catalog has thousands and would exhaust the file descriptors.
    pub(crate) open_files: i32,
    /// Threads for flushes and compactions.
    pub(crate) background_jobs: i32,
}

impl Tuning {
    pub(crate) const SMALL: Self =
        Self { cache_bytes: 32 << 20, open_files: 256, background_jobs: 2 };

    fn options(self) -> Options {
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&Cache::new_lru_cache(self.cache_bytes));
        table.set_bloom_filter(BLOOM_BITS, false);
        // Partition indexes and filters so that they share the bounded block cache.
        table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        table.set_partition_filters(true);
        table.set_cache_index_and_filter_blocks(true);
        let mut options = Options::default();
        options.create_if_missing(true);
        // Rows are mostly checksums, which do not compress.
        options.set_compression_type(DBCompressionType::None);
        options.set_write_buffer_size(WRITE_BUFFER_BYTES);
        options.set_max_write_buffer_number(2);
        options.set_max_background_jobs(self.background_jobs);
        options.set_keep_log_file_num(4);
        options.set_max_manifest_file_size(MANIFEST_BYTES_MAX);
        options.set_max_log_file_size(LOG_BYTES);
        options.set_max_open_files(self.open_files);
        options.set_block_based_table_factory(&table);
        options
    }
}

/// Rows in one RocksDB database.
#[derive(Debug)]
pub struct RocksCatalog {
    db: DB,
    path: PathBuf,
    host: Arc<HostSpace>,
    is_writable: bool,
}

impl RocksCatalog {
    /// Opens the database in `path`, creating it if necessary.
    pub fn open(path: &Path) -> Result<Self, CatalogError> {
        Self::open_tuned(path, Tuning::SMALL)
    }

    pub(super) fn open_tuned(path: &Path, tuning: Tuning) -> Result<Self, CatalogError> {
        let options = tuning.options();
        let path = path.to_path_buf();
        if let Err(source) = rocks_log::repair(&path) {
            return Err(CatalogError::Folder { path, source });
        }
        match DB::open(&options, &path) {
            Ok(db) => Ok(Self { db, path, host: Arc::default(), is_writable: true }),
            Err(source) => Err(CatalogError::Rocks { path, source }),
        }
    }

    /// Opens the database read-only. Fails on a corrupt write-ahead log, whereas [`open`](Self::open) drops
    /// the records from the corruption onwards.
    pub fn open_read_only(path: &Path) -> Result<Self, CatalogError> {
        let mut options = Options::default();
        options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
        options.set_max_open_files(Tuning::SMALL.open_files);
        let path = path.to_path_buf();
        if let Err(source) = rocks_log::check(&path) {
            return Err(CatalogError::Folder { path, source });
        }
        match DB::open_for_read_only(&options, &path, false) {
            Ok(db) => Ok(Self { db, path, host: Arc::default(), is_writable: false }),
            Err(source) => Err(CatalogError::Rocks { path, source }),
        }
    }

    /// Adds `rows`, which must be in key order, as one table at the lowest level that has room for their key range.
    /// Benchmarks build large catalogs this way.
    #[doc(hidden)]
    pub fn ingest(&self, rows: &[(Vec<u8>, Vec<u8>)]) -> Result<(), CatalogError> {
        let Some((first, _)) = rows.first() else { return Ok(()) };
        // Several threads may ingest different key ranges.
        let path = self.path.with_extension(format!("{:x}", xxh3_64(first)));
        let options = Tuning::SMALL.options();
        let ingest = || {
            let mut table = SstFileWriter::create(&options);
            table.open(&path)?;
            rows.iter().try_for_each(|(key, row)| table.put(key, row))?;
            table.finish()?;
            let mut moving = IngestExternalFileOptions::default();
            moving.set_move_files(true);
            self.db.ingest_external_file_opts(&moving, vec![&path])
        };
        ingest().map_err(|e| self.failed(e))
    }

    /// Makes writes wait instead of failing while the file system is full.
    pub(crate) fn waiting_for_space(self, host: &Arc<HostSpace>) -> Self {
        Self { host: Arc::clone(host), ..self }
    }

    /// Compacts a small catalog so that no tables overlap. Each restart adds a small table with a wide key
    /// range, and corruption there would block iteration over the other tables too.
    pub(super) fn merge(&self) -> Result<(), CatalogError> {
        let tables = self.db.live_files().map_err(|e| self.failed(e))?;
        let is_small = tables.iter().map(|table| table.size).sum::<usize>() <= MERGED_BYTES_MAX;
        if is_small && tables.len() > 1 && tables.iter().any(|table| table.level == 0) {
            self.db.compact_range(None::<&[u8]>, None::<&[u8]>);
        }
        Ok(())
    }

    /// Returns a raw iterator that does not fill the cache, for salvage.
    pub(super) fn rows(&self) -> DBRawIterator<'_> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        self.db.raw_iterator_opt(options)
    }

    /// The file that marks the catalog as suspect. A corrupt database may accept no writes, so it is not a row.
    fn suspect_file(&self) -> PathBuf {
        self.path.with_extension("suspect")
    }

    pub(super) fn failed(&self, source: rocksdb::Error) -> CatalogError {
        if self.is_writable
            && source.kind() == ErrorKind::Corruption
            && let Err(error) = self.set_suspect(true)
        {
            tracing::error!(?error, "cannot mark the corrupt catalog for salvage");
        }
        CatalogError::Rocks { path: self.path.clone(), source }
    }
}

impl Catalog for RocksCatalog {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, CatalogError> {
        self.db.get(key).map_err(|e| self.failed(e))
    }

    fn scan(&self, prefix: &[u8], each: EachRow<'_>) -> Result<(), CatalogError> {
        let mut options = ReadOptions::default();
        options.fill_cache(!prefix.starts_with(CHUNK_PREFIX));
        if prefix.len() <= 1 {
            options.set_readahead_size(READAHEAD_BYTES);
        }
        let mut rows = self.db.raw_iterator_opt(options);
        rows.seek(prefix);
        while let Some((key, value)) = rows.item().filter(|(key, _)| key.starts_with(prefix)) {
            each(key, value)?;
            rows.next();
        }
        rows.status().map_err(|e| self.failed(e))
    }

    fn needs_audit(&self) -> bool {
        let bytes: usize = self.db.live_files().iter().flatten().map(|table| table.size).sum();
        bytes <= MERGED_BYTES_MAX || self.suspect_file().try_exists().unwrap_or(true)
    }

    fn set_suspect(&self, suspect: bool) -> Result<(), CatalogError> {
        let path = self.suspect_file();
        let update = || -> io::Result<()> {
            if suspect {
                File::create(&path)?.sync_all()?;
                sync_directory_of(&path)?;
            } else if path.try_exists()? {
                fs::remove_file(&path)?;
            }
            Ok(())
        };
        update().map_err(|source| CatalogError::Folder { path: self.path.clone(), source })
    }

    fn write(&self, batch: Batch) -> Result<(), CatalogError> {
        let mut durable = WriteOptions::default();
        durable.set_sync(true);
        let write = || {
            let mut rows = WriteBatch::default();
            for (key, value) in &batch {
                match value {
                    Some(value) => rows.put(key, value),
                    None => rows.delete(key),
                }
            }
            self.db.write_opt(rows, &durable)
        };
        // After ENOSPC, RocksDB serves reads and refuses writes until it has flushed its memtables and replaced its log.
        let written = self.host.retry(write, |result| result.as_ref().is_err_and(is_no_space));
        written.map_err(|e| self.failed(e))
    }
}
