//! The start-up index: a short row beside each chunk row, so that start-up need not read block checksums.
//!
//! Chunk rows are authoritative. [`Indexed`] updates both in one batch. Binaries that know only directory
//! version 5 ignore the index and let it go stale, so it is trusted only from version 6. Otherwise [`survey`]
//! *audits* the catalog: it reads every row and compares the index with the chunk rows.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::BufMut;
use tidewater_proto::ids::{ReplicaId, Sequence};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{
    Batch, Catalog, CatalogError, EachRow,
    rows::{self, CHUNK_PREFIX, ChunkRow, INDEX_PREFIX, Marker, Place},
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

/// A catalog that updates the start-up index whenever a chunk row changes.
#[derive(Debug)]
pub struct Indexed(pub Arc<dyn Catalog>);

impl Catalog for Indexed {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, CatalogError> {
        self.0.get(key)
    }

    fn scan(&self, prefix: &[u8], each: EachRow<'_>) -> Result<(), CatalogError> {
        self.0.scan(prefix, each)
    }

    fn write(&self, mut batch: Batch) -> Result<(), CatalogError> {
        let chunks = batch.iter().filter(|(key, _)| key.starts_with(CHUNK_PREFIX));
        let mut index: Batch = chunks
            .map(|(key, row)| (index_key(key), row.as_deref().map(Mapping::derive)))
            .collect();
        batch.append(&mut index);
        self.0.write(batch)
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
    let mut used: BTreeMap<u16, Vec<u32>> = BTreeMap::new();
    let mut note = |row: &[u8]| {
        if let Some(Mapping { place: Some(place), mixed, .. }) = Mapping::decode(row) {
            let used = used.entry(place.device).or_default();
            used.push(place.slot);
            used.extend(mixed);
        }
    };
    let marker = catalog.get(rows::MARKER_KEY)?.and_then(|row| Marker::decode(&row).ok());
    let is_maintained = marker.is_some_and(|marker| marker.version > rows::FORMAT_VERSION_BASE);
    // The hashes of the expected and the stored index rows cancel out if the two sets are equal.
    let mut difference = 0;
    if is_maintained && !catalog.needs_audit() {
        for prefix in [rows::DEVICE_PREFIX, rows::REPLICA_PREFIX] {
            catalog.scan(prefix, &mut |_, _| Ok(()))?;
        }
        catalog.scan(INDEX_PREFIX, &mut |_, row| {
            note(row);
            Ok(())
        })?;
    } else {
        catalog.scan(&[], &mut |key, row| {
            if let Some(chunk) = key.strip_prefix(CHUNK_PREFIX) {
                let row = Mapping::derive(row);
                note(&row);
                difference ^= xxh3_64_with_seed(&row, xxh3_64(chunk));
            } else if let Some(chunk) = key.strip_prefix(INDEX_PREFIX) {
                difference ^= xxh3_64_with_seed(row, xxh3_64(chunk));
            }
            Ok(())
        })?;
    }
    let used = used.into_iter().map(|(device, slots)| (device, slots.into_iter().collect()));
    Ok(Survey { used: used.collect(), is_stale: difference != 0 })
}

/// Rewrites the index from the chunk rows. Leaves the catalog marked as suspect, so that an interrupted rebuild
/// is repeated.
pub(crate) fn rebuild(catalog: &dyn Catalog) -> Result<(), CatalogError> {
    tracing::info!("rebuilding the catalog's start-up index");
    catalog.set_suspect(true)?;
    for prefix in [INDEX_PREFIX, CHUNK_PREFIX] {
        let (mut batch, mut written) = (Batch::new(), Ok(()));
        catalog.scan(prefix, &mut |key, row| {
            if written.is_ok() {
                batch
                    .push((index_key(key), (prefix == CHUNK_PREFIX).then(|| Mapping::derive(row))));
                if batch.len() == ROWS_PER_BATCH {
                    written = catalog.write(std::mem::take(&mut batch));
                }
            }
            Ok(())
        })?;
        written?;
        catalog.write(batch)?;
    }
    Ok(())
}
