//! The locations that a session knows in one segment, as a pure state machine.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
};

use bytes::Bytes;
use tidewater_proto::{
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES, Extent},
    inherited::BlockSet,
    locations::{CHUNKS_MAX, LEASE, READS_MAX, slot_offset},
    rpc,
};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::session::absent::{BootTime, HOLDER_PERCENT};

pub(super) const LEASE_US: u64 = LEASE.as_micros() as u64 * HOLDER_PERCENT / 100;
/// The session asks for a chunk's location only at its second miss, so that a single pass over whole chunks, such as a
/// backup, asks for none.
const FIRST_MISSES: u8 = 2;
/// Further misses after which a located chunk is located again, because its written blocks may have been destaged. A
/// chunk that got no location is asked for sooner, whenever its misses have doubled.
const REPEAT_MISSES: u8 = 32;
/// After the first misses, a read counts as one more miss for each this many blocks. A large miss costs more than a request.
const MISS_BLOCKS: usize = 8;
/// This many unreported reads trigger a request before the next renewal is due. The shard counts them all in one turn.
const REPORT_READS: usize = 512;
const SUM_BYTES: usize = size_of::<u64>();

struct Location {
    stored_chunk: u32,
    device: u32,
    slot: u32,
    blocks: BlockSet,
    sums: Bytes,
    /// Whether the chunk was read since the last sweep.
    is_used: bool,
    _memory: SemaphorePermit<'static>,
}

struct Lease {
    releases: u64,
    until: BootTime,
    is_shared: bool,
    share: Option<rpc::ReadShare>,
}

/// The instructions for one direct read.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ReadPlan {
    pub(super) device: u32,
    /// The offset of the read's first block in the slot file.
    pub(super) offset: u64,
    /// The checksums of the whole blocks that the read touches.
    pub(super) sums: Bytes,
    /// The read is void unless it ends before this time. A renewal does not extend it, since it may revoke the location.
    pub(super) until: BootTime,
    pub(super) is_shared: bool,
    pub(super) share: Option<rpc::ReadShare>,
    /// The range in the replica, which receives the read's heat.
    pub(super) stored: Extent,
}

pub(super) struct Locations {
    snapshot: u64,
    /// Has one permit for each chunk that the process may still remember.
    memory: &'static Semaphore,
    source: Option<rpc::LeaseSource>,
    leases: BTreeMap<u32, Lease>,
    chunks: BTreeMap<u32, Location>,
    /// The miss counter of each chunk.
    misses: Vec<u8>,
    wanted: BTreeSet<u32>,
    /// The chunks of the open request, each with the blocks that have had no change in flight since it was sent.
    asking: BTreeMap<u32, BlockSet>,
    asked_at: BootTime,
    unreported: Vec<rpc::DirectRead>,
}

impl Locations {
    pub(super) fn new(snapshot: u64, memory: &'static Semaphore) -> Self {
        Self {
            snapshot,
            memory,
            source: None,
            leases: BTreeMap::new(),
            chunks: BTreeMap::new(),
            misses: Vec::new(),
            wanted: BTreeSet::new(),
            asking: BTreeMap::new(),
            asked_at: 0,
            unreported: Vec::new(),
        }
    }

    /// Plans a read within one chunk, or counts a miss.
    pub(super) fn plan(&mut self, extent: Extent, now: BootTime) -> Option<ReadPlan> {
        let number = extent.chunks().start;
        let needed = BlockSet::within(number, extent.blocks());
        let known = self.chunks.get_mut(&number).filter(|chunk| (needed - chunk.blocks).is_empty());
        let Some(chunk) = known else {
            self.miss(number, extent.blocks().len());
            return None;
        };
        let lease = self.leases.get(&chunk.device).filter(|lease| now < lease.until)?;
        // Reads that could not be reported would escape the accounting.
        if self.unreported.len() >= READS_MAX {
            return None;
        }
        chunk.is_used = true;
        let first = extent.blocks().start as usize % CHUNK_BLOCKS;
        let stored_at = u64::from(chunk.stored_chunk) * CHUNK_BYTES + extent.offset() % CHUNK_BYTES;
        Some(ReadPlan {
            device: chunk.device,
            offset: slot_offset(chunk.slot) + first as u64 * BLOCK_BYTES,
            sums: chunk.sums.slice(first * SUM_BYTES..(first + extent.blocks().len()) * SUM_BYTES),
            until: lease.until,
            is_shared: lease.is_shared,
            share: lease.share,
            stored: Extent::stored(stored_at, extent.len()).ok()?,
        })
    }

