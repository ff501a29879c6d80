//! Tracks the chunks that block repair could not restore, so that heartbeats can report them.
//!
//! A failed read only makes its chunks suspect. Each is read again in turn, without repair: a failure confirms the
//! loss, and a success shows that the chunk was intact, or has been repaired or overwritten.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Mutex, PoisonError},
};

use tidewater_proto::{
    geometry::Extent,
    ids::{ReplicaId, SegmentId},
    rpc,
};

use super::Context;
use crate::{
    shard::{Purpose, ReadJob},
    store::chunk_extent,
};

/// Chunks tracked per shard. The scrub finds the others again once there is room.
const TRACKED_MAX: usize = 64;

type Chunk = (ReplicaId, u32);

/// A shard's suspect and lost chunks.
#[derive(Debug, Default)]
pub(in crate::shard) struct Unreadable {
    /// In the order of their next checks.
    queue: VecDeque<Chunk>,
    confirmed: BTreeMap<Chunk, SegmentId>,
    is_reading: bool,
}

/// The confirmed losses of a shard, shared with the control loop.
#[derive(Debug, Default)]
pub(crate) struct UnreadableReport(Mutex<Vec<rpc::UnreadableChunk>>);

impl UnreadableReport {
    pub(crate) fn get(&self) -> Vec<rpc::UnreadableChunk> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Unreadable {
    pub(in crate::shard) fn suspect(&mut self, replica: ReplicaId, extent: Extent) {
        for chunk in extent.chunks().map(|chunk| (replica, chunk)) {
            if self.queue.len() < TRACKED_MAX && !self.queue.contains(&chunk) {
                self.queue.push_front(chunk);
            }
        }
    }

    fn forget(&mut self, chunk: Chunk) {
        self.queue.retain(|other| *other != chunk);
        self.confirmed.remove(&chunk);
    }

    fn publish(&self, report: &UnreadableReport) {
        let chunks = self.confirmed.iter().map(|(&(_, chunk), segment)| rpc::UnreadableChunk {
            volume: segment.volume.0,
            index: segment.index,
            chunk,
        });
        *report.0.lock().unwrap_or_else(PoisonError::into_inner) = chunks.collect();
    }

    /// Starts reading the next tracked chunk, and forgets the chunks that are no longer stored.
    pub(in crate::shard) fn recheck(&mut self, cx: &mut Context<'_>) {
        if self.is_reading || self.queue.is_empty() {
            return;
        }
        for (replica, chunk) in self.queue.clone() {
            if !cx.replicas.has(replica) || cx.contents.is_hole(replica, chunk) {
                self.forget((replica, chunk));
            }
        }
        self.publish(&cx.local.counters.unreadable);
        let Some(&(replica, chunk)) = self.queue.front() else { return };
        self.queue.rotate_left(1);
        let Ok(extent) = chunk_extent(chunk, cx.local.segment_bytes) else { return };
        self.is_reading = true;
        cx.events.read(ReadJob::new(replica, extent, Purpose::Recheck).once());
    }

    /// Records the result of the read that [`Self::recheck`] started.
    pub(in crate::shard) fn rechecked(&mut self, cx: &Context<'_>, chunk: Chunk, is_lost: bool) {
        self.is_reading = false;
        // The finding advises overwriting the data, so it must be certain. A replica outside the set may hold an old
        // version that the members have replaced, and a device that fails every read may recover.
        let is_member =
            cx.replicas.record_of(chunk.0).is_some_and(|record| record.member(chunk.0).is_some());
        let is_certain =
            is_member && !cx.contents.devices().iter().any(crate::store::Device::fails_reads);
        match cx.replicas.get(chunk.0).filter(|_| is_lost && is_certain) {
            Some(replica) => drop(self.confirmed.insert(chunk, replica.segment())),
            None => self.forget(chunk),
        }
        self.publish(&cx.local.counters.unreadable);
    }
}
