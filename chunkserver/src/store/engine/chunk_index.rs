//! Compact in-memory index of a replica's destaged chunks.

use tidewater_proto::{geometry::SNAPSHOT_AREA, ids::Sequence};

use crate::store::homes::Spread;

/// Chunks of a replica.
pub(super) const CHUNKS: u32 = SNAPSHOT_AREA.end;

/// Minimum number of entries by which the index grows. Larger indexes grow by an eighth.
const GROWTH_MIN: usize = 4;

/// Flag bits of `Entry::changed`: the chunk has data, and its device is known.
const DATA: u64 = 1 << 63;
const PLACED: u64 = 1 << 62;
const SEQUENCE_MAX: u64 = PLACED - 1;

/// In-memory summary of a destaged chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mapped {
    pub(super) changed: Sequence,
    /// Whether the chunk has any written block.
    pub(super) data: bool,
    /// Device that holds the chunk, if known.
    pub(super) device: Option<u16>,
}

/// A chunk number and its [`Mapped`], packed into 12 bytes because each TiB needs a million entries.
#[derive(Clone, Copy, Debug)]
#[repr(C, packed(4))]
struct Entry {
    /// From the top: 2 flag bits, 62 bits of sequence.
    changed: u64,
    /// From the top: 16 bits of chunk number, 16 bits of device id.
    rest: u32,
}

const _: () = assert!(size_of::<Entry>() == 12 && CHUNKS <= 1 << 16);

impl Entry {
    fn new(chunk: u32, mapped: Mapped) -> Self {
        assert!(chunk < CHUNKS, "chunk {chunk} lies outside of a segment");
        let data = if mapped.data { DATA } else { 0 };
        let placed = if mapped.device.is_some() { PLACED } else { 0 };
        let rest = chunk << 16 | u32::from(mapped.device.unwrap_or(0));
        Self { changed: data | placed | mapped.changed.0.min(SEQUENCE_MAX), rest }
    }

    fn chunk(self) -> u32 {
        self.rest >> 16
    }

    fn mapped(self) -> Mapped {
        let device = (self.changed & PLACED != 0).then_some(self.rest as u16);
        let changed = Sequence(self.changed & SEQUENCE_MAX);
        Mapped { changed, data: self.changed & DATA != 0, device }
    }
}

/// Words in a bitmap of the chunks below the snapshot area.
const WORDS: usize = SNAPSHOT_AREA.start as usize / 64;

/// Computes the position of a chunk below the snapshot area in the sorted index. The indexes of a large server exceed
/// the processor's caches, so each step of a binary search would wait for memory.
#[derive(Clone, Debug, Default)]
struct Ranks {
    present: [u64; WORDS],
    /// Number of chunks in all earlier words of `present`.
    before: [u16; WORDS],
}

impl Ranks {
    /// Adds an absent chunk, or removes a present one.
    fn toggle(&mut self, chunk: u32) {
        let index = chunk as usize / 64;
        let bit = 1 << (chunk % 64);
        let Some(word) = self.present.get_mut(index) else { return };
        *word ^= bit;
        for count in &mut self.before[index + 1..] {
            *count = if *word & bit == 0 { *count - 1 } else { *count + 1 };
        }
    }

    /// Returns the result of a binary search for `chunk`, or `None` in the snapshot area.
    fn find(&self, chunk: u32) -> Option<Result<usize, usize>> {
        let index = chunk as usize / 64;
        let bit = 1 << (chunk % 64);
        let word = self.present.get(index)?;
        let at = usize::from(self.before[index]) + (word & (bit - 1)).count_ones() as usize;
        Some(if word & bit == 0 { Err(at) } else { Ok(at) })
    }
}

/// Index of one replica's destaged chunks.
#[derive(Clone, Debug, Default)]
pub(super) struct ChunkIndex {
    /// Sorted by chunk number.
    all: Vec<Entry>,
    ranks: Ranks,
    /// Number of chunks that hold data.
    pub(super) stored: u64,
}

impl ChunkIndex {
    pub(super) fn insert(&mut self, chunk: u32, mapped: Mapped) {
        let entry = Entry::new(chunk, mapped);
        self.stored += u64::from(mapped.data);
        match self.find(chunk) {
            Ok(at) => {
                self.stored -= u64::from(self.all[at].mapped().data);
                self.all[at] = entry;
            }
            Err(at) => {
                if self.all.len() == self.all.capacity() {
                    self.all.reserve_exact(GROWTH_MIN.max(self.all.len() / 8));
                }
                self.all.insert(at, entry);
                self.ranks.toggle(chunk);
            }
        }
    }

    pub(super) fn remove(&mut self, chunk: u32) {
        if let Ok(at) = self.find(chunk) {
            self.stored -= u64::from(self.all.remove(at).mapped().data);
            self.ranks.toggle(chunk);
        }
    }

    pub(super) fn get(&self, chunk: u32) -> Option<Mapped> {
        self.find(chunk).ok().map(|at| self.all[at].mapped())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, Mapped)> + '_ {
        self.starting_at(0)
    }

    pub(super) fn spread(&self) -> Spread {
        let mut spread = Spread::new();
        for run in self.all.chunk_by(|a, b| a.mapped().device == b.mapped().device) {
            if let Some(device) = run[0].mapped().device {
                *spread.entry(device).or_default() += run.len() as u64;
            }
        }
        spread
    }

    /// Iterates over the chunks numbered `chunk` or higher.
    pub(super) fn starting_at(&self, chunk: u32) -> impl Iterator<Item = (u32, Mapped)> + '_ {
        let at = self.find(chunk).unwrap_or_else(|at| at);
        self.all[at..].iter().map(|entry| (entry.chunk(), entry.mapped()))
    }

    /// Returns the index of `chunk`, or its insertion point.
    fn find(&self, chunk: u32) -> Result<usize, usize> {
        let search = || self.all.binary_search_by_key(&chunk, |entry| entry.chunk());
        self.ranks.find(chunk).unwrap_or_else(search)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn mapped() -> impl Strategy<Value = Mapped> {
        let parts = (0..=SEQUENCE_MAX, any::<bool>(), any::<Option<u16>>());
        parts.prop_map(|(at, data, device)| Mapped { changed: Sequence(at), data, device })
    }

    /// The narrow ranges make chunks repeat, around the ends of the bitmap's first and last words.
    fn chunk() -> impl Strategy<Value = u32> {
        let end = SNAPSHOT_AREA.start;
        prop_oneof![60..68_u32, end - 4..end + 4, 0..end, 0..CHUNKS]
    }

    proptest! {
        #[test]
        fn the_chunk_index_matches_a_btree_map(changes in vec((chunk(), proptest::option::of(mapped())), 0..200)) {
            let (mut chunks, mut model) = (ChunkIndex::default(), BTreeMap::new());
            for (chunk, change) in changes {
                if let Some(mapped) = change {
                    chunks.insert(chunk, mapped);
                    model.insert(chunk, mapped);
                } else {
                    chunks.remove(chunk);
                    model.remove(&chunk);
                }
                prop_assert_eq!(chunks.get(chunk), model.get(&chunk).copied());
                let rest = model.range(chunk..).map(|(&chunk, &mapped)| (chunk, mapped));
                prop_assert!(chunks.starting_at(chunk).eq(rest));
                let stored = model.values().filter(|mapped| mapped.data).count();
                prop_assert_eq!(chunks.stored, stored as u64);
            }
        }
    }
}
