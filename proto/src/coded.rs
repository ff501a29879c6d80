//! The coded map: which chunks of a segment are stored in which erasure-coded base.

use crate::{entry::Change, erasure::ChunkSet, geometry::Extent, ids::BaseId};

/// Encoded size of one base: its id, and one bit for each chunk of the largest segment.
const BASE_BYTES: usize = 8 + ChunkSet::BYTES;

/// The chunks that refer to a base instead of a slot, as derived from a segment's log.
///
/// The bases are sorted by id, none is empty, and no chunk is in two of them. Equal maps therefore have equal
/// encodings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CodedMap(Vec<(BaseId, ChunkSet)>);

impl CodedMap {
    /// Whether no chunk is coded.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The base that stores `chunk`, if the chunk is coded.
    pub fn base_of(&self, chunk: u32) -> Option<BaseId> {
        self.0.iter().find(|(_, chunks)| chunks.contains(chunk)).map(|(base, _)| *base)
    }

    /// Whether `extent` touches a coded chunk.
    pub fn overlaps(&self, extent: Extent) -> bool {
        !self.is_empty() && extent.chunks().any(|chunk| self.base_of(chunk).is_some())
    }

    /// The referenced bases, each with the chunks that refer to it.
    pub fn bases(&self) -> impl Iterator<Item = (BaseId, &ChunkSet)> {
        self.0.iter().map(|(base, chunks)| (*base, chunks))
    }

    /// Number of chunks that refer to `base`.
    pub fn references(&self, base: BaseId) -> u32 {
        self.bases().find(|(id, _)| *id == base).map_or(0, |(_, chunks)| chunks.len())
    }

    /// All coded chunks.
    pub fn chunks(&self) -> ChunkSet {
        self.0.iter().fold(ChunkSet::default(), |all, (_, chunks)| all.union(chunks))
    }

    /// A coded chunk that `extent` covers only in part. It must be thawed before the extent can change.
    pub fn partly_covered(&self, extent: Extent) -> Option<u32> {
        let touched = extent.chunks();
        let whole = extent.whole_chunks();
        let is_coded = |chunk: &u32| self.base_of(*chunk).is_some() && !whole.contains(chunk);
        [touched.start, touched.end - 1].into_iter().find(is_coded)
    }

    /// Applies the next entry of the log.
    pub fn apply<P>(&mut self, change: &Change<P>) {
        if !self.is_empty()
            && let Some(extent) = change.extent()
        {
            for (_, chunks) in &mut self.0 {
                for chunk in extent.whole_chunks() {
                    chunks.remove(chunk);
                }
            }
            self.0.retain(|(_, chunks)| !chunks.is_empty());
        }
        if let Change::Code { extent, base } = change {
            let place = self.0.binary_search_by_key(base, |(id, _)| *id).unwrap_or_else(|place| {
                self.0.insert(place, (*base, ChunkSet::default()));
                place
            });
            for chunk in extent.whole_chunks() {
                self.0[place].1.insert(chunk);
            }
        }
    }

    /// Encodes each base as a little-endian `u64` id and a bitmap, in which chunk i is bit i % 8 of byte i / 8.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.0.len() * BASE_BYTES];
        for ((base, chunks), out) in self.0.iter().zip(bytes.as_chunks_mut::<BASE_BYTES>().0) {
            out[..8].copy_from_slice(&base.0.to_le_bytes());
            let bits = chunks.to_bytes();
            out[8..8 + bits.len()].copy_from_slice(&bits);
        }
        bytes
    }

    /// Decodes a map. Returns `None` unless the bytes are what [`encode`](Self::encode) produces.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (bases, []) = bytes.as_chunks::<BASE_BYTES>() else { return None };
        let mut map = Self::default();
        for encoded in bases {
            let (id, bits) = encoded.split_first_chunk::<8>()?;
            let base = BaseId(u64::from_le_bytes(*id));
            let chunks = ChunkSet::from_bytes(bits)?;
            let is_sorted = map.0.last().is_none_or(|(last, _)| *last < base);
            if chunks.is_empty() || !is_sorted || !map.chunks().intersection(&chunks).is_empty() {
                return None;
            }
            map.0.push((base, chunks));
        }
        Some(map)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::geometry::CHUNK_BYTES;

    fn half_chunks(first: u64, count: u64) -> Extent {
        Extent::stored(first * CHUNK_BYTES / 2, count * CHUNK_BYTES / 2).expect("valid")
    }

    #[test]
    fn the_map_follows_a_model_and_survives_encoding() {
        let mut state = 0x9e37_79b9_7f4a_7c15_u64;
        let mut random = move |bound: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) % bound
        };
        let mut map = CodedMap::default();
        let mut model = BTreeMap::new();
        for step in 0..500 {
            // The last 16 chunks of the segment, or the first of the snapshot area.
            let first = 2_016 + random(28);
            let count = 1 + random(4);
            let change = match random(5) {
                0 | 1 => Change::Code {
                    extent: half_chunks(first & !1, count.next_multiple_of(2)),
                    base: BaseId(random(3)),
                },
                2 => Change::Write { extent: half_chunks(first, count), data: () },
                3 => Change::Zero { extent: half_chunks(first, count), discard: true },
                _ => Change::Zero { extent: half_chunks(2_048, count), discard: true },
            };
            let extent = change.extent().expect("has one");
            let covers = |chunk: &u32| {
                let start = u64::from(*chunk) * CHUNK_BYTES;
                extent.offset() <= start && start + CHUNK_BYTES <= extent.end()
            };
            let partial = extent.chunks().find(|c| !covers(c) && model.contains_key(c));
            assert_eq!(map.partly_covered(extent), partial, "step {step}");
            for chunk in extent.chunks().filter(covers) {
                match change {
                    Change::Code { base, .. } => model.insert(chunk, base),
                    _ => model.remove(&chunk),
                };
            }
            map.apply(&change);
            for chunk in 1_000..1_030 {
                assert_eq!(map.base_of(chunk), model.get(&chunk).copied(), "step {step}");
            }
            assert_eq!(map.is_empty(), model.is_empty());
            assert_eq!(CodedMap::decode(&map.encode()).as_ref(), Some(&map), "step {step}");
        }
    }

    #[test]
    fn malformed_encodings_are_refused() {
        let encode = |base, first| {
            let mut map = CodedMap::default();
            map.apply(&Change::<()>::Code { extent: half_chunks(first, 2), base: BaseId(base) });
            map.encode()
        };
        assert!(CodedMap::decode(&[encode(1, 0), encode(2, 2)].concat()).is_some());
        let unsorted = [encode(2, 0), encode(1, 2)].concat();
        let overlapping = [encode(1, 0), encode(2, 0)].concat();
        for bytes in [unsorted, overlapping, vec![0; BASE_BYTES], encode(1, 0)[1..].to_vec()] {
            assert_eq!(CodedMap::decode(&bytes), None);
        }
    }
}
