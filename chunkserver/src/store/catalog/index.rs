//! The start-up index: a short row beside each chunk row, so that start-up need not read block checksums.
//!
//! [`Indexed`] updates both in one batch. Binaries that know only directory version 5 ignore the index and let it go
//! stale, so it is trusted only from version 6. Otherwise [`survey`] *audits* the catalog: it reads every row and
//! compares the index with the chunk rows.
//!
//! Every write [splits](patch) a chunk's row into a large *body* and a small *head*, which is stored as the index row. A
//! head cannot be derived from its body, so [`rebuild`] marks a chunk that has lost either half as missing from its
//! replica.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::BufMut;
use tidewater_proto::ids::{ReplicaId, Sequence};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{
    Batch, Catalog, CatalogError, EachRow, RocksCatalog,
    patch::{self, Head},
    rows::{self, BadRow, CHUNK_PREFIX, ChunkRow, INDEX_PREFIX, Marker, Owner, Place, ReplicaRow},
};
use crate::store::fields::Fields;

const ROW_VERSION: u8 = 1;
/// Index rows per batch during a rebuild.
const ROWS_PER_BATCH: usize = 65_536;

/// The part of a chunk row that start-up needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mapping {
    pub(crate) place: Option<Place>,
    pub(crate) changed: Sequence,
    /// The mixed slot of each block that lies in one.
    mixed: Vec<u32>,
}

impl Mapping {
    /// Returns the index row for an encoded chunk row. It is empty if the chunk row is malformed.
    fn derive(row: &[u8]) -> Vec<u8> {
        let Ok(row) = ChunkRow::decode(row) else { return Vec::new() };
        let place = row.place.unwrap_or(Place { device: 0, slot: 0 });
        let mut out = Vec::with_capacity(16 + 4 * row.away.len());
        out.extend([ROW_VERSION, u8::from(row.place.is_some())]);
        out.put_u16_le(place.device);
        out.put_u32_le(place.slot);
        out.put_u64_le(row.changed.0);
        for (_, spot) in &row.away {
            out.put_u32_le(spot.slot);
        }
        out
    }

    pub(crate) fn decode(row: &[u8]) -> Option<Self> {
        if let Some(head) = Head::decode(row) {
            let mixed = head.away().map(|(_, spot)| spot.slot).collect();
            return Some(Self { place: head.place, changed: head.changed, mixed });
        }
        let mut fields = Fields(row);
        let [ROW_VERSION, placed] = fields.array()? else { return None };
        let place = Place { device: fields.u16()?, slot: fields.u32()? };
        let changed = Sequence(fields.u64()?);
        let mixed = std::iter::from_fn(|| fields.u32()).collect();
        fields.0.is_empty().then_some(Self {
            place: (placed == 1).then_some(place),
            changed,
            mixed,
        })
    }

    /// The mixed slots that hold the chunk's blocks, once per block.
    pub(crate) fn mixed(&self) -> impl Iterator<Item = Place> {
        self.mixed.iter().filter_map(|&slot| Some(Place { slot, ..self.place? }))
    }
}

/// Key prefix of one replica's index rows.
pub(crate) fn prefix(replica: ReplicaId) -> Vec<u8> {
    index_key(&rows::chunks_prefix(replica))
}

fn index_key(chunk_key: &[u8]) -> Vec<u8> {
    [INDEX_PREFIX, &chunk_key[CHUNK_PREFIX.len()..]].concat()
}

fn chunk_key(index_key: &[u8]) -> Vec<u8> {
    [CHUNK_PREFIX, &index_key[INDEX_PREFIX.len()..]].concat()
}

/// The directory's durable format version, or 0 without a marker.
fn version(catalog: &dyn Catalog) -> Result<u32, CatalogError> {
    let marker = catalog.get(rows::MARKER_KEY)?.and_then(|row| Marker::decode(&row).ok());
    Ok(marker.map_or(0, |marker| marker.version))
}

