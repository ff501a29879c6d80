//! Places the chunks of one round: gathers their writes, then commits rows, then frees slots.

mod copies;
mod extents;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use tidewater_proto::{
    aligned::AlignedBuf,
    checksum,
    entry::Payload,
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES},
    ids::{ReplicaId, Sequence},
};

use super::{
    Changed, Fault, Put,
    mixed::{self, Mixed},
    plan::{ChunkPlan, HDD, NVME, is_scattered, plan, written},
    read_best_effort, spare_chunks,
    writes::Writes,
};
use crate::store::{
    catalog::{
        Batch,
        rows::{ChunkRow, Owner, Place, Spot, chunk_key},
    },
    device::{Device, DeviceError, Tier},
    directory::Store,
    extent_slots::{ChunkId, EXTENT_BLOCKS_MIN},
    journal::format::aligned,
    overlay::{BlockOverlay, ChunkOverlay, Sectors, patch},
};

const BLOCK: usize = BLOCK_BYTES as usize;

/// Maximum rows per catalog commit. Each commit costs two syncs. Tests commit after each chunk to exercise every
/// crash point.
const ROWS_PER_COMMIT_MAX: u64 = if cfg!(test) { 1 } else { 1_024 };

/// Runs of whole blocks, by their first block.
type Runs<'a> = Vec<(u16, Vec<&'a Bytes>)>;

/// Updates `sums` from an overlay that has no partial blocks, and returns the runs to write.
fn note_whole<'a>(over: &'a ChunkOverlay, sums: &mut [Option<u64>]) -> Runs<'a> {
    let mut runs = Runs::new();
    for (&block, content) in &over.blocks {
        sums[usize::from(block)] = match content {
            BlockOverlay::Whole(data, sum) => {
                match runs.last_mut() {
                    Some((first, run)) if *first as usize + run.len() == block as usize => {
                        run.push(data);
                    }
                    _ => runs.push((block, vec![data])),
                }
                Some(*sum)
            }
            BlockOverlay::Zero => None,
            BlockOverlay::Partial(_) => {
                unreachable!("parts of blocks are merged with what is there")
            }
        };
    }
    runs
}

/// Patches sectors into a block whose expected checksum is `sum`. Returns the new checksum, or `None` for a
/// hole. A corrupt block gets a deliberately wrong checksum so that the corruption stays detectable.
fn patched(block: &mut [u8], sum: Option<u64>, sectors: &Sectors) -> Option<u64> {
    let corrupted = sum.is_some_and(|sum| checksum::sum(block) != sum);
    patch(block, sectors);
    let new = checksum::sum(block);
    if corrupted {
        return Some(!new);
    }
    let is_hole = new == checksum::zero_block_sum() && block.iter().all(|&byte| byte == 0);
    (!is_hole).then_some(new)
}

/// Whether nothing of the old chunk goes into the new one.
fn is_all_new(old: Option<&ChunkRow>, over: &ChunkOverlay) -> bool {
    let partial = over.blocks.values().any(|block| matches!(block, BlockOverlay::Partial(_)));
    let stays = |block: usize, sum: &Option<u64>| {
        sum.is_some() && !over.blocks.contains_key(&(block as u16))
    };
    let old = old.filter(|_| !over.zeroed);
    !partial && !old.is_some_and(|old| old.sums.iter().enumerate().any(|(b, sum)| stays(b, sum)))
}

