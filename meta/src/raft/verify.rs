//! Read-only consistency check of a stopped meta node's data directory.

use std::{
    fs::{File, TryLockError},
    path::{Path, PathBuf},
};

use openraft::entry::RaftEntry as _;
use rocksdb::{DB, IteratorMode};

use super::{
    Entry, LogId,
    log::KEY_PURGED,
    machine::KEY_APPLIED,
    store::{self, StoreError},
    watermark,
};
use crate::state::ClusterState;

/// A problem found in the data directory.
#[derive(Debug, thiserror::Error)]
pub enum NodeFinding {
    /// Synced writes are missing, which a crash alone cannot cause.
    #[error("write {durable} was durable, but the database ends at {found}")]
    RolledBack {
        /// Sequence number of the last synced write.
        durable: u64,
        /// Sequence number of the last write present.
        found: u64,
    },
    /// The durability watermark file is missing or corrupt.
    #[error("the durability watermark file is missing or corrupt")]
    NoWatermark,
    /// The database cannot be read to its end.
    #[error("{family} cannot be read: {source}")]
    Unreadable {
        /// The affected column family.
        family: &'static str,
        /// The error reported by RocksDB.
        source: rocksdb::Error,
    },
    /// A state row cannot be decoded.
    #[error("the row with key {key:02x?} is malformed")]
    Row {
        /// The row's stored key.
        key: Vec<u8>,
    },
    /// A log entry cannot be decoded or is stored under the wrong index.
    #[error("entry {index} of the log is malformed")]
    Entry {
        /// The index under which the entry is stored.
        index: u64,
    },
    /// Entries of the log are missing.
    #[error("the log has a gap between entries {after} and {found}")]
    Gap {
        /// The last index before the gap.
        after: u64,
        /// The first index after the gap.
        found: u64,
    },
}

impl NodeFinding {
    /// A stable, machine-readable code for the finding.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::RolledBack { .. } => "META_ROLLED_BACK",
            Self::NoWatermark => "META_NO_WATERMARK",
            Self::Unreadable { .. } => "META_UNREADABLE",
            Self::Row { .. } => "META_ROW",
            Self::Entry { .. } => "META_ENTRY",
            Self::Gap { .. } => "META_LOG_GAP",
        }
    }
}

/// The result of verifying a data directory.
#[derive(Debug, Default)]
pub struct NodeSeen {
    /// Id of the node.
    pub node: u64,
    /// The cluster id, or `None` if the node is uninitialised.
    pub cluster: Option<String>,
    /// Index of the last entry that is in the state.
    pub applied: u64,
    /// Index of the last entry of the log.
    pub last: u64,
    /// Number of log entries present.
    pub entries: u64,
    /// Number of state rows.
    pub rows: u64,
    /// Hash of the state, as `cluster info` shows it: the same on all nodes at one index.
    pub state_hash: String,
    /// The first problem found in each of the watermark, the log and the state.
    pub findings: Vec<NodeFinding>,
}

/// Verifies the data directory of a stopped meta node.
///
/// # Errors
///
/// Returns a [`StoreError`] if the directory is in use, has another format, is not a meta directory, or
/// cannot be opened.
pub fn verify_node(dir: &Path) -> Result<NodeSeen, StoreError> {
    let _lock = lock(dir)?;
    let db = store::read_only(&dir.join("db"))?;
    let mut seen = NodeSeen::default();
    let found = db.latest_sequence_number();
    match watermark::read(&dir.join(store::DURABLE)) {
        Some(durable) if found < durable => {
            seen.findings.push(NodeFinding::RolledBack { durable, found });
            // If every write is lost, the format and node id are lost too.
            if found == 0 {
                return Ok(seen);
            }
        }
        Some(_) => {}
        None => seen.findings.push(NodeFinding::NoWatermark),
    }
    store::check_format(&db)?;
    seen.node = store::meta::<u64>(&db, store::KEY_NODE)?.unwrap_or_default();
    seen.applied = store::meta::<LogId>(&db, KEY_APPLIED)?.map_or(0, |last| last.index);
    let purged = store::meta::<LogId>(&db, KEY_PURGED)?.map(|last| last.index);
    let log = read_log(&db, purged, &mut seen).err();
    let state = read_state(&db, &mut seen).err();
    seen.findings.extend([log, state].into_iter().flatten());
    Ok(seen)
}

