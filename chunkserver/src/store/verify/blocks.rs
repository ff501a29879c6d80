//! Verifies stored blocks against their checksums, slot by slot.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    aligned::AlignedBuf,
    checksum,
    entry::{Change, Entry, Payload},
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES},
    ids::ReplicaId,
};

use super::{
    CopyState, Finding, Report, StoreView,
    slot_table::{Holder, SlotTable, SlotsOf},
    survey::Survey,
};
use crate::store::{
    catalog::{
        Catalog as _, CatalogError,
        rows::{ChunkRow, Place, Spot, chunk_key},
    },
    disk::DiskError,
};

const BLOCK: usize = BLOCK_BYTES as usize;

pub(super) fn verify(view: &StoreView, survey: &Survey, table: &SlotTable, report: &mut Report) {
    let copies = report.copies.iter().enumerate().map(|(i, copy)| (copy.replica, i)).collect();
    let mut work =
        Work { view, survey, report, copies, chunk: AlignedBuf::zeroed(CHUNK_BYTES as usize) };
    for slots in table.devices.values() {
        if let Err(error) = work.device(slots) {
            work.report.findings.add(Finding::Catalog(error));
            return;
        }
    }
    work.journaled(table);
}

struct Work<'a> {
    view: &'a StoreView,
    survey: &'a Survey,
    report: &'a mut Report,
    /// Index of each replica in `report.copies`.
    copies: BTreeMap<ReplicaId, usize>,
    /// Bytes of one slot.
    chunk: AlignedBuf,
}

impl Work<'_> {
    fn device(&mut self, slots: &SlotsOf) -> Result<(), CatalogError> {
        for (slot, holder) in (0..).zip(&slots.holders).filter(|(_, holder)| holder.rows > 0) {
            // Skip the remains of abandoned replicas.
            if self.survey.rows.get(&holder.chunk.replica).is_none_or(|row| row.lost) {
                continue;
            }
            let key = chunk_key(holder.chunk.replica, holder.chunk.chunk, holder.owner);
            if let Some(row) = self.view.catalog.get(&key)? {
                self.slot(slots, slot, holder, &ChunkRow::decode(&row)?);
            }
        }
        Ok(())
    }

    /// Verifies one chunk's blocks, in its own slot and in mixed slots.
    fn slot(&mut self, slots: &SlotsOf, own: u32, holder: &Holder, row: &ChunkRow) {
        let chunk = holder.chunk;
        let at_once = slots.file.read(own, 0, &mut self.chunk).is_ok()
            && row.away_runs().all(|run| {
                let (block, spot) = run[0];
                let bytes = &mut self.chunk[usize::from(block) * BLOCK..][..run.len() * BLOCK];
                slots.file.read(spot.slot, u64::from(spot.block) * BLOCK_BYTES, bytes).is_ok()
            });
        let mut alone = AlignedBuf::zeroed(BLOCK);
        for block in 0..CHUNK_BLOCKS as u16 {
            let Some(Spot { slot, block: there }) = row.spot(block) else { continue };
            let from = usize::from(there) * BLOCK;
            let stored = if at_once {
                &self.chunk[usize::from(block) * BLOCK..][..BLOCK]
            } else if let Err(error) = slots.file.read(slot, from as u64, &mut alone) {
                let device = slots.name.clone();
                self.bad(Finding::Unreadable { chunk, device, slot, block, error }, holder);
                continue;
            } else {
                &alone[..]
            };
            if row.sums[usize::from(block)] == Some(checksum::sum(stored)) {
                self.report.blocks += 1;
            } else if self.survey.is_written_again(chunk.replica, in_segment(holder, block)) {
                self.report.blocks_pending += 1;
            } else {
                let device = slots.name.clone();
                self.bad(Finding::Block { chunk, device, slot, block }, holder);
            }
        }
    }

    fn bad(&mut self, finding: Finding, holder: &Holder) {
        self.report.findings.add(finding);
        if let Some(&i) = self.copies.get(&holder.chunk.replica) {
            self.report.copies[i].bad_blocks += 1;
        }
    }

    /// Verifies the journal payloads stored in slots, which recovery will read.
    fn journaled(&mut self, table: &SlotTable) {
        let mut named = BTreeSet::new();
        for (&replica, found) in &self.survey.found {
            if self.survey.rows[&replica].lost {
                continue;
            }
            for (entry, place) in &found.entries {
                let Some((place, first)) = *place else { continue };
                let len = entry.change.extent().map_or(0, |extent| extent.blocks().len());
                // A full chunk has a slot to itself, whereas extents share mixed slots.
                let foreign = table.holder(place).is_none_or(|h| match len {
                    CHUNK_BLOCKS => h.mixed || h.rows > 0 && h.chunk.replica != replica,
                    _ => h.rows > 0,
                });
                let mut blocks = usize::from(first)..usize::from(first) + len;
                let is_there = !foreign && blocks.all(|block| named.insert((place, block)));
                if !is_there || !matches!(is_in(table, (place, first), entry), Ok(true)) {
                    let sequence = entry.position.sequence;
                    self.report.findings.add(Finding::Payload { replica, sequence, place });
                    let copy = &mut self.report.copies[self.copies[&replica]];
                    copy.state = CopyState::Incomplete;
                }
            }
        }
    }
}

/// Whether the payload of an entry is in a slot.
fn is_in(
    table: &SlotTable,
    (place, first): (Place, u8),
    entry: &Entry<Payload>,
) -> Result<bool, DiskError> {
    let Change::Write { extent, data } = &entry.change else { return Ok(false) };
    let Some(slots) = table.devices.get(&place.device) else { return Ok(false) };
    let mut bytes = AlignedBuf::zeroed(extent.blocks().len() * BLOCK);
    slots.file.read(place.slot, u64::from(first) * BLOCK_BYTES, &mut bytes)?;
    let data = Payload { data: bytes.freeze(), sums: data.sums.clone() };
    Ok(data.verify(*extent).is_ok())
}

/// Number of a block of a chunk within the segment.
fn in_segment(holder: &Holder, block: u16) -> u32 {
    holder.chunk.chunk * CHUNK_BLOCKS as u32 + u32::from(block)
}
