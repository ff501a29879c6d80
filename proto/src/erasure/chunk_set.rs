//! A set of the chunks of one segment.

use std::{fmt, ops::Range};

use serde::{Deserialize, Serialize};

use crate::geometry::SNAPSHOT_AREA;

const WORDS: usize = ChunkSet::CAPACITY as usize / 64;

/// A bitmap of chunk indices below [`CAPACITY`](Self::CAPACITY). Serde represents it as its runs.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "Vec<(u32, u32)>", try_from = "Vec<(u32, u32)>")]
pub struct ChunkSet([u64; WORDS]);

impl ChunkSet {
    /// Number of chunks in the largest segment.
    pub const CAPACITY: u32 = SNAPSHOT_AREA.start;
    /// Greatest length of [`to_bytes`](Self::to_bytes).
    pub const BYTES: usize = WORDS * 8;

    /// Whether the set has `chunk`, which may be out of range.
    pub fn contains(&self, chunk: u32) -> bool {
        self.0.get(chunk as usize / 64).is_some_and(|word| word >> (chunk % 64) & 1 == 1)
    }

    /// Adds a chunk.
    ///
    /// # Panics
    ///
    /// If the chunk is in the snapshot area.
    pub fn insert(&mut self, chunk: u32) {
        self.0[chunk as usize / 64] |= 1 << (chunk % 64);
    }

    /// Removes a chunk, which may be out of range.
    pub fn remove(&mut self, chunk: u32) {
        if let Some(word) = self.0.get_mut(chunk as usize / 64) {
            *word &= !(1 << (chunk % 64));
        }
    }

    /// Number of chunks.
    pub fn len(&self) -> u32 {
        self.0.iter().map(|word| word.count_ones()).sum()
    }

    /// Whether the set has no chunk.
    pub fn is_empty(&self) -> bool {
        self.0 == [0; WORDS]
    }

    /// Returns the number of lower chunks in the set, if the set has `chunk`.
    pub fn rank(&self, chunk: u32) -> Option<u32> {
        self.contains(chunk).then(|| {
            let word = chunk as usize / 64;
            let before: u32 = self.0[..word].iter().map(|word| word.count_ones()).sum();
            before + (self.0[word] & ((1 << (chunk % 64)) - 1)).count_ones()
        })
    }

    /// Returns the chunks in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> + use<> {
        let set = *self;
        (0..Self::CAPACITY).filter(move |&chunk| set.contains(chunk))
    }

    /// Returns the maximal runs of consecutive chunks, in ascending order.
    pub fn runs(&self) -> Vec<Range<u32>> {
        let mut runs: Vec<Range<u32>> = Vec::new();
        for chunk in self.iter() {
            match runs.last_mut() {
                Some(run) if run.end == chunk => run.end += 1,
                _ => runs.push(chunk..chunk + 1),
            }
        }
        runs
    }

    /// The chunks that are in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        Self(std::array::from_fn(|i| self.0[i] | other.0[i]))
    }

    /// The chunks that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        Self(std::array::from_fn(|i| self.0[i] & other.0[i]))
    }

    /// The chunks that `other` lacks.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        Self(std::array::from_fn(|i| self.0[i] & !other.0[i]))
    }

    /// Returns the little-endian bitmap without trailing zero bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes: Vec<u8> = self.0.iter().flat_map(|word| word.to_le_bytes()).collect();
        bytes.truncate(bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1));
        bytes
    }

    /// Decodes a little-endian bitmap of at most [`BYTES`](Self::BYTES) bytes.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut set = Self::default();
        for (at, &byte) in bytes.iter().enumerate() {
            *set.0.get_mut(at / 8)? |= u64::from(byte) << (at % 8 * 8);
        }
        Some(set)
    }
}

impl FromIterator<u32> for ChunkSet {
    fn from_iter<I: IntoIterator<Item = u32>>(chunks: I) -> Self {
        let mut set = Self::default();
        for chunk in chunks {
            set.insert(chunk);
        }
        set
    }
}

impl fmt::Debug for ChunkSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.runs()).finish()
    }
}

impl From<ChunkSet> for Vec<(u32, u32)> {
    fn from(set: ChunkSet) -> Self {
        set.runs().into_iter().map(|run| (run.start, run.end)).collect()
    }
}

impl TryFrom<Vec<(u32, u32)>> for ChunkSet {
    type Error = &'static str;

    fn try_from(runs: Vec<(u32, u32)>) -> Result<Self, Self::Error> {
        if runs.iter().any(|&(_, end)| end > Self::CAPACITY) {
            return Err("a run of chunks exceeds the largest segment");
        }
        Ok(runs.into_iter().flat_map(|(start, end)| start..end).collect())
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::btree_set, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn a_chunk_set_matches_a_sorted_set(chunks in btree_set(0..ChunkSet::CAPACITY, 0..200)) {
            let set: ChunkSet = chunks.iter().copied().collect();
            prop_assert!(set.iter().eq(chunks.iter().copied()));
            prop_assert_eq!(set.len() as usize, chunks.len());
            for (rank, &chunk) in chunks.iter().enumerate() {
                prop_assert_eq!(set.rank(chunk), Some(rank as u32));
            }
            prop_assert_eq!(set.rank(ChunkSet::CAPACITY), None);
            prop_assert_eq!(ChunkSet::from_bytes(&set.to_bytes()), Some(set));
            prop_assert_eq!(ChunkSet::try_from(Vec::<(u32, u32)>::from(set)), Ok(set));
        }
    }

    #[test]
    fn an_oversized_chunk_set_is_refused() {
        assert_eq!(ChunkSet::from_bytes(&[1; ChunkSet::BYTES + 1]), None);
        assert!(ChunkSet::try_from(vec![(0, ChunkSet::CAPACITY + 1)]).is_err());
    }
}
