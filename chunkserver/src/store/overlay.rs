//! Applied changes that are not yet in the slots, in memory: by replica, chunk and block.
//!
//! A store has two generations: the *active* one takes changes, the *frozen* one is being destaged.
//! Reads look at the active one, then at the frozen one, then at the disk.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::Bytes;
use tidewater_proto::{
    checksum,
    entry::{Change, Entry, Payload},
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES, Extent, Piece, SECTOR_BYTES},
    ids::{ReplicaId, Sequence},
};

use super::{
    catalog::rows::Place,
    extent_slots::{BlockPin, ChunkId, EXTENT_BLOCKS_MIN},
};

const BLOCK: usize = BLOCK_BYTES as usize;
const SECTOR: usize = SECTOR_BYTES as usize;
/// Sectors of a block.
const SECTORS: usize = BLOCK / SECTOR;
/// Estimated map overhead per changed block.
const BLOCK_OVERHEAD_BYTES: u64 = 128;

static ZEROES: [u8; SECTOR] = [0; SECTOR];

/// Newest bytes of some sectors of a block.
pub(crate) type Sectors = Box<[Option<Bytes>; SECTORS]>;

/// The pending change to one block.
#[derive(Clone, Debug)]
pub(crate) enum BlockOverlay {
    /// The full block and its checksum.
    Whole(Bytes, u64),
    /// Zeroes.
    Zero,
    /// Changed sectors only. The others come from an older generation or the disk.
    Partial(Sectors),
}

/// The pending changes to one chunk.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChunkOverlay {
    /// The chunk was zeroed: blocks not in `blocks` read as zeroes, whatever older layers hold.
    pub(crate) zeroed: bool,
    /// The chunk is a copy of this one, whose older layers take the place of its own.
    pub(crate) source: Option<u32>,
    /// Sequence of the last entry that changed the chunk.
    pub(crate) changed: Sequence,
    /// Changed blocks, numbered within the chunk.
    pub(crate) blocks: BTreeMap<u16, BlockOverlay>,
    /// A reserved slot that already holds exactly this content.
    pub(crate) stored: Option<Place>,
    /// The changed blocks that extent slots already hold.
    pub(crate) extents: Vec<StoredExtent>,
}

/// Consecutive changed blocks that are durable in an extent slot.
#[derive(Clone, Debug)]
pub(crate) struct StoredExtent {
    /// Numbered within the chunk.
    pub(crate) blocks: Range<u16>,
    pub(crate) pin: BlockPin,
    /// Number of the pin's blocks that precede `blocks`.
    pub(crate) skipped: u16,
}

/// The changes applied between two destage rounds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Generation {
    replicas: BTreeMap<ReplicaId, BTreeMap<u32, ChunkOverlay>>,
    bytes: u64,
    /// Blocks of the applied writes that are already in slots.
    stored: u64,
    /// Blocks of the applied large writes, in slots or not.
    large: u64,
    /// Whether any range was zeroed, in which case a stored chunk may now be empty.
    zeroes: bool,
    /// The sources of copies that have not since been replaced entirely. A round would have to read and write them.
    unreplaced: BTreeSet<ChunkId>,
}

/// The result of looking up a block in the overlay.
#[derive(Clone, Debug)]
pub(crate) enum Look {
    /// The block's data, and its checksum if already computed.
    Known(Bytes, Option<u64>),
    /// Zeroes.
    Zero,
    /// The block must be read from disk and patched with these sectors.
    Below(Option<Sectors>),
}