fn lock(dir: &Path) -> Result<File, StoreError> {
    let path: PathBuf = dir.join("lock");
    let file = File::open(&path).map_err(|source| StoreError::Io { path: path.clone(), source })?;
    match file.try_lock_shared() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StoreError::InUse { dir: dir.to_owned() }),
        Err(TryLockError::Error(source)) => Err(StoreError::Io { path, source }),
    }
}

/// Checks that each entry matches its key and that the log is contiguous after `purged`.
fn read_log(db: &DB, purged: Option<u64>, seen: &mut NodeSeen) -> Result<(), NodeFinding> {
    let unreadable = |source| NodeFinding::Unreadable { family: store::CF_LOG, source };
    let mut last = purged;
    for row in db.iterator_cf(store::family(db, store::CF_LOG), IteratorMode::Start) {
        let (key, value) = row.map_err(unreadable)?;
        let index = key.first_chunk().map_or(u64::MAX, |bytes| u64::from_be_bytes(*bytes));
        let entry: Option<Entry> = serde_json::from_slice(&value).ok();
        if entry.is_none_or(|entry| entry.log_id().index != index) {
            return Err(NodeFinding::Entry { index });
        }
        if let Some(after) = last.filter(|after| after + 1 != index) {
            return Err(NodeFinding::Gap { after, found: index });
        }
        last = Some(index);
        seen.entries += 1;
    }
    seen.last = last.unwrap_or_default();
    Ok(())
}

fn read_state(db: &DB, seen: &mut NodeSeen) -> Result<(), NodeFinding> {
    let unreadable = |source| NodeFinding::Unreadable { family: store::CF_STATE, source };
    let rows = db.iterator_cf(store::family(db, store::CF_STATE), IteratorMode::Start);
    let rows = rows.collect::<Result<Vec<_>, _>>().map_err(unreadable)?;
    seen.rows = rows.len() as u64;
    let state = ClusterState::load(rows).map_err(|bad| NodeFinding::Row { key: bad.key })?;
    seen.cluster = state.cluster().map(|cluster| cluster.uuid.clone());
    seen.state_hash = format!("{:016x}", state.hash());
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, fs, time::SystemTime};

    use rocksdb::WriteBatch;

    use super::*;
    use crate::raft::store::Store;

    fn files(dir: &Path) -> BTreeMap<PathBuf, (u64, SystemTime)> {
        let entries = fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("readable"));
        let stamp = |path: &Path| {
            let meta = path.metadata().expect("exists");
            (meta.len(), meta.modified().expect("known"))
        };
        let (directories, files): (Vec<_>, Vec<_>) =
            entries.map(|entry| entry.path()).partition(|path| path.is_dir());
        let below = directories.iter().flat_map(|directory| self::files(directory));
        let here = files.iter().map(|path| (path.clone(), stamp(path)));
        here.chain(below).collect()
    }

    #[test]
    fn verification_reports_missing_data_without_modifying_the_directory() {
        let dir = tempfile::tempdir().expect("tempdir");
        let missing = verify_node(dir.path());
        assert!(matches!(missing, Err(StoreError::Io { .. })), "{missing:?}");
        let store = Store::open(dir.path(), 3).expect("new");
        let refused = verify_node(dir.path());
        assert!(matches!(refused, Err(StoreError::InUse { .. })), "{refused:?}");
        store.write_synced(WriteBatch::default()).expect("durable");
        drop(store);
        let before = files(dir.path());
        let seen = verify_node(dir.path()).expect("read");
        assert!(seen.node == 3 && seen.findings.is_empty(), "{seen:?}");
        assert_eq!(files(dir.path()), before, "verification modified the directory");

        let store = Store::open(dir.path(), 3).expect("own");
        let mut batch = WriteBatch::default();
        batch.put_cf(store.log(), 7_u64.to_be_bytes(), b"{}");
        batch.put_cf(store.state(), [200], b"{}");
        store.write_synced(batch).expect("durable");
        drop(store);
        fs::write(dir.path().join("durable"), b"?").expect("written");
        let seen = verify_node(dir.path()).expect("read");
        let codes: Vec<_> = seen.findings.iter().map(NodeFinding::code).collect();
        assert_eq!(codes, ["META_NO_WATERMARK", "META_ENTRY", "META_ROW"]);
    }
}