/// Data not yet written, rows not yet committed and slots not yet free.
pub(super) struct Pending<'a> {
    store: &'a Store,
    mixed: &'a mut Mixed,
    pub(super) writes: Writes<'a>,
    pub(super) batch: Batch,
    freed: Vec<Place>,
    /// Mixed-slot references that uncommitted rows add (`entered`) and remove (`left`).
    entered: Vec<(Place, u8, ReplicaId, u32)>,
    left: Vec<(Place, u8, ReplicaId, u32)>,
    /// Extent slots that become a chunk's own slot when the batch commits.
    promoted: Vec<Place>,
    /// Slots taken for rows not yet committed.
    taken: Vec<Place>,
    /// The copy targets that will take over the old row of their source chunk, keyed by the source.
    renames: BTreeMap<ChunkId, copies::Rename>,
    /// Chunks since the last commit.
    chunks: u64,
    /// The batch is committed once it has allocated or freed this many slots.
    slots_max: usize,
    /// Replicas whose scattered blocks are written in place.
    pub(super) primaries: BTreeSet<ReplicaId>,
    /// A device is full, so no more blocks may stay in extent slots.
    pub(super) is_cramped: bool,
    pub(super) changed: Vec<Changed>,
}

impl<'a> Pending<'a> {
    fn new(store: &'a Store, mixed: &'a mut Mixed) -> Self {
        Self {
            store,
            mixed,
            writes: Writes::new(store),
            batch: Vec::new(),
            freed: Vec::new(),
            entered: Vec::new(),
            left: Vec::new(),
            promoted: Vec::new(),
            taken: Vec::new(),
            renames: BTreeMap::new(),
            chunks: 0,
            slots_max: spare_chunks(store.share_chunks()) as usize,
            primaries: BTreeSet::new(),
            is_cramped: false,
            changed: Vec::new(),
        }
    }

    /// Runs `work`, commits it and returns the changed chunks. A device error frees the uncommitted slots.
    pub(super) fn fill(
        store: &'a Store,
        mixed: &'a mut Mixed,
        work: impl FnOnce(&mut Self) -> Result<(), Fault>,
    ) -> Result<Vec<Changed>, Fault> {
        let mut pending = Self::new(store, mixed);
        let outcome = work(&mut pending).and_then(|()| {
            // The last batch stores the checkpoints, after which the journal drops the `Copy` entries. No rename may be
            // left over.
            assert!(pending.renames.is_empty(), "INV-COPY: a replaced source gives up its row");
            pending.commit()
        });
        match outcome {
            Ok(()) => Ok(pending.changed),
            Err(fault) => {
                // After a catalog error the rows may have been committed, so the slots must stay allocated.
                if matches!(fault, Fault::Device(_)) {
                    pending.taken.drain(..).for_each(|place| store.release(place));
                    for (place, _, replica, chunk) in std::mem::take(&mut pending.entered) {
                        pending.mixed.leave(place, replica, chunk);
                    }
                    pending.mixed.release(store);
                }
                Err(fault)
            }
        }
    }

    /// Writes one changed chunk. `is_replayed` means that crash recovery would replay the change from the journal.
    /// Only then may blocks be overwritten in place.
    pub(super) fn destage(
        &mut self,
        replica: ReplicaId,
        chunk: u32,
        row: Option<ChunkRow>,
        over: &ChunkOverlay,
        is_replayed: bool,
    ) -> Result<(), Fault> {
        if !self.adopt_extents(replica, chunk, row.as_ref(), over, is_replayed) {
            self.write_changes(replica, chunk, row, over, is_replayed)?;
        }
        self.end_chunk()
    }

    /// Issues the writes, or commits the batch, if enough has been gathered.
    fn end_chunk(&mut self) -> Result<(), Fault> {
        self.chunks += 1;
        self.writes.flush_if_full()?;
        let slots = self.taken.len().max(self.freed.len());
        if self.chunks >= ROWS_PER_COMMIT_MAX || slots >= self.slots_max {
            self.commit()
        } else {
            Ok(())
        }
    }

