//! Salvages a corrupt catalog by copying its readable rows to a new database.
//!
//! A corrupt table cannot stay in place: compactions would fail, and then all writes. Because a missing row
//! reads as a hole, every replica that may have had rows in an unreadable key range is marked as lost. The
//! affected chunk ranges are recorded so that only those need to be transferred.
//!
//! ```text
//! catalog (damaged) ── copied ──► catalog.partial ── complete ──► catalog.salvaged ── install ──► catalog
//! ```

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

use rocksdb::{DB, DBRawIterator, ErrorKind};
use tidewater_proto::ids::ReplicaId;

use super::{
    Batch, Catalog, CatalogError, RocksCatalog, Tuning,
    rocks::all_rows,
    rows::{self, ReplicaRow},
};

/// Rows written together.
const ROWS_PER_BATCH: usize = 1_024;

/// The readable keys on either side of an unreadable range. `None` means the start or end of the catalog.
#[derive(Clone, Debug)]
struct Gap {
    after: Option<Vec<u8>>,
    before: Option<Vec<u8>>,
}

/// Opens the catalog and runs `read`, which must scan the rows needed to start. On corruption, salvages the catalog and
/// retries. Fails if the lost rows affect the entire store.
pub(crate) fn open_or_salvage<T>(
    path: &Path,
    tuning: Tuning,
    read: impl Fn(&RocksCatalog) -> Result<T, CatalogError>,
) -> Result<(RocksCatalog, T), CatalogError> {
    install(path)?;
    let catalog = RocksCatalog::open_tuned(path, tuning)?;
    match read(&catalog) {
        Err(CatalogError::Rocks { source, .. }) if source.kind() == ErrorKind::Corruption => {
            // Salvage may drop index rows or chunk rows, so the two must be compared afterwards.
            catalog.set_suspect(true)?;
            drop(catalog);
            salvage(path)?;
            let catalog = RocksCatalog::open_tuned(path, tuning)?;
            let found = read(&catalog)?;
            Ok((catalog, found))
        }
        found => {
            let found = found?;
            catalog.merge()?;
            Ok((catalog, found))
        }
    }
}

fn salvage(path: &Path) -> Result<(), CatalogError> {
    let partial = beside(path, "partial");
    let failed = |source| CatalogError::Folder { path: path.to_path_buf(), source };
    remove(&partial).map_err(failed)?;
    let catalog = RocksCatalog::open(&partial)?;
    let lost = copy(&RocksCatalog::open_read_only(path)?, &catalog)?;
    forget_ownerless(&catalog)?;
    drop(catalog);
    let catalog = path.display();
    let lost = lost.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    tracing::error!(%catalog, lost, "salvaged the corrupt catalog; replicas with missing rows are lost");
    fs::rename(&partial, beside(path, "salvaged")).map_err(failed)?;
    install(path)
}

/// Moves a salvaged catalog into place, if one exists. Safe to repeat after a crash.
fn install(path: &Path) -> Result<(), CatalogError> {
    let salvaged = beside(path, "salvaged");
    let damaged = beside(path, "damaged");
    let exchange = || -> io::Result<()> {
        if salvaged.try_exists()? {
            sync_directory_of(path)?;
            if path.try_exists()? {
                remove(&damaged)?;
                fs::rename(path, &damaged)?;
            }
            fs::rename(&salvaged, path)?;
            sync_directory_of(path)?;
        }
        remove(&damaged)
    };
    exchange().map_err(|source| CatalogError::Folder { path: path.to_path_buf(), source })
}