impl Generation {
    /// Upper bound on the memory held. A payload counts in full, because any slice keeps it alive. So does a chunk
    /// that a round would have to copy, which bounds the round's duration.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes + self.unreplaced.len() as u64 * CHUNK_BYTES
    }

    /// Whether a round would have to copy a chunk that it could rename once the chunk is overwritten.
    pub(crate) fn awaits_overwrite(&self) -> bool {
        !self.unreplaced.is_empty()
    }

    /// The part of [`bytes`](Self::bytes) that is already in reserved slots.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.stored * (BLOCK_BYTES + BLOCK_OVERHEAD_BYTES)
    }

    /// The part of [`bytes`](Self::bytes) that large writes account for.
    pub(crate) fn large_bytes(&self) -> u64 {
        self.large * (BLOCK_BYTES + BLOCK_OVERHEAD_BYTES)
    }

    /// Approximate number of changed blocks that are only in the journal.
    pub(crate) fn journalled_blocks(&self) -> usize {
        (self.bytes / (BLOCK_BYTES + BLOCK_OVERHEAD_BYTES)).saturating_sub(self.stored) as usize
    }

    /// Whether anything was zeroed.
    pub(crate) fn zeroes(&self) -> bool {
        self.zeroes
    }

    pub(crate) fn chunk(&self, replica: ReplicaId, chunk: u32) -> Option<&ChunkOverlay> {
        self.replicas.get(&replica)?.get(&chunk)
    }

    /// Changed chunks of a replica.
    pub(crate) fn chunks(&self, replica: ReplicaId) -> impl Iterator<Item = (u32, &ChunkOverlay)> {
        self.replicas.get(&replica).into_iter().flatten().map(|(&chunk, over)| (chunk, over))
    }

    /// Everything, ordered by replica and chunk.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ReplicaId, u32, &ChunkOverlay)> {
        self.replicas
            .iter()
            .flat_map(|(&replica, chunks)| chunks.iter().map(move |(&c, over)| (replica, c, over)))
    }

    /// Records that the full-chunk write `changed` is stored at `place`, if it is still the chunk's last
    /// change.
    pub(crate) fn store(
        &mut self,
        replica: ReplicaId,
        chunk: u32,
        changed: Sequence,
        place: Place,
    ) {
        let over = self.replicas.get_mut(&replica).and_then(|chunks| chunks.get_mut(&chunk));
        if let Some(over) = over.filter(|over| over.changed == changed) {
            debug_assert_eq!(over.blocks.len(), CHUNK_BLOCKS, "a whole chunk");
            over.stored = Some(place);
            self.stored += CHUNK_BLOCKS as u64;
        }
    }

    /// Records that the write `changed` to these blocks is stored in an extent slot, if it is still the chunk's last
    /// change.
    pub(crate) fn store_extent(
        &mut self,
        (replica, chunk): (ReplicaId, u32),
        changed: Sequence,
        blocks: Range<u16>,
        pin: BlockPin,
    ) {
        let over = self.replicas.get_mut(&replica).and_then(|chunks| chunks.get_mut(&chunk));
        if let Some(over) = over.filter(|over| over.changed == changed) {
            self.stored += blocks.len() as u64;
            over.extents.push(StoredExtent { blocks, pin, skipped: 0 });
        }
    }

    /// Forgets a replica.
    pub(crate) fn remove(&mut self, replica: ReplicaId) {
        self.replicas.remove(&replica);
    }

    /// Forgets a chunk.
    pub(crate) fn remove_chunk(&mut self, replica: ReplicaId, chunk: u32) {
        if let Some(chunks) = self.replicas.get_mut(&replica) {
            chunks.remove(&chunk);
        }
    }

    /// Moves the chunks of `replica` for which `stay` is true to `other`.
    pub(crate) fn split(
        &mut self,
        replica: ReplicaId,
        other: &mut Self,
        stay: impl Fn(u32) -> bool,
    ) {
        let Some(chunks) = self.replicas.get_mut(&replica) else { return };
        let moved: BTreeMap<_, _> = chunks.extract_if(.., |chunk, _| stay(*chunk)).collect();
        let bytes: u64 = moved.values().map(ChunkOverlay::bytes).sum();
        self.bytes = self.bytes.saturating_sub(bytes);
        other.bytes += bytes;
        other.zeroes |= self.zeroes;
        other.replicas.entry(replica).or_default().extend(moved);
    }

    /// Applies an entry to the chunks that `wanted` accepts.
    pub(crate) fn apply(
        &mut self,
        replica: ReplicaId,
        entry: &Entry<Payload>,
        mut wanted: impl FnMut(u32) -> bool,
    ) {
        let Some(extent) = entry.change.extent() else { return };
        let changed = entry.position.sequence;
        self.zeroes |= matches!(entry.change, Change::Zero { .. } | Change::Code { .. });
        if let Change::Copy { from, to } = entry.change {
            if wanted(to) {
                self.copy(replica, from, to, changed);
            }
            return;
        }
        let chunks = self.replicas.entry(replica).or_default();
        for chunk in extent.chunks().filter(|&chunk| wanted(chunk)) {
            let over = chunks.entry(chunk).or_default();
            over.changed = changed;
            match &entry.change {
                Change::Activate | Change::Inherit { .. } | Change::Copy { .. } => {}
                Change::Write { data, .. } => over.write(chunk, extent, data),
                Change::Zero { .. } | Change::Code { .. } => over.zero(chunk, extent),
            }
            if self.unreplaced.contains(&(replica, chunk)) && over.hides_older_layers() {
                // The contents stay the same, but the round now leaves the old slot intact for the copy.
                over.zeroed = true;
                self.unreplaced.remove(&(replica, chunk));
            }
        }
        self.bytes += match &entry.change {
            Change::Activate | Change::Inherit { .. } | Change::Copy { .. } => 0,
            Change::Write { data, .. } => {
                let blocks = extent.blocks().len();
                self.large += if blocks >= EXTENT_BLOCKS_MIN { blocks as u64 } else { 0 };
                data.data.len() as u64 + blocks as u64 * BLOCK_OVERHEAD_BYTES
            }
            Change::Zero { .. } | Change::Code { .. } => {
                let blocks = extent.blocks().len().min(2 * CHUNK_BLOCKS) as u64;
                blocks * BLOCK_OVERHEAD_BYTES
            }
        };
    }

    /// Makes `to` consist of this generation's changes to `from`, over the older layers of `from`.
    fn copy(&mut self, replica: ReplicaId, from: u32, to: u32, changed: Sequence) {
        let chunks = self.replicas.entry(replica).or_default();
        let mut copy = ChunkOverlay { source: Some(from), changed, ..ChunkOverlay::default() };
        if let Some(source) = chunks.get(&from) {
            assert!(source.source.is_none(), "INV-COPY: a source is not itself a copy");
            copy.zeroed = source.zeroed;
            copy.blocks = source.blocks.clone();
            // No slot has these contents, so an overwrite cannot save the round any work.
            self.bytes += CHUNK_BYTES;
        } else {
            self.bytes += BLOCK_OVERHEAD_BYTES;
            self.unreplaced.insert((replica, from));
        }
        chunks.insert(to, copy);
    }
}

