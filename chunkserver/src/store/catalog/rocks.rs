//! The catalog on RocksDB.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, RwLock,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DB, DBCompressionType, DBRawIterator,
    DBRecoveryMode, ErrorKind, IngestExternalFileOptions, Options, ReadOptions, SstFileWriter,
    WriteBatch, WriteOptions,
};
use tidewater_proto::rocks_log;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Batch, Catalog, CatalogError, EachRow, rows::CHUNK_PREFIX, salvage::sync_directory_of,
};
use crate::store::{Execution, host_space::HostSpace};

/// Largest catalog that is read in full and compacted at start-up.
const MERGED_BYTES_MAX: usize = 64 << 20;
/// Size at which the manifest is rewritten, which bounds start-up time.
const MANIFEST_BYTES_MAX: usize = 16 << 20;
/// Size of each of RocksDB's four info logs.
const LOG_BYTES: usize = 1 << 20;
/// Bloom filter bits per key, for a false-positive rate of 1%.
const BLOOM_BITS: f64 = 10.0;

/// Size of each of the two memtables. It is fixed, because on a full disk a flush must fit in the space that one release of
/// the ballast file frees.
const WRITE_BUFFER_BYTES: usize = 16 << 20;
/// Size of a memtable's Bloom filter, relative to the memtable. It provides about 10 bits per key even for the shortest rows.
const MEMTABLE_FILTER_SHARE: f64 = 0.02;
/// Read-ahead of the scans that cover all rows of a kind.
const READAHEAD_BYTES: usize = 1 << 20;

/// Only every Nth look-up of a chunk row fills the block cache. The shards cache these rows themselves, and each row would
/// evict dozens of small index rows. Some look-ups must fill the cache, so that it gets the tables' indexes and filters.
const FILL_INTERVAL: usize = 8;
/// After start-up, the first `cache_bytes / N` look-ups of chunk rows all fill the block cache, to load the indexes and
/// filters quickly.
const CACHE_BYTES_PER_EARLY_FILL: usize = 16 << 10;

/// The settings that grow with a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tuning {
    /// Size of RocksDB's block cache.
    pub(crate) cache_bytes: usize,
    /// Limit on open tables. A large catalog has thousands and would exhaust the file descriptors.
    pub(crate) open_files: i32,
    /// Threads for flushes and compactions, and for the scan at start-up.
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
        // Few look-ups find their row in a memtable, and searching one costs more than searching a cached table.
        options.set_memtable_whole_key_filtering(true);
        options.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_SHARE);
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
    /// `None` once a [reopening](Self::reopen) has failed. Each operation takes a reference, because scans nest look-ups.
    db: RwLock<Option<Arc<DB>>>,
    /// `db` is read-only until the file system has space for a writable one.
    is_stand_in: AtomicBool,
    path: PathBuf,
    host: Arc<HostSpace>,
    is_writable: bool,
    tuning: Tuning,
    chunk_lookups: AtomicUsize,
}

impl RocksCatalog {
    fn new(db: DB, path: PathBuf, tuning: Tuning) -> Self {
        Self {
            db: RwLock::new(Some(Arc::new(db))),
            is_stand_in: AtomicBool::new(false),
            path,
            host: Arc::default(),
            is_writable: true,
            tuning,
            chunk_lookups: 0.into(),
        }
    }

    pub(super) fn db(&self) -> Result<Arc<DB>, CatalogError> {
        let db = self.db.read().expect("lock is not poisoned").clone();
        db.ok_or_else(|| self.unusable(io::Error::other("the database could not be reopened")))
    }

    fn unusable(&self, source: io::Error) -> CatalogError {
        CatalogError::Folder { path: self.path.clone(), source }
    }