fn beside(path: &Path, what: &str) -> PathBuf {
    path.with_extension(what)
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

pub(super) fn sync_directory_of(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}

/// Copies all readable rows and returns the replicas marked as lost.
fn copy(from: &RocksCatalog, to: &RocksCatalog) -> Result<Vec<ReplicaId>, CatalogError> {
    let db = from.db()?;
    let mut rows = all_rows(&db);
    let mut gaps = Vec::new();
    let mut lost = Vec::new();
    let mut batch = Batch::new();
    let mut last = None;
    rows.seek_to_first();
    loop {
        while let Some((key, row)) = rows.item() {
            let row = mark(key, row, &gaps, &mut lost);
            batch.push((key.to_vec(), Some(row)));
            last = Some(key.to_vec());
            if batch.len() == ROWS_PER_BATCH {
                to.write(std::mem::take(&mut batch))?;
            }
            rows.next();
        }
        let Err(error) = rows.status() else { break };
        rows = behind_damage(&db, last.as_deref()).map_err(|error| from.failed(error))?;
        let gap = Gap { after: last.clone(), before: rows.key().map(<[u8]>::to_vec) };
        if gap.concerns_all() {
            return Err(from.failed(error));
        }
        gaps.push(gap);
    }
    to.write(batch)?;
    Ok(lost)
}

/// Deletes chunk rows whose replica row is missing. Their slots would otherwise leak.
fn forget_ownerless(catalog: &RocksCatalog) -> Result<(), CatalogError> {
    let mut owners = BTreeSet::new();
    catalog.scan(rows::REPLICA_PREFIX, &mut |key, _| {
        owners.insert(rows::parse_replica_key(key)?);
        Ok(())
    })?;
    let mut batch = Batch::new();
    catalog.scan(rows::CHUNK_PREFIX, &mut |key, _| {
        if rows::parse_chunk_key(key).is_ok_and(|(owner, ..)| !owners.contains(&owner)) {
            batch.push((key.to_vec(), None));
        }
        Ok(())
    })?;
    catalog.write(batch)
}

/// Returns the value to store, marking a replica row as lost if a gap may contain its chunks.
fn mark(key: &[u8], row: &[u8], gaps: &[Gap], lost: &mut Vec<ReplicaId>) -> Vec<u8> {
    let is_replica = key.starts_with(rows::REPLICA_PREFIX);
    let replica = rows::parse_replica_key(key).ok().filter(|_| is_replica);
    let Some(replica) = replica else { return row.to_vec() };
    let lacks: Vec<_> = gaps.iter().filter_map(|gap| gap.chunks_of(replica)).collect();
    let Some(mut decoded) = ReplicaRow::decode(row).ok().filter(|_| !lacks.is_empty()) else {
        return row.to_vec();
    };
    lost.push(replica);
    decoded.lose_rows(lacks);
    decoded.encode()
}

impl Gap {
    /// Replicas whose chunks may be among the rows that are missing.
    fn replicas(&self) -> RangeInclusive<ReplicaId> {
        let of = |key: &Option<Vec<u8>>| {
            let chunk = key.as_deref().filter(|key| key.starts_with(rows::CHUNK_PREFIX));
            chunk.and_then(|key| rows::parse_chunk_key(key).ok()).map(|(replica, ..)| replica)
        };
        let none = ReplicaId(1)..=ReplicaId(0);
        match (&self.after, of(&self.after), of(&self.before)) {
            (Some(_), None, _) => none,
            (_, first, last) => first.unwrap_or_default()..=last.unwrap_or(ReplicaId(u64::MAX)),
        }
    }

    /// The first and the last chunk of a replica whose rows may be missing.
    fn chunks_of(&self, replica: ReplicaId) -> Option<(u32, u32)> {
        let chunk = |key: &Option<Vec<u8>>| {
            let (of, chunk, _) = rows::parse_chunk_key(key.as_deref()?).ok()?;
            (of == replica).then_some(chunk)
        };
        let range = (chunk(&self.after).unwrap_or(0), chunk(&self.before).unwrap_or(u32::MAX));
        self.replicas().contains(&replica).then_some(range)
    }

    /// Whether names of devices or the marker may be missing: they lie between the rows of chunks and of replicas.
    fn concerns_all(&self) -> bool {
        let behind = self.after.as_deref().is_some_and(|key| key >= rows::MARKER_KEY);
        let ahead = self.before.as_deref().is_some_and(|key| key < rows::DEVICE_PREFIX);
        !behind && !ahead
    }
}

/// Returns an iterator at the first readable row after the corruption that follows `last`. Seeks fail
/// throughout the corrupt range, so its end is found by exponential and then binary search.
fn behind_damage<'a>(
    from: &'a DB,
    last: Option<&[u8]>,
) -> Result<DBRawIterator<'a>, rocksdb::Error> {
    let mut bad = last.map_or(0, place);
    let mut step = 1_u128;
    let mut good = bad.saturating_add(step);
    let mut found = rows_from(from, good);
    while let Err(error) = found {
        if error.kind() != ErrorKind::Corruption || good == u128::MAX {
            return Err(error);
        }
        step = step.saturating_mul(2);
        bad = good;
        good = good.saturating_add(step);
        found = rows_from(from, good);
    }
    while good - bad > 1 {
        let middle = bad + (good - bad) / 2;
        match rows_from(from, middle) {
            Ok(rows) => (good, found) = (middle, Ok(rows)),
            Err(error) if error.kind() == ErrorKind::Corruption => bad = middle,
            Err(error) => return Err(error),
        }
    }
    found
}

/// Seeks with a new iterator, because a failed one may keep failing on intact data.
fn rows_from(from: &DB, place: u128) -> Result<DBRawIterator<'_>, rocksdb::Error> {
    let mut rows = all_rows(from);
    rows.seek(place.to_be_bytes());
    rows.status().map(|()| rows)
}

/// Maps a key to its first 16 bytes as a number, which preserves order and is unique per chunk.
fn place(key: &[u8]) -> u128 {
    let mut bytes = [0; 16];
    let len = key.len().min(bytes.len());
    bytes[..len].copy_from_slice(&key[..len]);
    u128::from_be_bytes(bytes)
}
