//! The data directory: one RocksDB for log and state, and the snapshots beside it.
//!
//! ```text
//! lock                held by the process that serves the directory
//! durable             how far db is durable
//! stale               present if a peer has shown that the directory is an older copy
//! db/                 column families: log (index -> entry), meta, state (tag + key -> row)
//! snapshots/<n>/      checkpoint of db, and meta.json; the highest n is the current one
//! ```

use std::{
    fs::{File, TryLockError},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use rocksdb::{ColumnFamily, ColumnFamilyDescriptor, DB, Options, WriteBatch};
use serde::{Serialize, de::DeserializeOwned};
use tidewater_proto::rocks_log;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{disk::DiskMonitor, watermark::Watermark};
use crate::state::table::Change;

/// Version of the database format.
const FORMAT: u32 = 1;
pub(super) const CF_LOG: &str = "log";
const CF_META: &str = "meta";
pub(super) const CF_STATE: &str = "state";
pub(super) const DURABLE: &str = "durable";
const KEY_FORMAT: &[u8] = b"format";
pub(super) const KEY_NODE: &[u8] = b"node";

/// Memory a column family's unflushed writes may take.
const WRITE_BUFFER_BYTES: usize = 8 << 20;
/// Write-ahead log kept before memory is flushed.
const WAL_BYTES_MAX: u64 = 64 << 20;
/// Size at which RocksDB rewrites its manifest. Kept small because start-up reads it and every snapshot
/// includes it.
const MANIFEST_BYTES_MAX: usize = 4 << 20;
const INFO_LOG_BYTES: usize = 1 << 20;
const INFO_LOG_FILES: usize = 2;

/// An error while opening or using a data directory.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another process has locked the directory.
    #[error("data directory {} is in use by another process", dir.display())]
    InUse {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory has an unsupported format version.
    #[error("data directory has format {found}, this version reads {supported}")]
    Format {
        /// The directory's format version.
        found: u32,
        /// The version supported by this build.
        supported: u32,
    },
    /// Synced writes are missing. They may include votes or acknowledged entries, so the node must not
    /// rejoin.
    #[error(
        "data directory {} has lost durable writes: it once reached position {durable}, but now ends at {found}",
        dir.display()
    )]
    RolledBack {
        /// The directory.
        dir: PathBuf,
        /// The database sequence number or log index that was reached.
        durable: u64,
        /// The lower sequence number or log index at which the directory now ends.
        found: u64,
    },
    /// Belongs to another node of the cluster.
    #[error("data directory belongs to meta node {found}, not to {configured}")]
    OtherNode {
        /// The node id stored in the directory.
        found: u64,
        /// The configured node id.
        configured: u64,
    },
    /// Belongs to another cluster.
    #[error("data directory belongs to cluster {found}, not to {configured}")]
    OtherCluster {
        /// The cluster id stored in the directory.
        found: String,
        /// The configured cluster id.
        configured: String,
    },
    /// A stored value cannot be decoded.
    #[error("malformed value with key {key:02x?}")]
    Malformed {
        /// Key as stored.
        key: Vec<u8>,
    },
    /// A write-ahead log or manifest has corruption that RocksDB cannot handle.
    #[error("{0}")]
    Rotten(io::Error),
    /// A file system operation failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// The affected path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A RocksDB operation failed.
    #[error(transparent)]
    Db(#[from] rocksdb::Error),
}

impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> Self {
        Self::other(error)
    }
}

/// A shared handle to an open data directory. Dropping the last clone releases the lock.
#[derive(Clone)]
pub(crate) struct Store {
    inner: Arc<Inner>,
    closed: CancellationToken,
}

struct Inner {
    db: DB,
    durable: Watermark,
    disk: Arc<DiskMonitor>,
    dir: PathBuf,
    // Drop order matters: close the database, release the lock, then signal that the store is closed.
    lock: File,
    _closed: DropGuard,
}

fn options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    options.set_max_manifest_file_size(MANIFEST_BYTES_MAX);
    options.set_max_log_file_size(INFO_LOG_BYTES);
    options.set_keep_log_file_num(INFO_LOG_FILES);
    options
}

