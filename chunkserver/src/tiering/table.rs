//! The heat records of a shard, by segment.

use std::collections::BTreeMap;

use super::{
    CHUNK_BYTES,
    heat::{EVACUATE, Heat, Ticks},
};

/// First byte of a segment's encoded records.
const FORMAT: u8 = 1;
/// First byte of an encoding that has the predictor's state, followed by the [`FORMAT`] encoding.
pub(super) const FORMAT_WITH_HISTORY: u8 = 2;
/// First byte of an encoding that has the state of the predictor for pieces, followed by either of the other encodings.
pub(super) const FORMAT_WITH_PIECES: u8 = 3;
/// Chunk, age, accesses, visits and shares, little-endian.
const RECORD_BYTES: usize = 11;

/// A volume id and a segment index.
pub type SegmentKey = (u64, u32);

/// A chunk of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChunkId {
    /// The segment.
    pub segment: SegmentKey,
    /// The chunk's number within the segment.
    pub chunk: u16,
}

impl ChunkId {
    /// The chunk's address in a model of a disk, on which each volume is contiguous.
    pub fn position(self) -> u64 {
        let (volume, index) = self.segment;
        volume << 48 ^ ((u64::from(index) << 30) + u64::from(self.chunk) * CHUNK_BYTES)
    }
}

/// Where a chunk is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    /// The chunk's number within its segment.
    pub chunk: u16,
    /// The tier of its device.
    pub tier: usize,
    /// Whether its device is being drained.
    pub draining: bool,
}

/// The policy's view of the store.
pub trait Placement {
    /// Appends the segment's destaged chunks in order. Returns false if only the policy's own moves have changed their locations.
    fn list(&self, segment: SegmentKey, into: &mut Vec<Location>) -> bool;
    /// Whether a chunk holds data, destaged or not.
    fn holds(&self, chunk: ChunkId) -> bool;
    /// The tier of a destaged chunk.
    fn tier(&self, chunk: ChunkId) -> Option<usize>;
    /// Whether this shard has the segment's primary.
    fn leads(&self, segment: SegmentKey) -> bool;
    /// Whether a promotion has read the chunk into memory, from where reads are served until it ends.
    fn is_buffered(&self, _chunk: ChunkId) -> bool {
        false
    }
    /// Whether a promotion is reading the chunk. A client's read then waits for that operation instead of starting another.
    fn is_being_promoted(&self, _chunk: ChunkId) -> bool {
        false
    }
}

/// Whether a segment's reads count when this replica's chunks compete for the fastest tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Role {
    /// A primary, or a secondary that is kept as warm as one.
    #[default]
    Serving,
    Standby,
}

impl Role {
    /// The heat by which a chunk is ranked.
    pub(super) fn ranked(self, heat: Heat) -> Heat {
        if self == Self::Standby { heat.without_reads() } else { heat }
    }
}

/// One record for each chunk that holds data, sorted by chunk, and the replica's role.
#[derive(Debug, Default)]
pub(super) struct Segment(pub(super) Vec<Heat>, pub(super) Role);

impl Segment {
    pub(super) fn find(&self, chunk: u16) -> Result<usize, usize> {
        self.0.binary_search_by_key(&chunk, |heat| heat.chunk)
    }

    pub(super) fn insert(&mut self, at: usize, heat: Heat) {
        // Grow by an eighth, because the default doubling of a `Vec` would exceed the memory bound.
        if self.0.len() == self.0.capacity() {
            self.0.reserve_exact((self.0.len() / 8).max(1));
        }
        self.0.insert(at, heat);
    }

    /// Matches the records to the `stored` chunks, keeping those of chunks that are only `held` in memory.
    pub(super) fn sync(&mut self, stored: &[Location], held: impl Fn(u16) -> bool, now: Ticks) {
        let mut rest = stored.iter().peekable();
        let mut found = Vec::new();
        let located = |mut heat: Heat, location: &Location| {
            heat.place(Some(location.tier));
            heat.set(EVACUATE, location.draining);
            heat
        };
        let new = |location: &Location| located(Heat::new(location.chunk, None, now), location);
        self.0.retain_mut(|heat| {
            while let Some(location) = rest.next_if(|location| location.chunk < heat.chunk) {
                found.push(new(location));
            }
            if let Some(location) = rest.next_if(|location| location.chunk == heat.chunk) {
                *heat = located(*heat, location);
                return true;
            }
            heat.place(None);
            held(heat.chunk)
        });
        found.extend(rest.map(new));
        if !found.is_empty() {
            self.0.reserve_exact(found.len());
            self.0.append(&mut found);
            self.0.sort_by_key(|heat| heat.chunk);
        }
        self.0.shrink_to(self.0.len() + self.0.len() / 8);
    }

    /// Encodes ages instead of times, because clocks differ between servers and between boots.
    pub(super) fn encode(&self, now: Ticks) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(1 + self.0.len() * RECORD_BYTES);
        bytes.push(FORMAT);
        for heat in &self.0 {
            bytes.extend(heat.chunk.to_le_bytes());
            bytes.extend(now.saturating_sub(heat.last).to_le_bytes());
            bytes.extend(heat.accesses.to_le_bytes());
            bytes.extend(heat.visits.to_le_bytes());
            bytes.push(heat.shares);
        }
        bytes
    }

    /// Merges encoded records of the chunks that are `held`. Heat is advisory, so other formats are ignored.
    pub(super) fn merge(&mut self, bytes: &[u8], held: impl Fn(u16) -> bool, now: Ticks) {
        let [FORMAT, records @ ..] = bytes else { return };
        for record in records.as_chunks::<RECORD_BYTES>().0 {
            let short = |at: usize| u16::from_le_bytes([record[at], record[at + 1]]);
            let age = u32::from(short(2)) | u32::from(short(4)) << 16;
            let mut heat = Heat::new(short(0), None, now.saturating_sub(age));
            heat.accesses = short(6);
            heat.visits = short(8);
            heat.shares = record[10];
            match self.find(heat.chunk) {
                Ok(at) => self.0[at].merge(heat),
                Err(at) if held(heat.chunk) => self.insert(at, heat),
                Err(_) => {}
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Table(pub(super) BTreeMap<SegmentKey, Segment>);

impl Table {
    pub(super) fn get(&self, id: ChunkId) -> Option<Heat> {
        let segment = self.0.get(&id.segment)?;
        Some(segment.0[segment.find(id.chunk).ok()?])
    }

    /// The heat by which a chunk is ranked, and the role of its replica.
    pub(super) fn ranked(&self, id: ChunkId) -> Option<(Heat, Role)> {
        let segment = self.0.get(&id.segment)?;
        Some((segment.1.ranked(segment.0[segment.find(id.chunk).ok()?]), segment.1))
    }

    pub(super) fn get_mut(&mut self, id: ChunkId) -> Option<&mut Heat> {
        let segment = self.0.get_mut(&id.segment)?;
        let at = segment.find(id.chunk).ok()?;
        Some(&mut segment.0[at])
    }

    pub(super) fn set(&mut self, id: ChunkId, flag: u8, on: bool) {
        if let Some(heat) = self.get_mut(id) {
            heat.set(flag, on);
        }
    }

    /// Heap bytes of the records. B-tree nodes may be half empty.
    pub(super) fn memory_bytes(&self) -> usize {
        let records: usize = self.0.values().map(|segment| segment.0.capacity()).sum();
        records * size_of::<Heat>() + 2 * self.0.len() * size_of::<(SegmentKey, Segment)>()
    }
}