/// A scan whose callback may use the catalog.
fn try_scan(
    catalog: &dyn Catalog,
    prefix: &[u8],
    mut each: impl FnMut(&[u8], &[u8]) -> Result<(), CatalogError>,
) -> Result<(), CatalogError> {
    let mut failure = None;
    let scanned = catalog.scan(prefix, &mut |key, row| {
        each(key, row).map_err(|error| {
            failure = Some(error);
            BadRow { kind: 'c' }
        })
    });
    failure.map_or(scanned, Err)
}

/// A catalog that updates the start-up index whenever a chunk row changes, and that splits chunk rows. Its callers read
/// and write complete chunk rows. A chunk that has lost half of its row has an empty row, which is malformed.
///
/// Only one thread at a time may write the row of a given chunk.
#[derive(Debug)]
pub struct Indexed(pub Arc<dyn Catalog>);

impl Indexed {
    /// Reads the row of a live chunk. If `changed` is the sequence of the chunk's last change, the result may be the row as
    /// of that change, even if a newer row exists. That usually saves reading the head.
    pub(crate) fn read(
        &self,
        replica: ReplicaId,
        chunk: u32,
        changed: Option<Sequence>,
    ) -> Result<Option<ChunkRow>, CatalogError> {
        let key = rows::chunk_key(replica, chunk, Owner::Volume);
        let stored = self.0.get(&key)?;
        let body = stored.as_deref().zip(changed);
        if let Some(row) = body.and_then(|(body, changed)| patch::unpatched(body, changed)) {
            return Ok(Some(row));
        }
        Ok(match self.complete(&key, stored)? {
            Stored::Unsplit(row) => row.as_deref().map(ChunkRow::decode).transpose()?,
            Stored::Joined(row) => Some(row),
        })
    }

    /// Adds the head, if there is one, to the value that was just read from the chunk key `key`.
    fn complete(&self, key: &[u8], mut stored: Option<Vec<u8>>) -> Result<Stored, CatalogError> {
        let mut previous = None;
        loop {
            if stored.as_deref().is_some_and(|row| !patch::is_body(row)) {
                return Ok(Stored::Unsplit(stored));
            }
            let head = self.0.get(&index_key(key))?.filter(|row| patch::is_head(row));
            match (&stored, &head) {
                (None, None) => return Ok(Stored::Unsplit(None)),
                (Some(body), Some(head)) => {
                    if let Some(row) = patch::join(body, head) {
                        return Ok(Stored::Joined(row));
                    }
                }
                _ => {}
            }
            // A concurrent write can also make head and body mismatch, so report damage only after reading the same pair twice.
            let halves = Some((stored, head));
            if halves == previous {
                return Ok(Stored::Unsplit(Some(Vec::new())));
            }
            (previous, stored) = (halves, self.0.get(key)?);
        }
    }
}

/// A complete chunk row, decoded only if joining required it.
enum Stored {
    Unsplit(Option<Vec<u8>>),
    Joined(ChunkRow),
}

impl Stored {
    fn encode(self) -> Option<Vec<u8>> {
        match self {
            Self::Unsplit(row) => row,
            Self::Joined(row) => Some(row.encode()),
        }
    }
}

impl Catalog for Indexed {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, CatalogError> {
        let stored = self.0.get(key)?;
        if key.starts_with(CHUNK_PREFIX) {
            Ok(self.complete(key, stored)?.encode())
        } else {
            Ok(stored)
        }
    }

    /// An empty prefix yields the rows as they are stored.
    fn scan(&self, prefix: &[u8], each: EachRow<'_>) -> Result<(), CatalogError> {
        if !prefix.starts_with(CHUNK_PREFIX) {
            return self.0.scan(prefix, each);
        }
        try_scan(&*self.0, prefix, |key, row| {
            let row = self.complete(key, Some(row.to_vec()))?.encode();
            Ok(row.map_or(Ok(()), |row| each(key, &row))?)
        })
    }

