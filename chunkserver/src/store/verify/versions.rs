//! Compares each replica's version table and block index with the chunks in its snapshot area.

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
    snapshot::{INDEX_CHUNKS, Index, PACK_CHUNKS, TABLE_CHUNK, Table},
    store::catalog::{
        Catalog as _,
        rows::{self, ChunkRow},
    },
};

const BLOCK: usize = BLOCK_BYTES as usize;

/// The snapshot area of one replica at the end of its log. The stored commit point would not do: it lags, and so
/// falls between the entries of a finished deletion.
#[derive(Default)]
struct Area {
    chunks: BTreeSet<u32>,
    /// The blocks of the table and the index that are not holes, by chunk and block. `None` marks a corrupt one.
    lists: BTreeMap<(u32, usize), Option<Vec<u8>>>,
}

/// Whether a chunk belongs to the version table or the block index.
pub(super) fn is_list(chunk: u32) -> bool {
    chunk == TABLE_CHUNK || INDEX_CHUNKS.contains(&chunk)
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
        // A failover may leave a pack without records, which is freed when the index is next loaded.
        let has_index = referenced.contains(&INDEX_CHUNKS.start);
        let is_leak = |chunk: &&u32| !has_index || !PACK_CHUNKS.contains(chunk);
        for &chunk in area.chunks.difference(&referenced).filter(is_leak) {
            report.findings.add(Finding::VersionLeaked { chunk: ChunkName { replica, chunk } });
        }
        for &chunk in referenced.difference(&area.chunks) {
            report.findings.add(Finding::VersionMissing { chunk: ChunkName { replica, chunk } });
        }
    }
}

impl Area {
    fn destaged(view: &StoreView, slots: &SlotTable, replica: ReplicaId) -> Option<Self> {
        let mut area = Self::default();
        let mut lists = Vec::new();
        let scanned = view.catalog.scan(&rows::chunks_prefix(replica), &mut |key, row| {
            let (_, chunk, _) = rows::parse_chunk_key(key)?;
            if chunk >= TABLE_CHUNK {
                let row = ChunkRow::decode(row)?;
                area.chunks.extend(row.place.map(|_| chunk).filter(|&chunk| chunk > TABLE_CHUNK));
                lists.extend(row.place.filter(|_| is_list(chunk)).map(|place| (chunk, row, place)));
            }
            Ok(())
        });
        scanned.ok()?;
        let mut bytes = AlignedBuf::zeroed(BLOCK);
        for (chunk, row, place) in lists {
            let file = &slots.devices.get(&place.device)?.file;
            for block in 0..CHUNK_BLOCKS {
                let Some(spot) = row.spot(block as u16) else { continue };
                let read = file.read(spot.slot, u64::from(spot.block) * BLOCK_BYTES, &mut bytes);
                let is_intact = read.is_ok() && Some(checksum::sum(&bytes)) == row.sums[block];
                area.lists.insert((chunk, block), is_intact.then(|| bytes.to_vec()));
            }
        }
        Some(area)
    }

    fn apply(&mut self, entry: &Entry<Payload>) {
        if let Change::Copy { to, .. } = entry.change {
            self.chunks.insert(to);
            return;
        }
        let Some(extent) = entry.change.extent() else { return };
        for chunk in extent.chunks().filter(|&chunk| chunk >= TABLE_CHUNK) {
            let Change::Write { data, .. } = &entry.change else {
                self.chunks.remove(&chunk);
                self.lists.retain(|(of, _), _| *of != chunk);
                continue;
            };
            self.chunks.extend(Some(chunk).filter(|&chunk| chunk > TABLE_CHUNK));
            for piece in extent.pieces().filter(|_| is_list(chunk)) {
                let bytes = data.data.get(piece.data).filter(|bytes| bytes.len() == BLOCK);
                let block = piece.block as usize % CHUNK_BLOCKS;
                self.lists.insert((chunk, block), bytes.map(<[u8]>::to_vec));
            }
        }
    }

    /// The contents of a chunk of the table or the index, or `None` if a block is corrupt.
    fn list(&self, chunk: u32) -> Option<Vec<u8>> {
        let mut bytes = vec![0; CHUNK_BYTES as usize];
        for ((_, block), data) in self.lists.range((chunk, 0)..(chunk + 1, 0)) {
            bytes[block * BLOCK..][..BLOCK].copy_from_slice(data.as_ref()?);
        }
        Some(bytes)
    }

    /// The chunks that some snapshot needs, or `None` if the table or the index is corrupt.
    fn referenced(&self) -> Option<BTreeSet<u32>> {
        if !self.lists.contains_key(&(TABLE_CHUNK, 0)) {
            return Some(BTreeSet::new());
        }
        let mut table = Table::decode(&self.list(TABLE_CHUNK)?)?;
        table.prune();
        let mut chunks: BTreeSet<u32> = table.version_chunks().collect();
        let mut index = Index::default();
        let blocks = table.index().blocks;
        for (chunk, first) in INDEX_CHUNKS.zip((0..blocks).step_by(CHUNK_BLOCKS)) {
            chunks.insert(chunk);
            if self.chunks.contains(&chunk) {
                let len = CHUNK_BLOCKS.min((blocks - first) as usize) * BLOCK;
                index.decode(first, &self.list(chunk)?[..len])?;
            }
        }
        index.prune(&table.snapshots().keys().copied().collect::<Vec<_>>());
        chunks.extend(index.packed().map(|(_, block)| block / CHUNK_BLOCKS as u32));
        Some(chunks)
    }
}