    fn write_changes(
        &mut self,
        replica: ReplicaId,
        chunk: u32,
        row: Option<ChunkRow>,
        over: &ChunkOverlay,
        is_replayed: bool,
    ) -> Result<(), Fault> {
        let device = row.as_ref().and_then(|row| self.store.device(row.place?.device));
        let cost = if device.is_some_and(|device| device.tier == Tier::Hdd) { HDD } else { NVME };
        // Rate-limited devices use mixed slots even for primaries, because each operation saved is available to clients.
        let mixes = self.mixes(replica) || !device.is_some_and(Device::is_unlimited);
        match (plan(row.as_ref(), over, cost), row) {
            (ChunkPlan::Remove, row) => self.empty(replica, chunk, row.as_ref(), over.changed),
            (ChunkPlan::InPlace, Some(row)) if is_replayed || written(over).next().is_none() => {
                let spots = (mixes && is_scattered(over, NVME)).then(|| self.spots(&row, over));
                let row = match spots.flatten() {
                    Some(spots) => self.mix(replica, chunk, row, over, spots),
                    None => self.in_place(replica, chunk, row, over),
                };
                self.put_row(replica, chunk, &row);
            }
            (ChunkPlan::InPlace | ChunkPlan::Merge, Some(row)) => match self.spots(&row, over) {
                Some(spots) => {
                    let whole = self.merge(&row, over)?;
                    if plan(Some(&row), &whole, NVME) == ChunkPlan::Remove {
                        self.remove(replica, chunk, &row, over.changed);
                    } else {
                        let row = self.mix(replica, chunk, row, &whole, spots);
                        self.put_row(replica, chunk, &row);
                    }
                }
                None => self.fresh(replica, chunk, Some(&row), over)?,
            },
            (ChunkPlan::InPlace | ChunkPlan::Merge, None) => {
                unreachable!("these plans require an existing row")
            }
            (ChunkPlan::Fresh, row) => self.fresh(replica, chunk, row.as_ref(), over)?,
        }
        Ok(())
    }

    /// Whether the replica's scattered full blocks go to mixed slots.
    fn mixes(&self, replica: ReplicaId) -> bool {
        !self.primaries.contains(&replica)
    }

    /// Records that a chunk has no data, removing its row if it has one.
    fn empty(&mut self, replica: ReplicaId, chunk: u32, row: Option<&ChunkRow>, at: Sequence) {
        match row {
            Some(row) => self.remove(replica, chunk, row, at),
            None => self.changed.push(Changed { replica, chunk, at, row: None }),
        }
    }

    /// Removes a chunk's row; its slot is free once that is durable.
    pub(super) fn remove(&mut self, replica: ReplicaId, chunk: u32, row: &ChunkRow, at: Sequence) {
        self.batch.push((chunk_key(replica, chunk, Owner::Volume), None));
        self.free(replica, chunk, row);
        self.changed.push(Changed { replica, chunk, at, row: None });
    }

    /// Stores a chunk's image from a peer in a fresh slot.
    pub(super) fn put(&mut self, put: &Put, old: Option<&ChunkRow>) -> Result<(), Fault> {
        let mut row = ChunkRow::hole(put.changed);
        let zero = checksum::zero_block_sum();
        if let Some(image) = &put.image {
            for (i, (sum, block)) in row.sums.iter_mut().zip(image.data.chunks(BLOCK)).enumerate() {
                let is_hole = image.sum(i) == Some(zero) && block.iter().all(|&b| b == 0);
                *sum = image.sum(i).filter(|_| !is_hole);
            }
        }
        // An all-zero image still gets a slot, so that this replica matches the primary. The primary looks only at its own
        // slots to decide whether a write needs space.
        if let Some(image) = &put.image {
            let lost: Vec<usize> = (0..CHUNK_BLOCKS).filter(|&b| image.is_lost(b)).collect();
            let data = match (&lost[..], old) {
                ([], _) | (_, None) => aligned(&image.data),
                (lost, Some(old)) => self.fill_lost_blocks(image, lost, old)?,
            };
            self.place(put.replica, &mut row, old, &data)?;
        }
        self.settle(put.replica, put.chunk, &row, old);
        Ok(())
    }