    /// Replaces a database that has stopped taking writes. If the file system has no space for that, a read-only database
    /// serves the reads until the next call.
    fn reopen(&self) -> Result<(), CatalogError> {
        let mut db = loop {
            let db = self.db.write().expect("lock is not poisoned");
            if db.as_ref().is_none_or(|db| Arc::strong_count(db) == 1) {
                break db;
            }
            drop(db);
            thread::sleep(Duration::from_millis(1));
        };
        // The old database holds the directory's lock, so it is closed first.
        *db = None;
        let options = self.tuning.options();
        let opened = DB::open(&options, &self.path).map_err(|e| self.failed(e));
        let lacks_space = opened.as_ref().is_err_and(CatalogError::lacks_space);
        self.is_stand_in.store(lacks_space, Relaxed);
        *db = Some(Arc::new(if lacks_space {
            DB::open_for_read_only(&options, &self.path, false).map_err(|e| self.failed(e))?
        } else {
            opened?
        }));
        Ok(())
    }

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
            Ok(db) => Ok(Self::new(db, path, tuning)),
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
            Ok(db) => Ok(Self { is_writable: false, ..Self::new(db, path, Tuning::SMALL) }),
            Err(source) => Err(CatalogError::Rocks { path, source }),
        }
    }

    /// Adds `rows`, which must be in key order, as one table at the lowest level that has room for their key range.
    /// Benchmarks build large catalogs this way.
    pub fn ingest(&self, rows: &[(Vec<u8>, Vec<u8>)]) -> Result<(), CatalogError> {
        let Some((first, _)) = rows.first() else { return Ok(()) };
        // Several threads may ingest different key ranges.
        let path = self.path.with_extension(format!("{:x}", xxh3_64(first)));
        let options = Tuning::SMALL.options();
        let db = self.db()?;
        let ingest = || {
            let mut table = SstFileWriter::create(&options);
            table.open(&path)?;
            rows.iter().try_for_each(|(key, row)| table.put(key, row))?;
            table.finish()?;
            let mut moving = IngestExternalFileOptions::default();
            moving.set_move_files(true);
            db.ingest_external_file_opts(&moving, vec![&path])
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
        let tables = self.db()?.live_files().map_err(|e| self.failed(e))?;
        let is_small = tables.iter().map(|table| table.size).sum::<usize>() <= MERGED_BYTES_MAX;
        if is_small && tables.len() > 1 && tables.iter().any(|table| table.level == 0) {
            self.db()?.compact_range(None::<&[u8]>, None::<&[u8]>);
        }
        Ok(())
    }

    /// Scans the rows with `prefix` from `start` up to, but excluding, `end`.
    fn scan_range(
        &self,
        prefix: &[u8],
        (start, end): (&[u8], Option<&[u8]>),
        each: EachRow<'_>,
    ) -> Result<(), CatalogError> {
        let mut options = ReadOptions::default();
        options.fill_cache(!prefix.starts_with(CHUNK_PREFIX));
        if prefix.len() <= 1 {
            options.set_readahead_size(READAHEAD_BYTES);
        }
        if let Some(end) = end {
            options.set_iterate_upper_bound(end);
        }
        let db = self.db()?;
        let mut rows = db.raw_iterator_opt(options);
        rows.seek(start);
        while let Some((key, value)) = rows.item().filter(|(key, _)| key.starts_with(prefix)) {
            each(key, value)?;
            rows.next();
        }
        rows.status().map_err(|e| self.failed(e))
    }

    /// Scans the rows with `prefix` in several key ranges at once. Returns the state that `each` built for each range.
    pub(super) fn scan_concurrently<T: Default + Send>(
        &self,
        prefix: &[u8],
        each: impl Fn(&mut T, &[u8]) + Sync,
    ) -> Result<Vec<T>, CatalogError> {
        // Ranges with equally many tables have roughly equally many rows.
        let tables = self.db()?.live_files().map_err(|e| self.failed(e))?;
        let keys = tables.iter().filter_map(|table| table.start_key.as_deref());
        let mut keys: Vec<_> = keys.filter(|key| key.starts_with(prefix)).chain([prefix]).collect();
        keys.sort_unstable();
        keys.dedup();
        let step = keys.len().div_ceil(self.tuning.background_jobs as usize);
        let range = |at: usize| (keys[at], keys.get(at + step).copied());
        let ranges: Vec<_> = (0..keys.len()).step_by(step).map(range).collect();
        let scanned = Execution::Threads.concurrently(&ranges, |&range| {
            let mut state = T::default();
            self.scan_range(prefix, range, &mut |_, row| {
                each(&mut state, row);
                Ok(())
            })?;
            Ok(state)
        });
        scanned.into_iter().collect()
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
            tracing::error!(%error, "cannot mark the corrupt catalog for salvage");
        }
        CatalogError::Rocks { path: self.path.clone(), source }
    }
}

/// Returns a raw iterator that does not fill the cache, for salvage.
pub(super) fn all_rows(db: &DB) -> DBRawIterator<'_> {
    db.raw_iterator_opt(uncached())
}

fn uncached() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options
}