    fn miss(&mut self, chunk: u32, blocks: usize) {
        let has_memory = self.memory.available_permits() > 0 || self.chunks.contains_key(&chunk);
        if !has_memory || self.wanted.len() == CHUNKS_MAX {
            return;
        }
        self.misses.resize(self.misses.len().max(chunk as usize + 1), 0);
        let misses = &mut self.misses[chunk as usize];
        let due = (*misses + 1).next_power_of_two().max(FIRST_MISSES);
        *misses += if *misses < FIRST_MISSES { 1 } else { 1 + (blocks / MISS_BLOCKS) as u8 };
        if *misses >= due {
            *misses = (*misses).min(REPEAT_MISSES);
            self.wanted.insert(chunk);
        }
    }

    pub(super) fn count_read(&mut self, plan: &ReadPlan, micros: u32) {
        let offset = plan.stored.packed_offset();
        self.unreported.push(rpc::DirectRead { offset, bytes: plan.stored.len() as u32, micros });
    }

    /// Forgets the locations of the extent's blocks. Must be called before every change to the extent.
    pub(super) fn forget(&mut self, extent: Extent) {
        let known = self.chunks.range_mut(extent.chunks()).map(|(n, chunk)| (n, &mut chunk.blocks));
        for (&number, blocks) in known.chain(self.asking.range_mut(extent.chunks())) {
            *blocks = *blocks - BlockSet::within(number, extent.blocks());
        }
    }

    /// Whether a request should be sent before the next renewal.
    pub(super) fn has_full_request(&self) -> bool {
        self.wanted.len() >= CHUNKS_MAX / 2 || self.unreported.len() >= REPORT_READS
    }

    /// Whether a request would have any effect.
    pub(super) fn has_work(&self) -> bool {
        self.has_unreported() || !self.wanted.is_empty() || !self.chunks.is_empty()
    }

    pub(super) fn has_unreported(&self) -> bool {
        !self.unreported.is_empty()
    }

    /// Starts a request. The primary may answer it before it has sequenced the session's changes that are `in_flight`.
    pub(super) fn ask(&mut self, now: BootTime, in_flight: &[Extent]) -> rpc::LocateRequest {
        self.asked_at = now;
        self.asking = take(&mut self.wanted).into_iter().map(|n| (n, BlockSet::ALL)).collect();
        for &extent in in_flight {
            self.forget(extent);
        }
        let known = |(&device, lease): (&u32, &Lease)| rpc::KnownReleases {
            device,
            releases: lease.releases,
        };
        let reported = self.unreported.len().min(READS_MAX);
        rpc::LocateRequest {
            snapshot: self.snapshot,
            chunks: self.asking.keys().copied().collect(),
            known: self.leases.iter().map(known).collect(),
            reads: self.unreported.drain(..reported).collect(),
            ..rpc::LocateRequest::default()
        }
    }

    /// Applies the reply to the latest request.
    pub(super) fn learn(&mut self, reply: rpc::LocateReply) {
        if self.source != reply.source {
            self.source = reply.source;
            self.leases.clear();
            self.retain(|_| false);
        }
        self.end_leases();
        for mut lease in reply.devices {
            let rpc::DeviceLease { device, releases, is_complete, is_shared, .. } = lease;
            if !is_complete || !lease.released.is_empty() {
                lease.released.sort_unstable();
                let is_valid = |slot| is_complete && lease.released.binary_search(&slot).is_err();
                self.retain(|chunk| chunk.device != device || is_valid(chunk.slot));
            }
            let until = self.asked_at + LEASE_US;
            self.leases.insert(device, Lease { releases, until, is_shared, share: lease.share });
        }
        for location in reply.chunks {
            self.insert(location);
        }
        self.asking.clear();
    }