    /// Fills the blocks that the peer's image marks as lost from intact local blocks, which may be the last good copies.
    fn fill_lost_blocks(
        &self,
        image: &Payload,
        lost: &[usize],
        old: &ChunkRow,
    ) -> Result<Bytes, DeviceError> {
        let mut data = AlignedBuf::stale(image.data.len());
        data.copy_from_slice(&image.data);
        for &block in lost {
            let (Some(place), Some(spot)) = (old.place, old.spot(block as u16)) else { continue };
            let mut bytes = AlignedBuf::stale(BLOCK);
            let device = self.store.named_device(place.device)?;
            let from = u64::from(spot.block) * BLOCK_BYTES;
            read_best_effort(device, spot.slot, from, &mut bytes)?;
            if Some(checksum::sum(&bytes)) == image.sum(block) {
                data[block * BLOCK..(block + 1) * BLOCK].copy_from_slice(&bytes);
            }
        }
        Ok(data.freeze())
    }

    /// Points a chunk's row at the reserved slot that already holds its data.
    pub(super) fn adopt(
        &mut self,
        replica: ReplicaId,
        chunk: u32,
        old: Option<&ChunkRow>,
        over: &ChunkOverlay,
    ) {
        let mut row = ChunkRow::hole(over.changed);
        note_whole(over, &mut row.sums);
        row.place = over.stored;
        row.references = 1;
        self.settle(replica, chunk, &row, old);
    }

    /// Points a chunk's row at a slot that durably holds all of its blocks. Unless `frees_old`, the caller disposes
    /// of the old slot after the commit, and the chunk must have no blocks elsewhere.
    pub(super) fn relocate(
        &mut self,
        (replica, chunk): (ReplicaId, u32),
        old: &ChunkRow,
        to: Place,
        frees_old: bool,
    ) {
        let row = ChunkRow { place: Some(to), away: Vec::new(), references: 1, ..old.clone() };
        self.settle(replica, chunk, &row, frees_old.then_some(old));
    }

    /// Overwrites the changed blocks in the chunk's own slot, and returns the new row. A small write to an extent slot
    /// stays there, so that the extent remains contiguous.
    fn in_place(
        &mut self,
        replica: ReplicaId,
        chunk: u32,
        old: ChunkRow,
        over: &ChunkOverlay,
    ) -> ChunkRow {
        let mut row = ChunkRow { changed: over.changed, hash: [0; 32], ..old };
        let home = row.place.expect("planned in place");
        let mut staying = BTreeSet::new();
        for (first, run) in note_whole(over, &mut row.sums) {
            let is_small = run.len() < EXTENT_BLOCKS_MIN && !self.is_cramped;
            let target = |block: u16| {
                let spot = row.spot(block).filter(|spot| is_small && spot.slot != home.slot)?;
                let place = Place { slot: spot.slot, ..home };
                self.mixed
                    .extents()
                    .is_overwritable(place, spot.block)
                    .then_some((place, spot.block))
            };
            let mut blocks = Vec::with_capacity(run.len());
            for (block, data) in (first..).zip(run) {
                let (place, there) = target(block).unwrap_or((home, block as u8));
                staying.extend((place != home).then_some(block));
                blocks.push((place, there, aligned(data)));
            }
            self.writes.add_blocks(&blocks);
        }
        self.detach_mixed(replica, chunk, &mut row, |block, _| {
            over.blocks.contains_key(&block.into()) && !staying.contains(&block.into())
        });
        row
    }

    /// Removes and returns the row's mixed-slot references that match `wanted`.
    fn detach_mixed(
        &mut self,
        replica: ReplicaId,
        chunk: u32,
        row: &mut ChunkRow,
        mut wanted: impl FnMut(u8, Place) -> bool,
    ) -> Vec<(u8, Spot)> {
        let Some(Place { device, .. }) = row.place else { return Vec::new() };
        let place = |spot: Spot| Place { device, slot: spot.slot };
        let called: Vec<_> =
            row.away.extract_if(.., |(block, spot)| wanted(*block, place(*spot))).collect();
        self.left.extend(called.iter().map(|(_, spot)| (place(*spot), spot.block, replica, chunk)));
        called
    }

