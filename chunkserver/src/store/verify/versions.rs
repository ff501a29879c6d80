//! Compares each replica's version table with the chunks in its snapshot area.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    aligned::AlignedBuf,
    checksum,
    entry::{Change, Entry, Payload},
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES},
    ids::ReplicaId,
};

use super::{
    CopyState, Finding, Report, StoreView, finding::ChunkName, slot_table::SlotTable,
    survey::Survey,
};
use crate::{
    snapshot::{TABLE_CHUNK, Table},
    store::catalog::rows::{self, ChunkRow},
};

const BLOCK: usize = BLOCK_BYTES as usize;

/// The snapshot area of one replica at the end of its log. The stored commit point would not do: it lags, and so
/// falls between the entries of a finished deletion.
#[derive(Default)]
struct Area {
    chunks: BTreeSet<u32>,
    /// The blocks of the table that are not holes. `None` marks a corrupt one.
    table: BTreeMap<usize, Option<Vec<u8>>>,
}

pub(super) fn verify(view: &StoreView, survey: &Survey, slots: &SlotTable, report: &mut Report) {
    for stored in report.copies.iter().filter(|stored| stored.state == CopyState::Whole) {
        let replica = stored.replica;
        // The other checks report unreadable rows and corrupt blocks.
        let Some(mut area) = Area::destaged(view, slots, replica) else { continue };
        let entries = survey.found.get(&replica).into_iter().flat_map(|found| &found.entries);
        for (entry, _) in entries {
            area.apply(entry);
        }
        let Some(referenced) = area.referenced() else { continue };
        for &chunk in area.chunks.difference(&referenced) {
            report.findings.add(Finding::VersionLeaked { chunk: ChunkName { replica, chunk } });
        }
        for &chunk in referenced.difference(&area.chunks) {
            report.findings.add(Finding::VersionMissing { chunk: ChunkName { replica, chunk } });
        }
    }
}

impl Area {
    fn destaged(view: &StoreView, slots: &SlotTable, replica: ReplicaId) -> Option<Self> {
        let (mut area, mut table) = (Self::default(), None);
        let scanned = view.catalog.scan(&rows::chunks_prefix(replica), &mut |key, row| {
            let (_, chunk, _) = rows::parse_chunk_key(key)?;
            if chunk == TABLE_CHUNK {
                table = Some(ChunkRow::decode(row)?);
            } else if chunk > TABLE_CHUNK && ChunkRow::decode(row)?.place.is_some() {
                area.chunks.insert(chunk);
            }
            Ok(())
        });
        scanned.ok()?;
        let Some((row, place)) = table.and_then(|row| row.place.map(|place| (row, place))) else {
            return Some(area);
        };
        let file = &slots.devices.get(&place.device)?.file;
        let mut bytes = AlignedBuf::zeroed(BLOCK);
        for block in 0..CHUNK_BLOCKS {
            let Some(spot) = row.spot(block as u16) else { continue };
            let read = file.read(spot.slot, u64::from(spot.block) * BLOCK_BYTES, &mut bytes);
            let is_intact = read.is_ok() && Some(checksum::sum(&bytes)) == row.sums[block];
            area.table.insert(block, is_intact.then(|| bytes.to_vec()));
        }
        Some(area)
    }

    fn apply(&mut self, entry: &Entry<Payload>) {
        let Some(extent) = entry.change.extent() else { return };
        for chunk in extent.chunks().filter(|&chunk| chunk >= TABLE_CHUNK) {
            match (&entry.change, chunk) {
                (Change::Write { data, .. }, TABLE_CHUNK) => {
                    let block = (extent.offset() % CHUNK_BYTES) as usize / BLOCK;
                    self.table
                        .insert(block, (data.data.len() == BLOCK).then(|| data.data.to_vec()));
                }
                (Change::Write { .. }, _) => drop(self.chunks.insert(chunk)),
                (_, TABLE_CHUNK) => self.table.clear(),
                _ => drop(self.chunks.remove(&chunk)),
            }
        }
    }

    /// The chunks that some snapshot sees, or `None` if the table is corrupt.
    fn referenced(&self) -> Option<BTreeSet<u32>> {
        if self.table.is_empty() {
            return Some(BTreeSet::new());
        }
        let mut bytes = vec![0; CHUNK_BYTES as usize];
        for (block, data) in &self.table {
            bytes[block * BLOCK..][..BLOCK].copy_from_slice(data.as_ref()?);
        }
        let mut table = Table::decode(&bytes)?;
        table.prune();
        Some(table.version_chunks().collect())
    }
}
