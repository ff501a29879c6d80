//! The inherited map: which blocks of a clone's segment are still read from the parent snapshot.

use std::{
    collections::BTreeMap,
    fmt,
    ops::{BitAnd, BitOr, Range, Sub},
};

use crate::{
    entry::Change,
    erasure::ChunkSet,
    geometry::{CHUNK_BLOCKS, Extent},
};

const BLOCKS: u32 = CHUNK_BLOCKS as u32;
const WORDS: usize = CHUNK_BLOCKS / 64;
/// Encoded size of a partly inherited chunk: its number and its blocks.
const PARTIAL_BYTES: usize = 2 + BlockSet::BYTES;

/// A set of the blocks of one chunk, numbered within that chunk.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct BlockSet([u64; WORDS]);

impl BlockSet {
    /// The empty set.
    pub const NONE: Self = Self([0; WORDS]);
    /// Every block of the chunk.
    pub const ALL: Self = Self([u64::MAX; WORDS]);
    /// Length of [`to_bytes`](Self::to_bytes).
    pub const BYTES: usize = WORDS * 8;

    /// The blocks of `chunk` that lie in `blocks`, which are numbered within the segment.
    pub fn within(chunk: u32, blocks: Range<u32>) -> Self {
        let below = |end: u32, word: usize| {
            let bits = end.saturating_sub(chunk * BLOCKS + 64 * word as u32);
            1_u64.checked_shl(bits).map_or(u64::MAX, |bit| bit - 1)
        };
        Self(std::array::from_fn(|word| below(blocks.end, word) & !below(blocks.start, word)))
    }

    /// Whether the set has `block`, which may be out of range.
    pub fn contains(self, block: u32) -> bool {
        self.0.get(block as usize / 64).is_some_and(|word| word >> (block % 64) & 1 == 1)
    }

    /// Adds a block.
    ///
    /// # Panics
    ///
    /// If the block is beyond the end of a chunk.
    pub fn insert(&mut self, block: u32) {
        self.0[block as usize / 64] |= 1 << (block % 64);
    }

    /// Number of blocks.
    pub fn len(self) -> u32 {
        self.0.iter().map(|word| word.count_ones()).sum()
    }

    /// Whether the set has no block.
    pub fn is_empty(self) -> bool {
        self == Self::NONE
    }

    /// Whether the set has some blocks of the chunk, but not all.
    pub fn is_partial(self) -> bool {
        self != Self::NONE && self != Self::ALL
    }

    fn first(self) -> Option<u32> {
        let word = self.0.iter().position(|&word| word != 0)?;
        Some(64 * word as u32 + self.0[word].trailing_zeros())
    }

    /// Returns the maximal runs of consecutive blocks, in ascending order.
    pub fn runs(mut self) -> impl Iterator<Item = Range<u32>> {
        std::iter::from_fn(move || {
            let start = self.first()?;
            let end = (Self::within(0, start..BLOCKS) - self).first().unwrap_or(BLOCKS);
            self = self - Self::within(0, start..end);
            Some(start..end)
        })
    }

    /// Returns the bitmap, in which block i is bit i % 8 of byte i / 8.
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        std::array::from_fn(|byte| (self.0[byte / 8] >> (byte % 8 * 8)) as u8)
    }

    /// Decodes the result of [`to_bytes`](Self::to_bytes).
    pub fn from_bytes(bytes: &[u8; Self::BYTES]) -> Self {
        Self(std::array::from_fn(|word| u64::from_le_bytes(bytes.as_chunks().0[word])))
    }
}

impl BitAnd for BlockSet {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] & other.0[word]))
    }
}

impl BitOr for BlockSet {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] | other.0[word]))
    }
}

impl Sub for BlockSet {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] & !other.0[word]))
    }
}

impl FromIterator<u32> for BlockSet {
    fn from_iter<I: IntoIterator<Item = u32>>(blocks: I) -> Self {
        let mut set = Self::NONE;
        for block in blocks {
            set.insert(block);
        }
        set
    }
}

impl fmt::Debug for BlockSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.runs()).finish()
    }
}

/// Copies the `blocks` of its chunk from `source` to `target`, which both hold the bytes of `extent`.
pub fn copy_blocks(extent: Extent, blocks: BlockSet, source: &[u8], target: &mut [u8]) {
    for piece in extent.pieces().filter(|piece| blocks.contains(piece.block % BLOCKS)) {
        target[piece.data.clone()].copy_from_slice(&source[piece.data]);
    }
}

/// The inherited blocks of a segment, as derived from its log. The default stands for a segment whose log has had no
/// [`Change::Inherit`]. Such a segment is not a clone's, or its version table lists the inherited chunks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct InheritedMap(Option<Box<Installed>>);

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Installed {
    whole: ChunkSet,
    /// No chunk here is in `whole`, and no set is empty or full. Equal maps therefore have equal encodings.
    partial: BTreeMap<u32, BlockSet>,
}

impl InheritedMap {
    /// A map in which exactly these chunks are inherited.
    pub fn of(whole: ChunkSet) -> Self {
        Self(Some(Box::new(Installed { whole, partial: BTreeMap::new() })))
    }

    /// Whether the map, and not the version table, decides what is inherited.
    pub fn is_installed(&self) -> bool {
        self.0.is_some()
    }

    /// Whether the map has no block.
    pub fn is_empty(&self) -> bool {
        self.0.as_ref().is_none_or(|map| map.whole.is_empty() && map.partial.is_empty())
    }