    /// Allocates mixed-slot space for the changed blocks, if available.
    fn spots(&mut self, row: &ChunkRow, over: &ChunkOverlay) -> Option<Vec<Spot>> {
        let device = self.store.device(row.place?.device)?;
        self.mixed.take(self.store, device, written(over).count())
    }

    /// Returns `over` with each partial block completed from disk.
    fn merge(&self, old: &ChunkRow, over: &ChunkOverlay) -> Result<ChunkOverlay, DeviceError> {
        let device = self.store.named_device(old.place.expect("planned as a merge").device)?;
        let mut whole = over.clone();
        for (&block, content) in &mut whole.blocks {
            let BlockOverlay::Partial(sectors) = content else { continue };
            let mut bytes = AlignedBuf::zeroed(BLOCK);
            if let Some(spot) = old.spot(block) {
                let from = u64::from(spot.block) * BLOCK_BYTES;
                read_best_effort(device, spot.slot, from, &mut bytes)?;
            }
            let sum = patched(&mut bytes, old.sums[usize::from(block)], sectors);
            *content =
                sum.map_or(BlockOverlay::Zero, |sum| BlockOverlay::Whole(bytes.freeze(), sum));
        }
        Ok(whole)
    }

    fn mix(
        &mut self,
        replica: ReplicaId,
        chunk: u32,
        old: ChunkRow,
        over: &ChunkOverlay,
        spots: Vec<Spot>,
    ) -> ChunkRow {
        let mut row = ChunkRow { changed: over.changed, hash: [0; 32], ..old };
        // The changed blocks leave their previous mixed slots.
        self.detach_mixed(replica, chunk, &mut row, |block, _| {
            over.blocks.contains_key(&block.into())
        });
        let device = row.place.expect("planned in place").device;
        let runs = note_whole(over, &mut row.sums);
        let blocks = runs.into_iter().flat_map(|(first, run)| (first..).zip(run));
        for ((block, data), spot) in blocks.zip(spots) {
            let place = Place { device, slot: spot.slot };
            self.writes.add_mixed(place, spot.block, aligned(data));
            self.enter(place, spot.block, replica, chunk);
            row.away.push((block as u8, spot));
        }
        row.away.sort_unstable_by_key(|(block, _)| *block);
        row
    }

    /// Records that an uncommitted row refers to a block of a mixed slot.
    fn enter(&mut self, place: Place, block: u8, replica: ReplicaId, chunk: u32) {
        self.mixed.enter(place, replica, chunk);
        self.entered.push((place, block, replica, chunk));
    }

    /// Copies a chunk's intact blocks from mixed slots to its own slot. `source` returns the data, if it is at hand, given
    /// a block's number and location. The destinations are unused, so a crash before the commit loses nothing.
    pub(super) fn bring_home(
        &mut self,
        replica: ReplicaId,
        chunk: u32,
        mut row: ChunkRow,
        source: impl Fn(u8, Place, u8) -> Option<Bytes>,
    ) {
        let Some(home) = row.place else { return };
        let mut sound = BTreeMap::new();
        for (block, spot) in &row.away {
            let data = source(*block, Place { slot: spot.slot, ..home }, spot.block);
            let sum = row.sums[usize::from(*block)];
            if let Some(data) = data.filter(|data| Some(checksum::sum(data)) == sum) {
                sound.insert(*block, data);
            }
        }
        if sound.is_empty() {
            return;
        }
        self.detach_mixed(replica, chunk, &mut row, |block, _| sound.contains_key(&block));
        let blocks = sound.into_iter().map(|(block, data)| (home, block, aligned(&data)));
        self.writes.add_blocks(&blocks.collect::<Vec<_>>());
        self.put_row(replica, chunk, &row);
    }