    fn insert(&mut self, location: rpc::ChunkLocation) {
        let rpc::ChunkLocation { chunk, stored_chunk, device, slot, blocks, sums } = location;
        self.chunks.remove(&chunk);
        if let Some(&unchanged) = self.asking.get(&chunk)
            && let Some(blocks) = blocks.first_chunk()
            && sums.len() == CHUNK_BLOCKS * SUM_BYTES
            && self.leases.get(&device).is_some_and(|lease| lease.until > self.asked_at)
            && let Ok(memory) = self.memory.try_acquire()
        {
            let known = Location {
                stored_chunk,
                device,
                slot,
                blocks: BlockSet::from_bytes(blocks) & unchanged,
                sums,
                is_used: true,
                _memory: memory,
            };
            self.chunks.insert(chunk, known);
            self.misses[chunk as usize] = REPEAT_MISSES;
            self.wanted.remove(&chunk);
        }
    }

    /// Stops direct reads until the next reply.
    pub(super) fn end_leases(&mut self) {
        self.leases.values_mut().for_each(|lease| lease.until = 0);
    }

    /// Drops the chunks that were not read since the last sweep.
    pub(super) fn sweep(&mut self) {
        self.retain(|chunk| take(&mut chunk.is_used));
    }

    /// Drops chunks, each of which is located again after its next few misses.
    fn retain(&mut self, mut stays: impl FnMut(&mut Location) -> bool) {
        for (number, _) in self.chunks.extract_if(.., |_, chunk| !stays(chunk)) {
            self.misses[number as usize] = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(locations: &mut Locations, chunk: u32) -> Option<ReadPlan> {
        locations.plan(Extent::of_blocks(chunk * 256..chunk * 256 + 1), 0)
    }

    fn exchange(locations: &mut Locations, is_complete: bool) {
        let locate = |chunk| rpc::ChunkLocation {
            chunk,
            blocks: BlockSet::ALL.to_bytes().to_vec().into(),
            sums: vec![0; CHUNK_BLOCKS * SUM_BYTES].into(),
            ..Default::default()
        };
        let chunks = locations.ask(0, &[]).chunks.into_iter().map(locate).collect();
        let devices = vec![rpc::DeviceLease { is_complete, ..Default::default() }];
        locations.learn(rpc::LocateReply { source: None, devices, chunks });
    }

    /// Reads the first chunk, whose requests are lost. Returns the numbers of the reads that caused a request.
    fn asking_reads(locations: &mut Locations, blocks: u32, reads: u32) -> Vec<u32> {
        let asks = |_: &u32| {
            assert_eq!(locations.plan(Extent::of_blocks(0..blocks), 0), None);
            !locations.ask(0, &[]).chunks.is_empty()
        };
        (1..=reads).filter(asks).collect()
    }

    #[test]
    fn a_chunk_is_asked_for_again_soon_after_a_failure_or_a_large_miss() {
        static MEMORY: Semaphore = Semaphore::const_new(1);
        let new = || Locations::new(0, &MEMORY);
        assert_eq!(asking_reads(&mut new(), 1, 100), [2, 4, 8, 16, 32, 64, 96]);
        assert_eq!(asking_reads(&mut new(), 256, 4), [2, 3, 4]);

        let mut locations = new();
        (0..FIRST_MISSES).for_each(|_| drop(plan(&mut locations, 0)));
        exchange(&mut locations, true);
        locations.forget(Extent::of_blocks(0..1));
        assert_eq!(asking_reads(&mut locations, 1, 64), [32, 64]);
        assert_eq!(asking_reads(&mut locations, 32, 14), [7, 14]);
    }

    #[test]
    fn a_full_cache_admits_a_chunk_only_after_an_unused_one_is_dropped() {
        static MEMORY: Semaphore = Semaphore::const_new(2);
        let mut locations = Locations::new(0, &MEMORY);
        let becomes_known = |locations: &mut Locations, chunk| {
            (0..FIRST_MISSES).for_each(|_| drop(plan(locations, chunk)));
            exchange(locations, true);
            plan(locations, chunk).is_some()
        };
        assert_eq!([0, 1, 2].map(|n| becomes_known(&mut locations, n)), [true, true, false]);
        locations.sweep();
        assert!(plan(&mut locations, 1).is_some());
        locations.sweep();
        assert_eq!([2, 1, 0].map(|n| becomes_known(&mut locations, n)), [true, true, false]);

        exchange(&mut locations, false);
        assert_eq!(MEMORY.available_permits(), 2, "INV-LOCATION: releases were missed");
    }
}