impl ChunkOverlay {
    fn hides_older_layers(&self) -> bool {
        let is_partial = |block: &BlockOverlay| matches!(block, BlockOverlay::Partial(_));
        self.zeroed || self.blocks.len() == CHUNK_BLOCKS && !self.blocks.values().any(is_partial)
    }

    /// Whether these changes alone would need a slot.
    pub(crate) fn has_data(&self) -> bool {
        self.source.is_some()
            || self.blocks.values().any(|block| match block {
                BlockOverlay::Whole(..) => true,
                BlockOverlay::Zero => false,
                BlockOverlay::Partial(sectors) => !are_zeroes(sectors),
            })
    }

    fn bytes(&self) -> u64 {
        self.blocks.len() as u64 * (BLOCK_BYTES + BLOCK_OVERHEAD_BYTES)
    }

    /// Records that no slot holds the current content of the blocks in `extent`.
    fn invalidate(&mut self, chunk: u32, extent: Extent) {
        self.stored = None;
        self.source.take_if(|_| extent.whole_chunks().contains(&chunk));
        let within = |block: u32| {
            block.saturating_sub(chunk * CHUNK_BLOCKS as u32).min(CHUNK_BLOCKS as u32) as u16
        };
        let start = within(extent.blocks().start);
        let end = within(extent.blocks().end);
        let overlaps = |old: &mut StoredExtent| old.blocks.start < end && start < old.blocks.end;
        for old in self.extents.extract_if(.., overlaps).collect::<Vec<_>>() {
            let parts = [old.blocks.start..start, end..old.blocks.end];
            self.extents.extend(parts.into_iter().filter(|part| !part.is_empty()).map(|blocks| {
                let skipped = old.skipped + blocks.start - old.blocks.start;
                StoredExtent { blocks, skipped, ..old }
            }));
        }
    }

    fn write(&mut self, chunk: u32, extent: Extent, data: &Payload) {
        self.invalidate(chunk, extent);
        let whole = |i, bytes: Bytes| {
            let sum = data.sum(i).unwrap_or_else(|| checksum::sum(&bytes));
            BlockOverlay::Whole(bytes, sum)
        };
        if extent.whole_chunks().contains(&chunk) {
            // Building the map from sorted blocks needs no searches or node splits.
            self.blocks = pieces_in(chunk, extent)
                .map(|(i, block, piece)| (block, whole(i, data.data.slice(piece.data))))
                .collect();
            return;
        }
        for (i, block, piece) in pieces_in(chunk, extent) {
            let bytes = data.data.slice(piece.data.clone());
            if piece.is_whole() {
                self.blocks.insert(block, whole(i, bytes));
            } else {
                let sectors =
                    (0..bytes.len()).step_by(SECTOR).map(|at| bytes.slice(at..at + SECTOR));
                self.put(block, piece.within / SECTOR, sectors);
            }
        }
    }

