//! Verifies the replicas that a migration has added, from bytes read back from their devices.
//!
//! The primary notes its commit point. Each new member destages up to that point and then hashes every block that it
//! reads back. The primary compares the hashes with its own, except for blocks that clients have written since. Those
//! reached the member through ordinary replication, not through the copy, so verification never holds a write.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod comparison;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use tidewater_proto::{
    entry::{Entry, Payload},
    frame::Frame,
    geometry::{CHUNK_BYTES, is_stored_chunk},
    ids::{Epoch, ReplicaId, SegmentId, Sequence, VolumeId},
    rpc::{self, verify_body::Kind},
};

use self::comparison::{Comparison, block_hashes};
use crate::{
    replica::Time,
    shard::{Purpose, ReadJob, Shard, ShardReport, effects::ReadFailure},
    store::chunk_extent,
};

/// Chunks that a shard compares at a time as primary.
const WINDOW: usize = 4;
/// Chunks that a shard reads at a time for all primaries together.
const READS_MAX: usize = 16;
/// Bytes hashed per event-loop turn. Hashing a chunk at once would stall every client request on the shard.
const SLICE_BYTES: usize = 64 << 10;
/// Unused rate accumulates for one tick, in microseconds.
const BURST_US: u64 = 25_000;

/// A shard's part in verifications, both as primary and as member.
#[derive(Default)]
pub(in crate::shard) struct Verifier {
    /// By the local primary replica.
    comparisons: BTreeMap<ReplicaId, Comparison>,
    /// The earliest start of the next chunk at the rebuild rate.
    due: Time,
    /// Chunks that are being read or hashed.
    reading: BTreeSet<(ReplicaId, u32)>,
    hashing: VecDeque<Hashing>,
}

/// A chunk that has been read and is partly hashed.
struct Hashing {
    request: rpc::VerifyBody,
    rest: Bytes,
    hashes: Vec<u8>,
}

impl Verifier {
    pub(in crate::shard) fn is_hashing(&self) -> bool {
        !self.hashing.is_empty()
    }

    /// Hashes one slice. After a chunk's last slice, returns its request with the hashes filled in.
    fn hash_slice(&mut self) -> Option<rpc::VerifyBody> {
        let Hashing { rest, hashes, .. } = self.hashing.front_mut()?;
        hashes.extend_from_slice(&block_hashes(&rest.split_to(SLICE_BYTES.min(rest.len()))));
        if !rest.is_empty() {
            return None;
        }
        let Hashing { request, hashes, .. } = self.hashing.pop_front()?;
        self.reading.remove(&(ReplicaId(request.to), request.chunk()));
        Some(rpc::VerifyBody { hashes: hashes.into(), ..request })
    }

    /// Must see every entry that a local replica applies.
    pub(in crate::shard) fn applied(&mut self, replica: ReplicaId, entry: &Entry<Payload>) {
        if let Some(comparison) = self.comparisons.get_mut(&replica)
            && let Some(extent) = entry.change.extent()
        {
            comparison.exclude(extent);
        }
    }

    /// Starts as many chunks as the window and `rate` allow, and returns the requests to send.
    fn requests(&mut self, now: Time, rate: u64) -> Vec<rpc::VerifyBody> {
        let mut running: usize =
            self.comparisons.values().map(Comparison::chunks_in_progress).sum();
        let mut requests = Vec::new();
        for comparison in self.comparisons.values_mut() {
            while running < WINDOW && self.due <= now && comparison.start_chunk() {
                running += 1;
                let from = self.due.0.max(now.0.saturating_sub(BURST_US));
                self.due = Time(from + CHUNK_BYTES * 1_000_000 / rate);
            }
            comparison.requests(now, &mut requests);
        }
        requests
    }
}

impl Shard {
    /// Replaces the shard's orders, and repeats the results of those that are finished.
    pub(in crate::shard) fn order_verifications(&mut self, orders: Vec<rpc::VerifyOrder>) {
        self.verifier.comparisons.retain(|_, comparison| orders.contains(&comparison.order));
        for order in orders {
            let segment = SegmentId { volume: VolumeId(order.volume), index: order.index };
            if let Some(&id) = self.replicas.by_segment.get(&segment)
                && let Some(owned) = self.replicas.owned.get(&id)
                && owned.replica.serves() == Some(Epoch(order.epoch))
            {
                let start = || Comparison::new(order, id, owned.replica.commit_point());
                if let Some(result) =
                    self.verifier.comparisons.entry(id).or_insert_with(start).result()
                {
                    self.report_verified(result);
                }
            }
        }
    }