fn families() -> impl Iterator<Item = ColumnFamilyDescriptor> {
    [CF_LOG, CF_META, CF_STATE].map(|name| ColumnFamilyDescriptor::new(name, options())).into_iter()
}

fn lock(dir: &Path) -> Result<File, StoreError> {
    let io = |path: &Path| {
        let path = path.to_owned();
        move |source| StoreError::Io { path, source }
    };
    std::fs::create_dir_all(dir).map_err(io(dir))?;
    let path = dir.join("lock");
    let file = File::create(&path).map_err(io(&path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StoreError::InUse { dir: dir.to_owned() }),
        Err(TryLockError::Error(source)) => Err(StoreError::Io { path, source }),
    }
}

impl Store {
    /// Opens or creates the data directory of meta node `node`.
    pub(crate) fn open(dir: &Path, node: u64) -> Result<Self, StoreError> {
        let lock = lock(dir)?;
        let path = dir.join(DURABLE);
        // Create the watermark first, so that a database never exists without one.
        let durable = Watermark::open(&path).map_err(|source| StoreError::Io { path, source })?;
        let path = dir.join("db");
        rocks_log::repair(&path).map_err(|source| StoreError::Io { path: path.clone(), source })?;
        let db = DB::open_cf_descriptors(&options(), path, families())?;
        let last = durable.get();
        let found = db.latest_sequence_number();
        if found < last {
            return Err(StoreError::RolledBack { dir: dir.to_owned(), durable: last, found });
        }
        let closed = CancellationToken::new();
        let guard = closed.clone().drop_guard();
        let inner =
            Inner { db, durable, disk: Arc::default(), dir: dir.to_owned(), lock, _closed: guard };
        let store = Self { inner: Arc::new(inner), closed };
        store.check_owner(node)?;
        Ok(store)
    }

    fn check_owner(&self, node: u64) -> Result<(), StoreError> {
        let Some(found) = self.meta::<u32>(KEY_FORMAT)? else {
            let mut batch = WriteBatch::default();
            self.put_meta(&mut batch, KEY_FORMAT, &FORMAT);
            self.put_meta(&mut batch, KEY_NODE, &node);
            return self.write_synced(batch);
        };
        if found != FORMAT {
            return Err(StoreError::Format { found, supported: FORMAT });
        }
        match self.meta::<u64>(KEY_NODE)? {
            Some(found) if found != node => Err(StoreError::OtherNode { found, configured: node }),
            Some(_) => Ok(()),
            None => Err(StoreError::Malformed { key: KEY_NODE.to_vec() }),
        }
    }

    /// Fires once the last clone is gone and the directory is free for another process.
    pub(crate) fn closed(&self) -> CancellationToken {
        self.closed.clone()
    }

    pub(crate) fn db(&self) -> &DB {
        &self.inner.db
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.inner.dir
    }

    pub(crate) fn disk(&self) -> &Arc<DiskMonitor> {
        &self.inner.disk
    }

    /// Measures the free space and syncs one byte, so that an idle node also notices a hung disk. It writes to the
    /// lock file, because a probe must not consume an error that a sync of the log has to see.
    pub(crate) fn probe(&self) -> io::Result<()> {
        let Inner { disk, lock, .. } = &*self.inner;
        disk.run(|| {
            let space = rustix::fs::fstatvfs(lock).ok().filter(|space| space.f_blocks > 0);
            disk.set_free_bytes(space.map(|space| space.f_bavail.saturating_mul(space.f_frsize)));
            lock.write_all_at(b"\n", 0)?;
            disk.time_sync(|| lock.sync_data())
        })
    }

    fn family(&self, name: &str) -> &ColumnFamily {
        family(&self.inner.db, name)
    }

    pub(crate) fn log(&self) -> &ColumnFamily {
        self.family(CF_LOG)
    }

    pub(crate) fn state(&self) -> &ColumnFamily {
        self.family(CF_STATE)
    }

    /// A value of the meta column family.
    pub(crate) fn meta<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, StoreError> {
        self.disk().run(|| meta(&self.inner.db, key))
    }