    fn zero(&mut self, chunk: u32, extent: Extent) {
        self.invalidate(chunk, extent);
        let start = u64::from(chunk) * CHUNK_BYTES;
        if extent.offset() <= start && extent.end() >= start + CHUNK_BYTES {
            self.zeroed = true;
            self.blocks.clear();
            return;
        }
        for (_, block, piece) in pieces_in(chunk, extent) {
            if !piece.is_whole() {
                let count = piece.data.len() / SECTOR;
                let sectors = std::iter::repeat_n(Bytes::from_static(&ZEROES), count);
                self.put(block, piece.within / SECTOR, sectors);
            } else if self.zeroed {
                self.blocks.remove(&block);
            } else {
                self.blocks.insert(block, BlockOverlay::Zero);
            }
        }
    }

    /// Overwrites sectors of a block, starting at sector `first`.
    fn put(&mut self, block: u16, first: usize, sectors: impl Iterator<Item = Bytes>) {
        let mut all: Sectors = Box::default();
        for (slot, sector) in all[first..].iter_mut().zip(sectors) {
            *slot = Some(sector);
        }
        let merged = match (self.blocks.remove(&block), self.zeroed) {
            (Some(BlockOverlay::Whole(below, _)), _) => merge(&all, Some(&below)),
            (Some(BlockOverlay::Zero), _) | (None, true) => merge(&all, None),
            (Some(BlockOverlay::Partial(below)), _) => {
                fill(&mut all, &below);
                if all.iter().all(Option::is_some) {
                    merge(&all, None)
                } else {
                    BlockOverlay::Partial(all)
                }
            }
            (None, false) => BlockOverlay::Partial(all),
        };
        self.blocks.insert(block, merged);
    }
}

fn pieces_in(chunk: u32, extent: Extent) -> impl Iterator<Item = (usize, u16, Piece)> {
    let blocks = CHUNK_BLOCKS as u32;
    let skip = (chunk * blocks).saturating_sub(extent.blocks().start) as usize;
    let in_chunk = move |piece: &Piece| piece.block / blocks == chunk;
    extent
        .pieces()
        .enumerate()
        .skip(skip)
        .take_while(move |(_, piece)| in_chunk(piece))
        .map(move |(i, piece)| (i, (piece.block % blocks) as u16, piece))
}

fn fill(above: &mut Sectors, below: &Sectors) {
    for (slot, sector) in above.iter_mut().zip(below.iter()) {
        if slot.is_none() {
            slot.clone_from(sector);
        }
    }
}

/// Whether every present sector is all zeroes.
fn are_zeroes(sectors: &Sectors) -> bool {
    sectors.iter().flatten().all(|sector| sector[..] == ZEROES)
}

/// Builds a full block by patching `sectors` over `below`, or over zeroes.
fn merge(sectors: &Sectors, below: Option<&Bytes>) -> BlockOverlay {
    if below.is_none() && are_zeroes(sectors) {
        return BlockOverlay::Zero;
    }
    let mut data = below.map_or_else(|| vec![0; BLOCK], |b| b.to_vec());
    patch(&mut data, sectors);
    let sum = checksum::sum(&data);
    BlockOverlay::Whole(data.into(), sum)
}

/// Puts sectors over a block.
pub(crate) fn patch(block: &mut [u8], sectors: &Sectors) {
    for (to, sector) in block.chunks_exact_mut(SECTOR).zip(sectors.iter()) {
        if let Some(sector) = sector {
            to.copy_from_slice(sector);
        }
    }
}

/// Looks up a block in a chunk's overlays, given newest first.
pub(crate) fn look(layers: [Option<&ChunkOverlay>; 2], block: u16) -> Look {
    let mut above: Option<Sectors> = None;
    for layer in layers.into_iter().flatten() {
        match (layer.blocks.get(&block), layer.zeroed) {
            (Some(BlockOverlay::Whole(data, sum)), _) => {
                return known(above, Some(data), Some(*sum));
            }
            (Some(BlockOverlay::Zero), _) | (None, true) => return known(above, None, None),
            (Some(BlockOverlay::Partial(sectors)), _) => match &mut above {
                Some(above) => fill(above, sectors),
                None => above = Some(sectors.clone()),
            },
            (None, false) => {}
        }
    }
    Look::Below(above)
}