impl Catalog for RocksCatalog {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, CatalogError> {
        if key.starts_with(CHUNK_PREFIX) {
            let count = self.chunk_lookups.fetch_add(1, Relaxed);
            let is_early = count < self.tuning.cache_bytes / CACHE_BYTES_PER_EARLY_FILL;
            if !is_early && !count.is_multiple_of(FILL_INTERVAL) {
                return self.db()?.get_opt(key, &uncached()).map_err(|e| self.failed(e));
            }
        }
        self.db()?.get(key).map_err(|e| self.failed(e))
    }

    fn scan(&self, prefix: &[u8], each: EachRow<'_>) -> Result<(), CatalogError> {
        self.scan_range(prefix, (prefix, None), each)
    }

    fn needs_audit(&self) -> bool {
        let Ok(db) = self.db() else { return true };
        let bytes: usize = db.live_files().iter().flatten().map(|table| table.size).sum();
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
        update().map_err(|source| self.unusable(source))
    }

    fn write(&self, batch: Batch) -> Result<(), CatalogError> {
        let mut durable = WriteOptions::default();
        durable.set_sync(true);
        let write = || {
            let db = self.db()?;
            if self.is_stand_in.load(Relaxed) {
                return Err(self.unusable(io::ErrorKind::StorageFull.into()));
            }
            let mut rows = WriteBatch::default();
            for (key, value) in &batch {
                match value {
                    Some(value) => rows.put(key, value),
                    None => rows.delete(key),
                }
            }
            db.write_opt(rows, &durable).map_err(|e| self.failed(e))
        };
        // After ENOSPC, RocksDB serves reads and refuses writes until it has flushed its memtables and replaced its log.
        self.host.retry(write, || self.reopen())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_catalog_that_has_no_space_to_reopen_serves_reads_until_it_has() -> Result<(), CatalogError>
    {
        let dir = tempfile::tempdir().expect("a directory");
        let catalog = RocksCatalog::open(dir.path())?;
        let put = |key: &[u8]| catalog.write(vec![(key.to_vec(), Some(b"1".to_vec()))]);
        put(b"a")?;
        // A writable database restores a missing `IDENTITY` through this temporary file, which it removes after an error.
        fs::remove_file(dir.path().join("IDENTITY")).expect("removed");
        std::os::unix::fs::symlink("/dev/full", dir.path().join("000000.dbtmp")).expect("linked");
        catalog.reopen()?;
        assert!(put(b"b").is_err_and(|error| error.lacks_space()));
        assert_eq!((catalog.get(b"a")?, catalog.get(b"b")?), (Some(b"1".to_vec()), None));
        catalog.reopen()?;
        put(b"b")?;
        assert!(catalog.get(b"a")?.is_some() && catalog.get(b"b")?.is_some());
        Ok(())
    }

    #[test]
    fn a_concurrent_scan_visits_each_row_once() -> Result<(), CatalogError> {
        let dir = tempfile::tempdir().expect("a directory");
        let tuning = Tuning { background_jobs: 3, ..Tuning::SMALL };
        let catalog = RocksCatalog::open_tuned(&dir.path().join("catalog"), tuning)?;
        let scan = || catalog.scan_concurrently(b"i", Vec::extend_from_slice);
        assert_eq!(scan()?, [[0_u8; 0]]);
        let row = |kind, number| (vec![kind, number], vec![number]);
        catalog.ingest(&[row(b'h', 9), row(b'i', 0), row(b'j', 9)])?;
        for last in (2..=16).step_by(2) {
            catalog.ingest(&[row(b'i', last - 1), row(b'i', last)])?;
            assert_eq!(scan()?.concat(), (0..=last).collect::<Vec<_>>());
        }
        Ok(())
    }

    #[test]
    fn chunk_rows_that_are_read_once_leave_most_of_the_cache_free() -> Result<(), CatalogError> {
        let dir = tempfile::tempdir().expect("a directory");
        let tuning = Tuning { cache_bytes: 4 << 20, ..Tuning::SMALL };
        let catalog = RocksCatalog::open_tuned(&dir.path().join("catalog"), tuning)?;
        let row = |number: u16| ([CHUNK_PREFIX, &number.to_be_bytes()].concat(), vec![7; 4_096]);
        let rows: Vec<_> = (0..1_024).map(row).collect();
        catalog.ingest(&rows)?;
        for (key, row) in rows {
            assert_eq!(catalog.get(&key)?, Some(row));
        }
        let used =
            catalog.db()?.property_int_value("rocksdb.block-cache-usage").expect("a property");
        assert!(used.is_some_and(|bytes| (1 << 20..2 << 20).contains(&bytes)), "{used:?}");
        Ok(())
    }
}
