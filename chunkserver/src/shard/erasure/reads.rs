//! Sends each read to the store or to the fragments. The store sees a coded chunk as a hole, so no read of one may
//! return the store's answer (INV-CODED).
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::{
    entry::Payload,
    geometry::{CHUNK_BYTES, Extent},
    ids::{BaseId, ReplicaId},
    peer::{Refusal, Reply},
};

use super::{Context, Erasure, Fetch};
use crate::{
    replica::{Replica, RequestId},
    shard::{Job, Jobs, Purpose, ReadJob},
};

/// The recipient of a read that only erasure coding starts.
pub(in crate::shard) enum Consumer {
    /// The first part of a client's read that crosses a chunk boundary.
    Head { id: RequestId, tail: Extent },
    /// The remainder of such a read.
    Tail { id: RequestId, head: Payload },
    /// A chunk for the base writer.
    Build { base: BaseId, attempts: u8 },
}

impl ReadJob {
    /// Whether the read is for the segment's contents, as opposed to the bytes that this replica stores.
    pub(in crate::shard) fn sees_coded(&self) -> bool {
        matches!(self.purpose, Purpose::Client(_) | Purpose::Coded(_))
    }
}

impl Jobs {
    /// Marks the store reads that a `Code` entry may turn into zeroes. They start again when they complete.
    pub(in crate::shard) fn mark_overtaken(&mut self, replica: ReplicaId, coded: Extent) {
        for job in self.pending.values_mut() {
            if let Job::Read(read) = job
                && read.replica == replica
                && read.sees_coded()
                && read.extent.shares_block(coded)
            {
                read.overtaken = true;
            }
        }
    }
}

impl Context<'_> {
    /// Answers an extent query, counting coded chunks as data.
    pub(super) fn answer_extents(&mut self, replica: ReplicaId, id: RequestId, extent: Extent) {
        let Some(coded) = self.replicas.get(replica).map(Replica::coded) else {
            return self.events.reply(id, Reply::Refused(Refusal::NotPrimary));
        };
        let mut runs: Vec<(u32, bool)> = Vec::new();
        for chunk in extent.chunks() {
            let start = (u64::from(chunk) * CHUNK_BYTES).max(extent.offset());
            let bytes = ((u64::from(chunk + 1) * CHUNK_BYTES).min(extent.end()) - start) as u32;
            let has_data = coded.base_of(chunk).is_some() || self.contents.holds(replica, chunk);
            match runs.last_mut() {
                Some((run, kind)) if *kind == has_data => *run += bytes,
                _ => runs.push((bytes, has_data)),
            }
        }
        self.events.reply(id, Reply::Extents(runs));
    }
}

impl Erasure {
    /// Routes a read of the replica's committed contents. Returns the read if the store has the data; the caller
    /// must then start it before the replica applies another entry.
    pub(in crate::shard) fn route(
        &mut self,
        cx: &mut Context<'_>,
        read: ReadJob,
    ) -> Option<ReadJob> {
        let replica = read.replica;
        let extent = read.extent;
        let Some(coded) = cx.replicas.complete(replica).map(Replica::coded) else {
            self.finish_read(cx, read, Err(Refusal::NotPrimary));
            return None;
        };
        if !coded.overlaps(extent) {
            return Some(ReadJob { overtaken: false, ..read });
        }
        match (coded.base_of(extent.chunks().start), split(extent), &read.purpose) {
            (Some(base), None, _) => {
                self.fetch(cx, Fetch { replica, base, extent, read: Some(read) });
            }
            (_, Some((head, tail)), &Purpose::Client(id)) => {
                let purpose = Purpose::Coded(Consumer::Head { id, tail });
                cx.events.read(ReadJob::new(replica, head, purpose));
            }
            // Only a client's read has two chunks, and none has more.
            _ => self.finish_read(cx, read, Err(Refusal::Invalid)),
        }
        None
    }

    /// A base never changes, so fetched data is what the chunk held when the read started. A failure counts only if
    /// the chunk still refers to the base, which may otherwise have been retired.
    pub(super) fn read_fetched(
        &mut self,
        cx: &mut Context<'_>,
        read: ReadJob,
        base: BaseId,
        result: Result<Payload, Refusal>,
    ) {
        let chunk = read.extent.chunks().start;
        let current = || cx.replicas.get(read.replica)?.coded().base_of(chunk);
        if result.is_err() && current() != Some(base) {
            cx.events.read(read);
        } else {
            self.finish_read(cx, read, result);
        }
    }

    /// Delivers the result of a read that [sees coded chunks](ReadJob::sees_coded).
    pub(in crate::shard) fn finish_read(
        &mut self,
        cx: &mut Context<'_>,
        read: ReadJob,
        result: Result<Payload, Refusal>,
    ) {
        let ReadJob { replica, extent, purpose, .. } = read;
        match (purpose, result) {
            (Purpose::Coded(Consumer::Build { base, attempts }), result) => {
                self.base_chunk_read(cx, (replica, base), (extent, attempts), result);
            }
            (Purpose::Client(id), Ok(data)) => cx.events.reply(id, Reply::Data(data)),
            (Purpose::Coded(Consumer::Head { id, tail }), Ok(head)) => {
                let purpose = Purpose::Coded(Consumer::Tail { id, head });
                cx.events.read(ReadJob::new(replica, tail, purpose));
            }
            (Purpose::Coded(Consumer::Tail { id, head }), Ok(tail)) => {
                let data = [head.data, tail.data].concat().into();
                let sums = [head.sums, tail.sums].concat().into();
                cx.events.reply(id, Reply::Data(Payload { data, sums }));
            }
            (
                Purpose::Client(id)
                | Purpose::Coded(Consumer::Head { id, .. } | Consumer::Tail { id, .. }),
                Err(refusal),
            ) => cx.events.reply(id, Reply::Refused(refusal)),
            _ => debug_assert!(false, "a read of stored bytes was routed"),
        }
    }
}

/// Splits an extent at the end of its first chunk, if it continues beyond.
fn split(extent: Extent) -> Option<(Extent, Extent)> {
    let boundary = u64::from(extent.chunks().start + 1) * CHUNK_BYTES;
    let tail = Extent::stored(boundary, extent.end().checked_sub(boundary)?).ok()?;
    Some((Extent::stored(extent.offset(), boundary - extent.offset()).ok()?, tail))
}