    fn fresh(
        &mut self,
        replica: ReplicaId,
        chunk: u32,
        old: Option<&ChunkRow>,
        over: &ChunkOverlay,
    ) -> Result<(), Fault> {
        if is_all_new(old, over) {
            let mut row = ChunkRow::hole(over.changed);
            let runs = note_whole(over, &mut row.sums);
            let place = self.allocate(replica, &mut row, old)?;
            let runs = runs.into_iter().map(|(first, run)| {
                (usize::from(first) * BLOCK, run.into_iter().map(aligned).collect())
            });
            self.writes.add_fresh(place, runs);
            self.settle(replica, chunk, &row, old);
            return Ok(());
        }
        let (mut row, data) = self.merge_chunk(old, over)?;
        if row.sums.iter().all(Option::is_none) {
            self.empty(replica, chunk, old, over.changed);
            return Ok(());
        }
        self.place(replica, &mut row, old, &data)?;
        self.settle(replica, chunk, &row, old);
        Ok(())
    }

    /// Applies the changes in `over` to the stored chunk `old`. Returns a row without a slot, and the chunk's data.
    fn merge_chunk(
        &self,
        old: Option<&ChunkRow>,
        over: &ChunkOverlay,
    ) -> Result<(ChunkRow, Bytes), DeviceError> {
        let mut row = ChunkRow::hole(over.changed);
        // Only blocks that get a checksum are written, and each of those is filled below.
        let mut data = AlignedBuf::stale(CHUNK_BYTES as usize);
        if let Some(old) = old.filter(|_| !over.zeroed) {
            row.sums.clone_from(&old.sums);
            self.read_remainder(old, over, &mut data)?;
        }
        for (&block, content) in &over.blocks {
            let at = usize::from(block) * BLOCK;
            let bytes = &mut data[at..at + BLOCK];
            let sum = &mut row.sums[usize::from(block)];
            *sum = match content {
                BlockOverlay::Whole(new, sum) => {
                    bytes.copy_from_slice(new);
                    Some(*sum)
                }
                BlockOverlay::Zero => None,
                BlockOverlay::Partial(sectors) => {
                    if sum.is_none() {
                        bytes.fill(0);
                    }
                    patched(bytes, *sum, sectors)
                }
            };
        }
        Ok((row, data.freeze()))
    }

    /// Reads the blocks of `old` that `over` does not fully replace.
    fn read_remainder(
        &self,
        old: &ChunkRow,
        over: &ChunkOverlay,
        data: &mut [u8],
    ) -> Result<(), DeviceError> {
        let wanted = |block: usize| {
            let replaced = matches!(
                over.blocks.get(&(block as u16)),
                Some(BlockOverlay::Whole(..) | BlockOverlay::Zero)
            );
            old.sums[block].is_some() && !replaced
        };
        let Some(place) = old.place else { return Ok(()) };
        let device = self.store.named_device(place.device)?;
        let is_home = |block: usize| old.spot(block as u16).is_some_and(|s| s.slot == place.slot);
        let first = (0..CHUNK_BLOCKS).find(|&block| wanted(block) && is_home(block));
        let last = (0..CHUNK_BLOCKS).rfind(|&block| wanted(block) && is_home(block));
        if let (Some(first), Some(last)) = (first, last) {
            let range = first * BLOCK..(last + 1) * BLOCK;
            read_best_effort(device, place.slot, range.start as u64, &mut data[range])?;
        }
        for run in old.away_runs().filter(|run| run.iter().any(|(b, _)| wanted(usize::from(*b)))) {
            let (block, spot) = run[0];
            let bytes = &mut data[usize::from(block) * BLOCK..][..run.len() * BLOCK];
            read_best_effort(device, spot.slot, u64::from(spot.block) * BLOCK_BYTES, bytes)?;
        }
        Ok(())
    }