    fn write(&self, batch: Batch) -> Result<(), CatalogError> {
        let mut out = Batch::with_capacity(2 * batch.len());
        // The chunks whose stored body this batch has replaced or deleted. A later head in the batch must not refer to that body.
        let mut replaced = BTreeSet::new();
        for (key, mut row) in batch {
            if key.starts_with(CHUNK_PREFIX) {
                if let Some(Ok(decoded)) = row.as_deref().map(ChunkRow::decode) {
                    let stored = if replaced.contains(&key) { None } else { self.0.get(&key)? };
                    let (head, body) = patch::split(&decoded, stored.as_deref());
                    out.push((index_key(&key), Some(head)));
                    if body.is_none() {
                        continue;
                    }
                    row = body;
                } else {
                    out.push((index_key(&key), row.as_deref().map(Mapping::derive)));
                }
                replaced.insert(key.clone());
            }
            out.push((key, row));
        }
        self.0.write(out)
    }

    fn needs_audit(&self) -> bool {
        self.0.needs_audit()
    }

    fn set_suspect(&self, suspect: bool) -> Result<(), CatalogError> {
        self.0.set_suspect(suspect)
    }
}

/// Slots that rows refer to, by device.
pub(crate) type SlotsInUse = BTreeMap<u16, BTreeSet<u32>>;

/// The result of reading the catalog at start-up.
#[derive(Debug)]
pub(crate) struct Survey {
    pub(crate) used: SlotsInUse,
    /// The index differs from the chunk rows and needs a [`rebuild`].
    pub(crate) is_stale: bool,
}

/// Collects the slots in use without writing. Reads every row that start-up needs, so that corruption is found
/// while the catalog can still be salvaged. A malformed row's slot counts as free, because its replica is
/// abandoned.
pub(crate) fn survey(catalog: &dyn Catalog) -> Result<Survey, CatalogError> {
    survey_with(catalog, || {
        let mut used = SlotLists::new();
        catalog.scan(INDEX_PREFIX, &mut |_, row| {
            note_slots(&mut used, row);
            Ok(())
        })?;
        Ok(vec![used])
    })
}

/// Like [`survey`], but reads the index on several threads.
pub(crate) fn survey_concurrently(catalog: &RocksCatalog) -> Result<Survey, CatalogError> {
    survey_with(catalog, || catalog.scan_concurrently(INDEX_PREFIX, note_slots))
}

/// Slots by device, unsorted and with repetitions.
type SlotLists = BTreeMap<u16, Vec<u32>>;

fn note_slots(used: &mut SlotLists, index_row: &[u8]) {
    if let Some(Mapping { place: Some(place), mixed, .. }) = Mapping::decode(index_row) {
        let used = used.entry(place.device).or_default();
        used.push(place.slot);
        used.extend(mixed);
    }
}

fn survey_with(
    catalog: &dyn Catalog,
    scan_index: impl FnOnce() -> Result<Vec<SlotLists>, CatalogError>,
) -> Result<Survey, CatalogError> {
    let mut used = SlotLists::new();
    let is_maintained = version(catalog)? >= rows::FORMAT_VERSION_INDEXED;
    // The hashes of the expected and the stored index rows cancel out if the two sets are equal.
    let mut difference = 0;
    let mut is_stale = false;
    if is_maintained && !catalog.needs_audit() {
        for prefix in [rows::DEVICE_PREFIX, rows::REPLICA_PREFIX] {
            catalog.scan(prefix, &mut |_, _| Ok(()))?;
        }
        for (device, slots) in scan_index()?.into_iter().flatten() {
            used.entry(device).or_default().extend(slots);
        }
    } else {
        try_scan(catalog, &[], |key, row| {
            if let Some(chunk) = key.strip_prefix(CHUNK_PREFIX) {
                let Some(row) = index_row(catalog, key, row)? else {
                    is_stale = true;
                    return Ok(());
                };
                note_slots(&mut used, &row);
                difference ^= xxh3_64_with_seed(&row, xxh3_64(chunk));
            } else if let Some(chunk) = key.strip_prefix(INDEX_PREFIX) {
                difference ^= xxh3_64_with_seed(row, xxh3_64(chunk));
            }
            Ok(())
        })?;
    }
    let used = used.into_iter().map(|(device, slots)| (device, slots.into_iter().collect()));
    Ok(Survey { used: used.collect(), is_stale: is_stale || difference != 0 })
}

