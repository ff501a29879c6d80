//! Sends each read to the store or to the fragments. The store sees a coded chunk as a hole, so no read of one may
//! return the store's answer (INV-CODED).
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::{
    entry::Payload,
    geometry::{CHUNK_BYTES, Extent},
    ids::{BaseId, ReplicaId},
    peer::{Refusal, Reply},
};

use super::Fetch;
use crate::{
    replica::RequestId,
    shard::{Job, Purpose, ReadJob, Shard},
};

/// The recipient of a read that only erasure coding starts.
pub(in crate::shard) enum Consumer {
    /// The first part of a client's read that crosses a chunk boundary.
    Head { id: RequestId, rest: Extent },
    /// The remainder of such a read.
    Rest { id: RequestId, head: Payload },
    /// A chunk for the base writer.
    Build { base: BaseId, attempts: u8 },
}

impl ReadJob {
    /// Whether the read is for the segment's contents, as opposed to the bytes that this replica stores.
    pub(in crate::shard) fn sees_coded(&self) -> bool {
        matches!(self.purpose, Purpose::Client(_) | Purpose::Coded(_))
    }
}

impl Shard {
    /// Starts a read of the replica's committed contents. All of the replica's effects must have been executed.
    pub(in crate::shard) fn route_read(&mut self, read: ReadJob) {
        let (replica, extent) = (read.replica, read.extent);
        let owned =
            self.replicas.owned.get(&replica).filter(|owned| !owned.replica.is_being_filled());
        let Some(coded) = owned.map(|owned| owned.replica.coded()) else {
            return self.finish_read(read, Err(Refusal::NotPrimary));
        };
        if !coded.overlaps(extent) {
            return self.read(ReadJob { overtaken: false, ..read });
        }
        match (coded.base_of(extent.chunks().start), split(extent), &read.purpose) {
            (Some(base), None, _) => self.fetch(replica, base, extent, Fetch::Read(read)),
            (_, Some((head, rest)), &Purpose::Client(id)) => {
                let purpose = Purpose::Coded(Consumer::Head { id, rest });
                self.route_read(ReadJob::new(replica, head, purpose));
            }
            // Only a client's read has two chunks, and none has more.
            _ => self.finish_read(read, Err(Refusal::Invalid)),
        }
    }

    /// Marks the store reads that a `Code` entry may turn into zeroes. They start again when they complete.
    pub(super) fn mark_overtaken(&mut self, replica: ReplicaId, coded: Extent) {
        for job in self.jobs.pending.values_mut() {
            if let Job::Read(read) = job
                && read.replica == replica
                && read.sees_coded()
                && read.extent.shares_block(coded)
            {
                read.overtaken = true;
            }
        }
    }

    /// A base never changes, so fetched data is what the chunk held when the read started. A failure counts only if
    /// the chunk still refers to the base, which may otherwise have been retired.
    pub(super) fn read_fetched(
        &mut self,
        read: ReadJob,
        base: BaseId,
        result: Result<Payload, Refusal>,
    ) {
        let chunk = read.extent.chunks().start;
        let current = || self.replicas.get(read.replica)?.coded().base_of(chunk);
        if result.is_err() && current() != Some(base) {
            self.route_read(read);
        } else {
            self.finish_read(read, result);
        }
    }

    /// Delivers the result of a read that [sees coded chunks](ReadJob::sees_coded).
    pub(in crate::shard) fn finish_read(
        &mut self,
        read: ReadJob,
        result: Result<Payload, Refusal>,
    ) {
        let ReadJob { replica, extent, purpose, .. } = read;
        match (purpose, result) {
            (Purpose::Coded(Consumer::Build { base, attempts }), result) => {
                self.base_chunk_read(replica, base, (extent, attempts), result);
            }
            (Purpose::Client(id), Ok(data)) => self.reply(id, Reply::Data(data)),
            (Purpose::Coded(Consumer::Head { id, rest }), Ok(head)) => {
                let purpose = Purpose::Coded(Consumer::Rest { id, head });
                self.route_read(ReadJob::new(replica, rest, purpose));
            }
            (Purpose::Coded(Consumer::Rest { id, head }), Ok(rest)) => {
                let data = [head.data, rest.data].concat().into();
                let sums = [head.sums, rest.sums].concat().into();
                self.reply(id, Reply::Data(Payload { data, sums }));
            }
            (
                Purpose::Client(id)
                | Purpose::Coded(Consumer::Head { id, .. } | Consumer::Rest { id, .. }),
                Err(refusal),
            ) => self.reply(id, Reply::Refused(refusal)),
            _ => debug_assert!(false, "a read of stored bytes was routed"),
        }
    }

    /// Answers an extent query, counting coded chunks as data.
    pub(super) fn answer_extents(&mut self, replica: ReplicaId, id: RequestId, extent: Extent) {
        let Some(coded) = self.replicas.owned.get(&replica).map(|owned| owned.replica.coded())
        else {
            return self.reply(id, Reply::Refused(Refusal::NotPrimary));
        };
        let mut runs: Vec<(u32, bool)> = Vec::new();
        for chunk in extent.chunks() {
            let start = (u64::from(chunk) * CHUNK_BYTES).max(extent.offset());
            let bytes = ((u64::from(chunk + 1) * CHUNK_BYTES).min(extent.end()) - start) as u32;
            let has_data = coded.base_of(chunk).is_some() || self.store.holds(replica, chunk);
            match runs.last_mut() {
                Some((run, kind)) if *kind == has_data => *run += bytes,
                _ => runs.push((bytes, has_data)),
            }
        }
        self.reply(id, Reply::Extents(runs));
    }
}

/// Splits an extent at the end of its first chunk, if it continues beyond.
fn split(extent: Extent) -> Option<(Extent, Extent)> {
    let boundary = u64::from(extent.chunks().start + 1) * CHUNK_BYTES;
    let rest = Extent::stored(boundary, extent.end().checked_sub(boundary)?).ok()?;
    Some((Extent::stored(extent.offset(), boundary - extent.offset()).ok()?, rest))
}