    /// Allocates a slot for the chunk, and queues the writes of its blocks that are not holes.
    fn place(
        &mut self,
        replica: ReplicaId,
        row: &mut ChunkRow,
        old: Option<&ChunkRow>,
        data: &Bytes,
    ) -> Result<(), Fault> {
        let place = self.allocate(replica, row, old)?;
        let written: Vec<usize> = (0..CHUNK_BLOCKS).filter(|&b| row.sums[b].is_some()).collect();
        let runs = written.chunk_by(|a, b| a + 1 == *b).map(|run| {
            let range = run[0] * BLOCK..(run[0] + run.len()) * BLOCK;
            (range.start, vec![data.slice(range)])
        });
        self.writes.add_fresh(place, runs);
        Ok(())
    }

    /// Takes a slot for the chunk.
    fn allocate(
        &mut self,
        replica: ReplicaId,
        row: &mut ChunkRow,
        old: Option<&ChunkRow>,
    ) -> Result<Place, Fault> {
        let preferred = old.and_then(|old| old.place).map(|place| place.device);
        let place = match self.store.allocate(replica, preferred) {
            Err(DeviceError::NoSpace(_)) => {
                // Committing frees the slots that this round has replaced.
                self.commit()?;
                self.store.allocate(replica, preferred)?
            }
            other => other?,
        };
        self.taken.push(place);
        row.place = Some(place);
        row.references = 1;
        Ok(place)
    }

    fn settle(&mut self, replica: ReplicaId, chunk: u32, row: &ChunkRow, old: Option<&ChunkRow>) {
        if let Some(old) = old {
            self.free(replica, chunk, old);
        }
        self.put_row(replica, chunk, row);
    }

    fn put_row(&mut self, replica: ReplicaId, chunk: u32, row: &ChunkRow) {
        self.store.drop_kept(&((replica, chunk)..=(replica, chunk)));
        self.batch.push((chunk_key(replica, chunk, Owner::Volume), Some(row.encode())));
        self.changed.push(Changed {
            replica,
            chunk,
            at: row.changed,
            row: Some(Arc::new(row.into())),
        });
    }

    /// Schedules the release of a row's mixed-slot blocks and, unless shared or renamed, its slot.
    fn free(&mut self, replica: ReplicaId, chunk: u32, old: &ChunkRow) {
        self.store.drop_kept(&((replica, chunk)..=(replica, chunk)));
        match self.renames.remove(&(replica, chunk)) {
            Some(rename) => self.rename(replica, old, &rename),
            None => self.freed.extend(old.place.filter(|_| old.references == 1)),
        }
        self.left.extend(mixed::places(old).map(|(place, block)| (place, block, replica, chunk)));
    }

    /// Makes data durable, then the rows that point to it, then frees what they no longer need.
    pub(super) fn commit(&mut self) -> Result<(), Fault> {
        self.writes.sync()?;
        self.chunks = 0;
        let batch = std::mem::take(&mut self.batch);
        if !batch.is_empty() {
            self.store.catalog.write(batch)?;
        }
        self.taken.clear();
        for place in std::mem::take(&mut self.freed) {
            self.store.release(place);
        }
        for place in std::mem::take(&mut self.promoted) {
            self.mixed.promoted(self.store, place);
        }
        // A block is in both `left` and `entered` if its chunk is renamed, or if a retried round adopts it again. It stays
        // in use.
        let mut entered: Vec<_> = self.entered.drain(..).map(|e| (e.0, e.1)).collect();
        entered.sort_unstable();
        let mut vacated = Vec::new();
        for (place, block, replica, chunk) in std::mem::take(&mut self.left) {
            self.mixed.leave(place, replica, chunk);
            vacated
                .extend(entered.binary_search(&(place, block)).is_err().then_some((place, block)));
        }
        self.mixed.extents().vacate(&vacated);
        self.mixed.release(self.store);
        Ok(())
    }
}