fn known(above: Option<Sectors>, below: Option<&Bytes>, sum: Option<u64>) -> Look {
    match (above, below) {
        (None, Some(data)) => Look::Known(data.clone(), sum),
        (None, None) => Look::Zero,
        (Some(sectors), below) => match merge(&sectors, below) {
            BlockOverlay::Whole(data, sum) => Look::Known(data, Some(sum)),
            BlockOverlay::Zero => Look::Zero,
            BlockOverlay::Partial(_) => unreachable!("merging never yields a partial block"),
        },
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidewater_proto::ids::{Epoch, Position, Token};

    use super::*;

    const SPAN: usize = 2 * CHUNK_BYTES as usize;

    #[derive(Clone, Debug)]
    enum Op {
        Write { sector: u64, sectors: u64, byte: u8 },
        Zero { sector: u64, sectors: u64 },
        Freeze,
    }

    fn ops() -> impl Strategy<Value = Vec<Op>> {
        let near = 2032..2064_u64; // around the border of two chunks
        let at = prop_oneof![near.clone(), 0..4096_u64];
        let op = prop_oneof![
            (at.clone(), 1..40_u64, 1..255_u8).prop_map(|(sector, sectors, byte)| Op::Write {
                sector,
                sectors,
                byte
            }),
            (near, 1..24_u64).prop_map(|(sector, sectors)| Op::Zero { sector, sectors }),
            (0..2048_u64, 2048..4096_u64)
                .prop_map(|(sector, sectors)| Op::Zero { sector, sectors }),
            Just(Op::Freeze),
        ];
        prop::collection::vec(op, 1..30)
    }

    fn entry(sequence: u64, change: Change<Payload>) -> Entry<Payload> {
        let position = Position { epoch: Epoch(1), sequence: Sequence(sequence) };
        Entry { position, token: Token(1), op: None, lowest_open: 0, change }
    }

    fn read(layers: [&Generation; 2], model: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(SPAN);
        for block in 0..2 * CHUNK_BLOCKS as u32 {
            let chunk = block / CHUNK_BLOCKS as u32;
            let layers = layers.map(|g| g.chunk(ReplicaId(1), chunk));
            match look(layers, (block % CHUNK_BLOCKS as u32) as u16) {
                Look::Known(data, sum) => {
                    assert_eq!(sum, Some(checksum::sum(&data)), "block {block}");
                    out.extend_from_slice(&data);
                }
                Look::Zero => out.extend([0; BLOCK]),
                Look::Below(sectors) => {
                    let at = block as usize * BLOCK;
                    let mut below = model[at..at + BLOCK].to_vec();
                    if let Some(sectors) = sectors {
                        patch(&mut below, &sectors);
                    }
                    out.extend(below);
                }
            }
        }
        out
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// Two generations over a disk of 0xff read like a flat array.
        #[test]
        fn overlay_generations_over_a_disk_match_an_array_model(ops in ops()) {
            let disk = vec![0xff; SPAN];
            let mut model = disk.clone();
            let [mut active, mut frozen] = [Generation::default(), Generation::default()];
            let mut froze = false;
            for (sequence, op) in (1..).zip(ops) {
                let range = |sector: u64, sectors: u64| {
                    let sectors = sectors.min(4096 - sector);
                    Extent::new(sector * 512, sectors * 512, SPAN as u64).expect("in range")
                };
                match op {
                    Op::Write { sector, sectors, byte } => {
                        let extent = range(sector, sectors);
                        let bytes = vec![byte; extent.len() as usize];
                        model[extent.offset() as usize..extent.end() as usize].copy_from_slice(&bytes);
                        let data = Payload::new(extent, bytes.into());
                        let entry = entry(sequence, Change::Write { extent, data });
                        active.apply(ReplicaId(1), &entry, |_| true);
                    }
                    Op::Zero { sector, sectors } => {
                        let extent = range(sector, sectors);
                        model[extent.offset() as usize..extent.end() as usize].fill(0);
                        let entry = entry(sequence, Change::Zero { extent, discard: true });
                        active.apply(ReplicaId(1), &entry, |_| true);
                    }
                    Op::Freeze if !froze => {
                        frozen = std::mem::take(&mut active);
                        froze = true;
                    }
                    Op::Freeze => {}
                }
            }
            prop_assert!(read([&active, &frozen], &disk) == model);
        }
    }

    #[test]
    fn zeroing_a_whole_segment_lists_no_block() {
        let mut generation = Generation::default();
        let extent = Extent::new(0, 1 << 30, 1 << 30).expect("valid");
        generation.apply(ReplicaId(1), &entry(1, Change::Zero { extent, discard: true }), |_| true);
        assert_eq!(generation.iter().count(), 1024);
        assert!(generation.iter().all(|(_, _, over)| over.zeroed && over.blocks.is_empty()));
    }
}
