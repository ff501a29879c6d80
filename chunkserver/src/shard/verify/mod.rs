//! Checks stored data: by [`scrub`], by rereading [`unreadable`] chunks, and by verifying the replicas that a migration
//! has added, from bytes read back from their devices.
//!
//! The primary notes its commit point. Each new member destages up to that point and then hashes every block that it
//! reads back. The primary compares the hashes with its own, except for blocks that clients have written since. Those
//! reached the member through ordinary replication, not through the copy, so verification never holds a write. A `Copy` entry
//! is the exception, because its target gets the member's own data. A second pass compares such targets.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod comparison;
pub(super) mod scrub;
pub(super) mod unreadable;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use tidewater_proto::{
    entry::{Entry, Payload},
    frame::Frame,
    geometry::is_stored_chunk,
    ids::{Epoch, ReplicaId, SegmentId, Sequence, VolumeId},
    rpc::{self, verify_body::Kind},
};

use self::{
    comparison::{Comparison, block_hashes},
    scrub::Scrub,
    unreadable::Unreadable,
};
use super::{
    Events, Local, Pace, Peers, Purpose, ReadJob, Replicas, ShardEvent, context,
    effects::ReadFailure,
};
use crate::{
    budget::Work,
    replica::Time,
    store::{Contents, Destaging, chunk_extent},
};

/// Chunks that a shard compares at a time as primary.
const WINDOW: usize = 4;
/// Chunks that a shard reads at a time for all primaries together.
const READS_MAX: usize = 16;
/// Bytes hashed per event-loop turn. Hashing a chunk at once would stall every client request on the shard.
const SLICE_BYTES: usize = 64 << 10;

/// A shard's checks of stored data. It takes part in a migration's verification as primary or as member.
#[derive(Default)]
pub(super) struct Verifier {
    pub(super) scrub: Scrub,
    pub(super) unreadable: Unreadable,
    /// By the local primary replica.
    comparisons: BTreeMap<ReplicaId, Comparison>,
    /// Chunks that are waiting, or are being read or hashed.
    reading: BTreeSet<(ReplicaId, u32)>,
    /// Requests that wait for the budget, oldest first.
    waiting: VecDeque<rpc::VerifyBody>,
    hashing: VecDeque<Hashing>,
}

/// A chunk that has been read and is partly hashed.
struct Hashing {
    request: rpc::VerifyBody,
    rest: Bytes,
    hashes: Vec<u8>,
}

context!(with_verifier(verifier: Verifier) {
    local: &'a Local,
    replicas: &'a Replicas,
    peers: &'a Peers,
    pace: &'a mut Pace,
    events: &'a mut Events,
} store {
    contents: &'a Contents,
    destaging: &'a mut Destaging,
});

impl Context<'_> {
    /// Whether the addressed replica is complete, is in the message's epoch and has applied `since`.
    fn can_verify(&self, body: &rpc::VerifyBody) -> bool {
        self.replicas.complete(ReplicaId(body.to)).is_some_and(|r| {
            r.promised() == Epoch(body.epoch) && r.commit_point() >= Sequence(body.since)
        })
    }
}

impl Verifier {
    pub(super) fn new(scrub_rate: u64) -> Self {
        Self { scrub: Scrub::new(scrub_rate), ..Self::default() }
    }