    pub(in crate::shard) fn advance_verifications(&mut self) {
        if let Some(hashed) = self.verifier.hash_slice() {
            self.answer_verify(Kind::Found, hashed);
        }
        if self.verifier.is_hashing() {
            self.local.wake();
        }
        if !self.verifier.comparisons.is_empty() {
            for request in self.verifier.requests(self.local.now(), self.pace.rate()) {
                self.send_verify(request);
            }
        }
    }

    /// Reports a result, with the traffic that filled the verified replicas.
    fn report_verified(&mut self, result: rpc::VerifyResult) {
        let traffic = Some(self.streams.sender.report(&result.matched));
        self.report(ShardReport::Verified(rpc::VerifyResult { traffic, ..result }));
    }

    fn send_verify(&mut self, body: rpc::VerifyBody) {
        let segment = SegmentId { volume: VolumeId(body.volume), index: body.index };
        if body.from == body.to {
            self.receive_verify(body);
        } else if let Some(record) = self.replicas.records.get(&segment) {
            self.peers.send_to(record, ReplicaId(body.to), &Frame::Verify(Box::new(body)));
        }
    }

    /// Whether the addressed replica is complete, is in the message's epoch and has applied `since`.
    fn can_verify(&self, body: &rpc::VerifyBody) -> bool {
        self.replicas.owned.get(&ReplicaId(body.to)).is_some_and(|owned| {
            owned.replica.promised() == Epoch(body.epoch)
                && !owned.replica.is_being_filled()
                && owned.replica.commit_point() >= Sequence(body.since)
        })
    }

    pub(in crate::shard) fn receive_verify(&mut self, body: rpc::VerifyBody) {
        let is_inside = |chunk: &u32| is_stored_chunk(*chunk, self.local.segment_bytes);
        if !body.chunk.iter().chain(&body.chunks).all(is_inside) {
            return tracing::error!(from = body.from, "peer message exceeds segment bounds");
        }
        let now = self.local.now();
        if body.kind() == Kind::Request {
            self.serve_verify(body);
        } else if self.can_verify(&body)
            && let Some(comparison) = self.verifier.comparisons.get_mut(&ReplicaId(body.to))
        {
            comparison.receive(body, now);
            if let Some(result) = comparison.result() {
                self.report_verified(result);
            }
            self.local.wake();
        }
    }

    fn serve_verify(&mut self, request: rpc::VerifyBody) {
        let (id, is_primary) = (ReplicaId(request.to), request.from == request.to);
        if !self.can_verify(&request) || self.verifier.reading.len() >= READS_MAX {
            return self.answer_verify(Kind::Retry, request);
        }
        if !is_primary && !self.store.is_destaged(id, Sequence(request.since)) {
            if !self.store.is_destaging() {
                self.freeze();
            }
            return self.answer_verify(Kind::Retry, request);
        }
        let Some(chunk) = request.chunk else {
            let chunks = self.store.chunk_table(id).into_iter().map(|(chunk, _)| chunk).collect();
            let coded = self.replicas[id].coded().encode().into();
            return self.answer_verify(Kind::Found, rpc::VerifyBody { chunks, coded, ..request });
        };
        if self.verifier.reading.insert((id, chunk)) {
            let extent = chunk_extent(chunk, self.local.segment_bytes).expect("checked on receipt");
            let read = ReadJob::new(id, extent, Purpose::Verify(Box::new(request)));
            if is_primary {
                return self.read(read);
            }
            // Neither the cache nor block repair may hide corruption on the destination.
            self.store.evict(id, extent);
            self.read(read.once());
        }
    }

    pub(in crate::shard) fn verify_read(
        &mut self,
        request: rpc::VerifyBody,
        result: Result<&Payload, &ReadFailure>,
    ) {
        let is_member = request.from != request.to;
        let kind = match result {
            _ if !self.can_verify(&request) => Kind::Retry,
            Ok(found) => {
                let (rest, hashes) = (found.data.clone(), Vec::new());
                self.verifier.hashing.push_back(Hashing { request, rest, hashes });
                return self.local.wake();
            }
            Err(ReadFailure::Store(error)) if is_member && error.is_of_these_bytes() => {
                Kind::Corrupt
            }
            Err(_) => Kind::Retry,
        };
        self.verifier.reading.remove(&(ReplicaId(request.to), request.chunk()));
        self.answer_verify(kind, request);
    }

    fn answer_verify(&mut self, kind: Kind, body: rpc::VerifyBody) {
        self.send_verify(rpc::VerifyBody {
            kind: kind.into(),
            from: body.to,
            to: body.from,
            ..body
        });
    }
}