    pub(crate) fn put_meta<T: Serialize>(&self, batch: &mut WriteBatch, key: &[u8], value: &T) {
        let bytes = serde_json::to_vec(value).expect("meta values are plain data");
        batch.put_cf(self.family(CF_META), key, bytes);
    }

    /// Adds the changed rows of the state to `batch`.
    pub(crate) fn put_changes(&self, batch: &mut WriteBatch, changes: Vec<Change>) {
        for (key, row) in changes {
            match row {
                Some(row) => batch.put_cf(self.state(), key, row),
                None => batch.delete_cf(self.state(), key),
            }
        }
    }

    /// Writes a batch without syncing. A later sync makes writes durable in order.
    pub(crate) fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        Ok(self.disk().run(|| self.inner.db.write(batch))?)
    }

    /// Writes a batch and syncs it together with all earlier writes.
    pub(crate) fn write_synced(&self, batch: WriteBatch) -> Result<(), StoreError> {
        self.write(batch)?;
        self.sync()
    }

    /// Syncs all earlier writes and advances the watermark.
    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        let Inner { db, durable, dir, .. } = &*self.inner;
        // Read the sequence number first, because the sync may not cover concurrent writes.
        let last = db.latest_sequence_number();
        self.disk().run(|| db.flush_wal(true))?;
        let failed = |source| StoreError::Io { path: dir.join(DURABLE), source };
        self.disk().run(|| durable.raise(last)).map_err(failed)
    }
}

/// A row as stored: tagged key, and value.
pub(crate) type StoredRow = (Box<[u8]>, Box<[u8]>);

pub(super) fn family<'a>(db: &'a DB, name: &str) -> &'a ColumnFamily {
    db.cf_handle(name).expect("opened with every column family")
}

/// A value of the meta column family.
pub(super) fn meta<T: DeserializeOwned>(db: &DB, key: &[u8]) -> Result<Option<T>, StoreError> {
    let Some(bytes) = db.get_pinned_cf(family(db, CF_META), key)? else { return Ok(None) };
    let value = serde_json::from_slice(&bytes);
    value.map(Some).map_err(|_| StoreError::Malformed { key: key.to_vec() })
}

/// Opens a database read-only, after checking its logs for corruption.
pub(super) fn read_only(dir: &Path) -> Result<DB, StoreError> {
    rocks_log::check(dir).map_err(|source| match source.kind() {
        io::ErrorKind::InvalidData => StoreError::Rotten(source),
        _ => StoreError::Io { path: dir.to_owned(), source },
    })?;
    Ok(DB::open_cf_descriptors_read_only(&options(), dir, families(), false)?)
}

/// Refuses a database of another version.
pub(super) fn check_format(db: &DB) -> Result<(), StoreError> {
    match meta(db, KEY_FORMAT)? {
        Some(FORMAT) => Ok(()),
        Some(found) => Err(StoreError::Format { found, supported: FORMAT }),
        None => Err(StoreError::Malformed { key: KEY_FORMAT.to_vec() }),
    }
}

/// Checks a checkpoint's format version and reads all of its state rows.
pub(crate) fn read_checkpoint(dir: &Path) -> Result<Vec<StoredRow>, StoreError> {
    let db = read_only(dir)?;
    check_format(&db)?;
    let rows = db.iterator_cf(family(&db, CF_STATE), rocksdb::IteratorMode::Start);
    Ok(rows.collect::<Result<_, _>>()?)
}

#[cfg(test)]
mod tests {
    use rocksdb::FlushOptions;

    use super::*;

    #[test]
    fn a_directory_in_use_or_of_another_node_or_format_is_refused() {
        let dir = tempfile::tempdir().expect("tempdir");
        let store = Store::open(dir.path(), 1).expect("new directory");
        assert!(matches!(Store::open(dir.path(), 1), Err(StoreError::InUse { .. })));
        let mut batch = WriteBatch::default();
        store.put_meta(&mut batch, KEY_FORMAT, &(FORMAT + 1));
        drop(store.clone());
        drop(store);
        let other = Store::open(dir.path(), 2);
        assert!(matches!(other, Err(StoreError::OtherNode { found: 1, configured: 2 })));
        let store = Store::open(dir.path(), 1).expect("own directory");
        store.write_synced(batch).expect("write");
        drop(store);
        let newer = Store::open(dir.path(), 1);
        assert!(matches!(newer, Err(StoreError::Format { found: 2, supported: 1 })));
    }