    pub(super) fn is_hashing(&self) -> bool {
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
    pub(super) fn applied(&mut self, replica: ReplicaId, entry: &Entry<Payload>) {
        if let Some(comparison) = self.comparisons.get_mut(&replica) {
            comparison.applied(entry.position.sequence, &entry.change);
        }
    }

    /// Starts as many chunks as the window allows, and returns the requests to send.
    fn requests(&mut self, now: Time) -> Vec<rpc::VerifyBody> {
        let mut running: usize =
            self.comparisons.values().map(Comparison::chunks_in_progress).sum();
        let mut requests = Vec::new();
        for comparison in self.comparisons.values_mut() {
            while running < WINDOW && comparison.start_chunk() {
                running += 1;
            }
            comparison.requests(now, &mut requests);
        }
        requests
    }

    /// Replaces the shard's orders, and repeats the results of those that are finished.
    pub(super) fn order(&mut self, cx: &mut Context<'_>, orders: Vec<rpc::VerifyOrder>) {
        self.comparisons.retain(|_, comparison| orders.contains(&comparison.order));
        for order in orders {
            let segment = SegmentId { volume: VolumeId(order.volume), index: order.index };
            if let Some(replica) = cx.replicas.of_segment(segment)
                && replica.serves() == Some(Epoch(order.epoch))
            {
                let id = replica.id();
                let start = || Comparison::new(order, id, replica.commit_point());
                if let Some(result) = self.comparisons.entry(id).or_insert_with(start).result() {
                    cx.events.push(ShardEvent::Verified(result));
                }
            }
        }
    }

    pub(super) fn advance(&mut self, cx: &mut Context<'_>) {
        if let Some(hashed) = self.hash_slice() {
            self.answer(cx, Kind::Found, hashed);
        }
        if self.is_hashing() {
            cx.local.wake();
        }
        if !self.comparisons.is_empty() {
            for request in self.requests(cx.local.now()) {
                self.send(cx, request);
            }
        }
        self.start_reads(cx);
    }

    fn send(&mut self, cx: &mut Context<'_>, body: rpc::VerifyBody) {
        let segment = SegmentId { volume: VolumeId(body.volume), index: body.index };
        if body.from == body.to {
            self.receive(cx, body);
        } else if let Some(record) = cx.replicas.records.get(&segment) {
            cx.peers.send_to(record, ReplicaId(body.to), &Frame::Verify(Box::new(body)));
        }
    }

    pub(super) fn receive(&mut self, cx: &mut Context<'_>, body: rpc::VerifyBody) {
        let is_inside = |chunk: &u32| is_stored_chunk(*chunk, cx.local.segment_bytes);
        if !body.chunk.iter().chain(&body.chunks).all(is_inside) {
            return tracing::error!(from = body.from, "peer message exceeds segment bounds");
        }
        let now = cx.local.now();
        if body.kind() == Kind::Request {
            self.serve(cx, body);
        } else if cx.can_verify(&body)
            && let Some(comparison) = self.comparisons.get_mut(&ReplicaId(body.to))
        {
            comparison.receive(body, now);
            if let Some(result) = comparison.result() {
                cx.events.push(ShardEvent::Verified(result));
            }
            cx.local.wake();
        }
    }

    fn serve(&mut self, cx: &mut Context<'_>, request: rpc::VerifyBody) {
        let id = ReplicaId(request.to);
        let is_primary = request.from == request.to;
        if !cx.can_verify(&request) || self.reading.len() >= READS_MAX {
            return self.answer(cx, Kind::Retry, request);
        }
        if !is_primary && !cx.contents.is_destaged(id, Sequence(request.since)) {
            cx.events.push(ShardEvent::Destage);
            return self.answer(cx, Kind::Retry, request);
        }
        let Some(chunk) = request.chunk else {
            let chunks = cx.contents.chunk_table(id).into_iter().map(|(chunk, _)| chunk).collect();
            let coded = cx.replicas[id].coded().encode().into();
            let inherited = cx.replicas[id].inherited().encode().into();
            let found = rpc::VerifyBody { chunks, coded, inherited, ..request };
            return self.answer(cx, Kind::Found, found);
        };
        if self.reading.insert((id, chunk)) {
            self.waiting.push_back(request);
            cx.local.wake();
        }
    }

    /// Starts the waiting reads that the budget allows. Each replica's read is charged to its own device.
    fn start_reads(&mut self, cx: &mut Context<'_>) {
        for request in std::mem::take(&mut self.waiting) {
            let id = ReplicaId(request.to);
            let chunk = request.chunk();
            let is_primary = request.from == request.to;
            let work = if is_primary { Work::Verify } else { Work::ReadBack };
            if !cx.can_verify(&request) {
                self.reading.remove(&(id, chunk));
                self.answer(cx, Kind::Retry, request);
            } else if cx.pace.admit(cx.contents.device_for(id, chunk), cx.local.now(), work) {
                let extent =
                    chunk_extent(chunk, cx.local.segment_bytes).expect("checked on receipt");
                let mut read = ReadJob::new(id, extent, Purpose::Verify(Box::new(request)));
                if !is_primary {
                    // Block repair must not hide corruption on the destination.
                    read = read.once();
                }
                cx.events.read(read);
            } else {
                self.waiting.push_back(request);
            }
        }
    }

    pub(super) fn read_ended(
        &mut self,
        cx: &mut Context<'_>,
        request: rpc::VerifyBody,
        result: Result<Payload, &ReadFailure>,
    ) {
        let is_member = request.from != request.to;
        let kind = match result {
            _ if !cx.can_verify(&request) => Kind::Retry,
            Ok(found) => {
                let rest = found.data;
                let hashes = Vec::new();
                self.hashing.push_back(Hashing { request, rest, hashes });
                return cx.local.wake();
            }
            Err(ReadFailure::Store(error)) if is_member && error.is_of_these_bytes() => {
                Kind::Corrupt
            }
            Err(_) => Kind::Retry,
        };
        self.reading.remove(&(ReplicaId(request.to), request.chunk()));
        self.answer(cx, kind, request);
    }

    fn answer(&mut self, cx: &mut Context<'_>, kind: Kind, body: rpc::VerifyBody) {
        self.send(cx, rpc::VerifyBody { kind: kind.into(), from: body.to, to: body.from, ..body });
    }
}
