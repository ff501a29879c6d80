//! The blocks that a clone is known to inherit, so that reading them skips the clone's primary. See
//! docs/internals/snapshots.md.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;

use tidewater_proto::{
    erasure::ChunkSet,
    geometry::{CHUNK_BLOCKS, Extent, SEGMENT_BYTES},
    inherited::InheritedMap,
    snapshot::INHERITED_LEASE,
};

use super::absent::{BootTime, HOLDER_PERCENT};
use crate::device::Run;

/// Partly inherited chunks that are remembered, at about 64 bytes each. Further ones count as not inherited.
const PARTIAL_CHUNKS_MAX: usize = 1 << 18;
const LEASE_US: u64 = INHERITED_LEASE.as_micros() as u64 * HOLDER_PERCENT / 100;
/// Pause after a request for a map that is unanswered, or that the cluster does not support.
const ASK_PAUSE_US: u64 = 1_000_000;

struct Segment {
    /// Until the primary has answered, every block that this session has not written.
    inherited: InheritedMap,
    is_known: bool,
    /// Until this time, no other session can write to the segment. Another segment's lease would not prove that, because a
    /// new holder starts without the segments that are cut off.
    leased_until: BootTime,
}

#[derive(Default)]
pub(super) struct InheritedCache {
    segments: BTreeMap<u32, Segment>,
    partial_chunks: usize,
    ask_after: BootTime,
}

impl InheritedCache {
    pub(super) fn is_known(&self, segment: u32) -> bool {
        self.segments.get(&segment).is_some_and(|segment| segment.is_known)
    }

    pub(super) fn covers(&self, segment: u32, extent: Extent) -> bool {
        self.segments.get(&segment).is_some_and(|s| s.is_known && s.inherited.covers(extent))
    }

    pub(super) fn is_leased(&self, segment: u32, now: BootTime) -> bool {
        self.segments.get(&segment).is_some_and(|segment| now < segment.leased_until)
    }

    pub(super) fn needs_renewal(&self, segment: u32, now: BootTime) -> bool {
        !self.is_leased(segment, now + LEASE_US / 2)
    }

    /// Whether the caller may ask for a map now. One request runs at a time, and other reads go to their primaries.
    pub(super) fn begin_asking(&mut self, now: BootTime) -> bool {
        let is_due = now >= self.ask_after;
        if is_due {
            self.ask_after = now + ASK_PAUSE_US;
        }
        is_due
    }

    /// Takes the lease that came with the answer to a request from the time `asked`.
    pub(super) fn renew(&mut self, segment: u32, asked: BootTime) {
        let segment = self.segment(segment);
        segment.leased_until = segment.leased_until.max(asked + LEASE_US);
        self.ask_after = 0;
    }

    /// Takes the map of an entire segment. The writes of this session stay excluded, because it may predate them.
    pub(super) fn learn(&mut self, segment: u32, runs: &[Run]) {
        let mut offset = 0;
        for run in runs {
            if let (false, Ok(own)) = (run.data, Extent::new(offset, run.len, SEGMENT_BYTES)) {
                self.forget(segment, own);
            }
            offset += run.len;
        }
        self.segment(segment).is_known = true;
    }

    /// Must precede every change to the extent.
    pub(super) fn forget(&mut self, segment: u32, mut extent: Extent) {
        if self.partial_chunks >= PARTIAL_CHUNKS_MAX {
            let chunks = extent.chunks();
            let blocks = CHUNK_BLOCKS as u32;
            extent = Extent::of_blocks(chunks.start * blocks..chunks.end * blocks);
        }
        let inherited = &mut self.segment(segment).inherited;
        let before = inherited.partial_chunks();
        inherited.remove(extent);
        let after = inherited.partial_chunks();
        self.partial_chunks = self.partial_chunks + after - before;
    }

    fn segment(&mut self, segment: u32) -> &mut Segment {
        self.segments.entry(segment).or_insert_with(|| Segment {
            inherited: InheritedMap::of((0..ChunkSet::CAPACITY).collect()),
            is_known: false,
            leased_until: 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(number: u32) -> Extent {
        Extent::of_blocks(number..number + 1)
    }

    #[test]
    fn a_map_never_restores_a_block_that_the_session_has_written() {
        let mut cache = InheritedCache::default();
        cache.forget(7, block(1));
        assert!(!cache.covers(7, block(0)), "the primary has not answered");
        let run = |blocks: u64, data| Run { len: blocks * 4096, data };
        cache.learn(7, &[run(3, true), run(1, false), run(252, true)]);
        cache.forget(7, Extent::stored(5 * 4096 + 512, 512).unwrap());
        let covered: Vec<_> = (0..7).filter(|&number| cache.covers(7, block(number))).collect();
        assert_eq!(covered, [0, 2, 4, 6]);
        assert!(!cache.covers(8, block(0)));
    }

    #[test]
    fn a_lease_counts_from_its_request_and_is_renewed_by_one_reader() {
        let mut cache = InheritedCache::default();
        assert!(cache.begin_asking(1_000) && !cache.begin_asking(2_000));
        assert!(!cache.is_leased(7, 2_000));
        cache.renew(7, 1_000);
        assert!(!cache.needs_renewal(7, 100_000) && cache.needs_renewal(7, 130_000));
        assert!(cache.is_leased(7, 238_000) && !cache.is_leased(7, 239_000));
        assert!(!cache.is_leased(8, 2_000), "INV-FENCE: a lease covers only its own segment");
        assert!(cache.begin_asking(130_000));
    }

    #[test]
    fn a_full_cache_forgets_entire_chunks() {
        let mut cache = InheritedCache::default();
        for chunk in 0..=PARTIAL_CHUNKS_MAX as u32 {
            cache.forget(chunk / 1_024, block(chunk % 1_024 * 256));
        }
        for segment in [255, 256] {
            cache.learn(segment, &[]);
        }
        assert_eq!(cache.partial_chunks, PARTIAL_CHUNKS_MAX);
        assert!(cache.covers(255, block(1)) && !cache.covers(256, block(1)));
    }
}