/// The index row that belongs to a stored chunk row, or `None` for a body without its head.
fn index_row(
    catalog: &dyn Catalog,
    key: &[u8],
    row: &[u8],
) -> Result<Option<Vec<u8>>, CatalogError> {
    if !patch::is_body(row) {
        return Ok(Some(Mapping::derive(row)));
    }
    Ok(catalog.get(&index_key(key))?.filter(|head| patch::join(row, head).is_some()))
}

/// The key of the body that a stored index row needs, if that body is missing.
pub(crate) fn missing_body(
    catalog: &dyn Catalog,
    key: &[u8],
    row: &[u8],
) -> Result<Option<Vec<u8>>, CatalogError> {
    let key = chunk_key(key);
    let is_missing = patch::is_head(row) && catalog.get(&key)?.is_none();
    Ok(is_missing.then_some(key))
}

/// Rewrites the index from the chunk rows, and returns whether any chunk has lost half of its row. `catalog` must not
/// be [`Indexed`]. Leaves the catalog marked as suspect, so that an interrupted rebuild is repeated.
pub(crate) fn rebuild(catalog: &dyn Catalog) -> Result<bool, CatalogError> {
    tracing::info!("rebuilding the catalog's start-up index");
    catalog.set_suspect(true)?;
    let mut broken = BTreeSet::new();
    for prefix in [INDEX_PREFIX, CHUNK_PREFIX] {
        let mut batch = Batch::new();
        try_scan(catalog, prefix, |key, row| {
            match (prefix, patch::is_head(row), patch::is_body(row)) {
                (INDEX_PREFIX, true, _) => broken.extend(missing_body(catalog, key, row)?),
                (INDEX_PREFIX, false, _) => batch.push((key.to_vec(), None)),
                (_, _, true) if index_row(catalog, key, row)?.is_some() => {}
                (_, _, true) => drop(broken.insert(key.to_vec())),
                (_, _, false) => batch.push((index_key(key), Some(Mapping::derive(row)))),
            }
            if batch.len() == ROWS_PER_BATCH {
                catalog.write(std::mem::take(&mut batch))?;
            }
            Ok(())
        })?;
        catalog.write(batch)?;
    }
    if !broken.is_empty() {
        lose_chunks(catalog, &broken)?;
    }
    Ok(!broken.is_empty())
}

/// Deletes the rows of chunks and marks their replicas as lacking them. One batch does both, because a chunk without
/// rows otherwise reads as a hole.
fn lose_chunks(catalog: &dyn Catalog, keys: &BTreeSet<Vec<u8>>) -> Result<(), CatalogError> {
    let mut batch = Batch::new();
    let mut lacks = BTreeMap::<_, Vec<(u32, u32)>>::new();
    for key in keys {
        batch.extend([(key.clone(), None), (index_key(key), None)]);
        let (replica, chunk, _) = rows::parse_chunk_key(key)?;
        let ranges = lacks.entry(replica).or_default();
        match ranges.last_mut() {
            Some((_, last)) if chunk - *last <= 1 => *last = chunk,
            _ => ranges.push((chunk, chunk)),
        }
    }
    for (replica, ranges) in lacks {
        let chunks: Vec<_> = ranges.iter().map(|(first, last)| format!("{first}-{last}")).collect();
        tracing::error!(%replica, chunks = chunks.join(","), "the catalog has lost block checksums");
        let key = rows::replica_key(replica);
        // A replica with a malformed row is abandoned anyway.
        if let Some(mut row) = catalog.get(&key)?.and_then(|row| ReplicaRow::decode(&row).ok()) {
            row.lose_rows(ranges);
            batch.push((key, Some(row.encode())));
        }
    }
    catalog.write(batch)
}