    const KEY: &[u8] = b"number";

    fn put(store: &Store, number: u64) -> WriteBatch {
        let mut batch = WriteBatch::default();
        store.put_meta(&mut batch, KEY, &number);
        batch
    }

    /// Returns a closed directory with writes 1 to 9 synced and write 10 unsynced, and the path of its
    /// write-ahead log.
    fn written() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().expect("tempdir");
        let store = Store::open(dir.path(), 1).expect("new directory");
        (1..10).for_each(|number| store.write_synced(put(&store, number)).expect("durable"));
        store.write(put(&store, 10)).expect("written");
        drop(store);
        let log = newest(dir.path(), ".log");
        (dir, log)
    }

    /// The last file of the database whose name has `part` in it.
    fn newest(dir: &Path, part: &str) -> PathBuf {
        let files = std::fs::read_dir(dir.join("db")).expect("a database");
        let files = files.map(|entry| entry.expect("entry").path());
        files.filter(|path| path.to_string_lossy().contains(part)).max().expect("exists")
    }

    #[test]
    fn a_directory_that_has_lost_durable_writes_is_refused_however_often_it_is_tried() {
        for at in [0.1, 0.5, 0.8] {
            let (dir, log) = written();
            let mut bytes = std::fs::read(&log).expect("read");
            let at = (bytes.len() as f64 * at) as usize;
            bytes[at] ^= 1;
            std::fs::write(&log, bytes).expect("written");
            for _ in 0..3 {
                let refused = Store::open(dir.path(), 1).err();
                assert!(
                    matches!(refused, Some(StoreError::RolledBack { .. })),
                    "{at}: {refused:?}"
                );
            }
        }
    }

    #[test]
    fn corruption_that_would_hang_rocksdb_is_refused_like_any_other() {
        for part in [".log", "MANIFEST-"] {
            let (dir, _) = written();
            let log = newest(dir.path(), part);
            let mut bytes = std::fs::read(&log).expect("read");
            let second = 7 + usize::from(u16::from_le_bytes([bytes[4], bytes[5]]));
            bytes[second + 6] ^= 4;
            std::fs::write(&log, bytes).expect("written");
            let unread = read_only(&dir.path().join("db")).err();
            assert!(matches!(unread, Some(StoreError::Rotten(_))), "{part}: {unread:?}");
            let refused = Store::open(dir.path(), 1).err();
            let is_expected = match refused {
                Some(StoreError::RolledBack { .. }) => part == ".log",
                Some(StoreError::Db(_)) => part == "MANIFEST-",
                _ => false,
            };
            assert!(is_expected, "{part}: {refused:?}");
        }
    }

    #[test]
    fn a_directory_whose_last_write_was_torn_by_a_crash_is_served_without_it() {
        let (dir, log) = written();
        let file = File::options().write(true).open(&log).expect("exists");
        file.set_len(file.metadata().expect("exists").len() - 3).expect("torn");
        for _ in 0..2 {
            let store = Store::open(dir.path(), 1).expect("nothing durable is lost");
            assert_eq!(store.meta(KEY).expect("read"), Some(9));
        }
    }

    #[test]
    fn writes_moved_from_the_log_into_tables_are_not_reported_as_lost() {
        let dir = tempfile::tempdir().expect("tempdir");
        for round in 0..4 {
            let store = Store::open(dir.path(), 1).expect("nothing is lost");
            store.write_synced(put(&store, round)).expect("durable");
            let families = [store.log(), store.state(), store.family(CF_META)];
            store.db().flush_cfs_opt(&families, &FlushOptions::default()).expect("flushed");
            store.db().compact_range_cf(store.family(CF_META), None::<&[u8]>, None::<&[u8]>);
        }
    }
}