    /// The inherited blocks of `chunk`.
    pub fn blocks(&self, chunk: u32) -> BlockSet {
        match &self.0 {
            Some(map) if map.whole.contains(chunk) => BlockSet::ALL,
            Some(map) => map.partial.get(&chunk).copied().unwrap_or_default(),
            None => BlockSet::NONE,
        }
    }

    /// Number of chunks that are inherited only in part.
    pub fn partial_chunks(&self) -> usize {
        self.0.as_ref().map_or(0, |map| map.partial.len())
    }

    /// Whether every block that `extent` touches is inherited.
    pub fn covers(&self, extent: Extent) -> bool {
        let own = |chunk| BlockSet::within(chunk, extent.blocks()) - self.blocks(chunk);
        extent.chunks().all(|chunk| own(chunk).is_empty())
    }

    /// Removes the blocks that `extent` touches.
    pub fn remove(&mut self, extent: Extent) {
        let Some(map) = &mut self.0 else { return };
        for chunk in extent.chunks() {
            let before = if map.whole.contains(chunk) {
                BlockSet::ALL
            } else {
                map.partial.remove(&chunk).unwrap_or_default()
            };
            map.whole.remove(chunk);
            let after = before - BlockSet::within(chunk, extent.blocks());
            if !after.is_empty() {
                map.partial.insert(chunk, after);
            }
        }
    }

    /// Applies the next entry of the log.
    pub fn apply<P>(&mut self, change: &Change<P>) {
        match change {
            Change::Inherit { chunks } => *self = Self::of(**chunks),
            Change::Write { extent, .. } | Change::Zero { extent, .. } => self.remove(*extent),
            Change::Activate | Change::Code { .. } | Change::Copy { .. } => {}
        }
    }

    /// Encodes the bitmap of the entirely inherited chunks, and then each partly inherited chunk as a little-endian
    /// `u16` and a bitmap of its blocks. A map that is not installed has no bytes.
    pub fn encode(&self) -> Vec<u8> {
        let Some(map) = &self.0 else { return Vec::new() };
        let mut bytes = map.whole.to_bytes();
        bytes.resize(ChunkSet::BYTES, 0);
        for (&chunk, blocks) in &map.partial {
            bytes.extend((chunk as u16).to_le_bytes());
            bytes.extend(blocks.to_bytes());
        }
        bytes
    }

    /// Decodes a map. Returns `None` unless the bytes are what [`encode`](Self::encode) produces.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() {
            return Some(Self::default());
        }
        let (whole, partial) = bytes.split_at_checked(ChunkSet::BYTES)?;
        let (chunks, []) = partial.as_chunks::<PARTIAL_BYTES>() else { return None };
        let mut map = Installed { whole: ChunkSet::from_bytes(whole)?, partial: BTreeMap::new() };
        for [low, high, blocks @ ..] in chunks {
            let chunk = u32::from(u16::from_le_bytes([*low, *high]));
            let blocks = BlockSet::from_bytes(blocks);
            let is_next = map.partial.last_key_value().is_none_or(|(&last, _)| last < chunk);
            let is_free = chunk < ChunkSet::CAPACITY && !map.whole.contains(chunk);
            if !(is_next && is_free && blocks.is_partial()) {
                return None;
            }
            map.partial.insert(chunk, blocks);
        }
        Some(Self(Some(Box::new(map))))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_map_follows_a_model_and_survives_encoding() {
        let mut state = 0x9e37_79b9_7f4a_7c15_u64;
        let mut random = move |bound: u32| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) as u32 % bound
        };
        let mut map = InheritedMap::default();
        let mut model = BTreeSet::new();
        for step in 0..400 {
            let longest = if random(8) == 0 { 2 * BLOCKS } else { 70 };
            let first = 1_018 * BLOCKS + random(4 * BLOCKS);
            let count = 1 + random(longest);
            let extent = Extent::of_blocks(first..first + count);
            assert_eq!(map.covers(extent), extent.blocks().all(|b| model.contains(&b)), "{step}");
            if step % 40 == 1 {
                let chunks: ChunkSet = (1_018..1_024).filter(|_| random(4) > 0).collect();
                model = chunks.iter().flat_map(|c| c * BLOCKS..(c + 1) * BLOCKS).collect();
                map.apply(&Change::<()>::Inherit { chunks: Box::new(chunks) });
            } else {
                model.retain(|block| !extent.blocks().contains(block));
                map.apply(&Change::Write { extent, data: () });
            }
            let of_chunk = |c| map.blocks(c).runs().flatten().map(move |block| c * BLOCKS + block);
            assert!((1_017..1_026).flat_map(of_chunk).eq(model.iter().copied()), "step {step}");
            assert_eq!((map.is_empty(), map.is_installed()), (model.is_empty(), step > 0));
            assert_eq!(InheritedMap::decode(&map.encode()).as_ref(), Some(&map), "step {step}");
        }
    }

    #[test]
    fn malformed_encodings_are_refused() {
        let mut map = InheritedMap::of((0..3).collect());
        map.remove(Extent::of_blocks(2 * BLOCKS - 1..2 * BLOCKS + 1));
        let bytes = map.encode();
        let at = ChunkSet::BYTES;
        assert_eq!((bytes.len(), bytes[0], bytes[at], bytes[at + 33]), (at + 68, 1, 1, 127));
        // Also entirely inherited, out of range, repeated and full.
        for (at, byte) in [(0, 3), (at + 35, 4), (at + 34, 1), (at + 33, 255)] {
            let mut damaged = bytes.clone();
            damaged[at] = byte;
            assert_eq!(InheritedMap::decode(&damaged), None, "byte {at}");
        }
        assert_eq!(InheritedMap::decode(&bytes[1..]), None);
    }
}
