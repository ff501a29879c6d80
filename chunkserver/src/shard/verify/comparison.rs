//! The primary's comparison of one segment with the replicas that a migration has added.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use tidewater_proto::{
    coded::CodedMap,
    entry::Change,
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES, Extent, SEGMENT_BYTES, SNAPSHOT_AREA},
    ids::{ReplicaId, Sequence},
    inherited::InheritedMap,
    rpc::{self, verify_body::Kind},
};

use crate::replica::Time;

/// An unanswered request is sent again after this time.
const RESEND: Duration = Duration::from_secs(1);
/// The pause after a replica answers that it is not ready.
const RETRY: Duration = Duration::from_millis(20);

/// The BLAKE3 hashes of the blocks of `data`, concatenated.
pub(super) fn block_hashes(data: &[u8]) -> Bytes {
    data.chunks(BLOCK_BYTES as usize).flat_map(|block| *blake3::hash(block).as_bytes()).collect()
}

/// A request to one replica, for a chunk's hashes or (`None`) for its list of chunks.
type Question = (Option<u32>, ReplicaId);

#[derive(Default)]
pub(super) struct Comparison {
    pub(super) order: rpc::VerifyOrder,
    primary: ReplicaId,
    /// The primary's commit point at the start of the current pass.
    since: Sequence,
    /// The last entry that the primary has applied since then.
    applied: Sequence,
    /// The chunks of the second pass: copies whose sources had not been compared.
    copies: BTreeSet<u32>,
    /// One bit per block that was written after `since`.
    written: Vec<u64>,
    /// Chunks that hold data on any replica and have not been requested yet.
    remaining: BTreeSet<u32>,
    /// Open requests, with the time at which each is sent next.
    open: BTreeMap<Question, Time>,
    /// Requests that have reported corruption once. A read that races with destaging can do so falsely.
    suspect: BTreeSet<Question>,
    /// The answers so far for each chunk in progress.
    hashes: BTreeMap<u32, BTreeMap<ReplicaId, Bytes>>,
    /// Each replica's coded and inherited maps, as it reported them with its list of chunks.
    maps: BTreeMap<ReplicaId, (CodedMap, InheritedMap)>,
    /// An entry after `since` has replaced the inherited map on every replica.
    has_new_map: bool,
    digest: blake3::Hasher,
    bytes: u64,
    mismatch: Option<(ReplicaId, String)>,
}

impl Comparison {
    pub(super) fn new(order: rpc::VerifyOrder, primary: ReplicaId, since: Sequence) -> Self {
        let written = vec![0; (SEGMENT_BYTES / BLOCK_BYTES / 64) as usize];
        let mut comparison = Self { order, primary, since, written, ..Self::default() };
        comparison.ask_all(None);
        comparison
    }

    fn ask_all(&mut self, chunk: Option<u32>) {
        let replicas = self.order.replicas.iter().copied().map(ReplicaId).chain([self.primary]);
        self.open.extend(replicas.map(|replica| ((chunk, replica), Time(0))));
    }

    /// Must see every change that the primary applies.
    pub(super) fn applied<P>(&mut self, sequence: Sequence, change: &Change<P>) {
        self.applied = sequence;
        self.has_new_map |= matches!(change, Change::Inherit { .. });
        if let Change::Copy { from, to } = change
            && (self.awaits_lists()
                || self.remaining.contains(from)
                || self.hashes.contains_key(from))
        {
            self.copies.insert(*to);
        }
        if let Some(extent) = change.extent() {
            self.exclude(extent);
        }
    }

    fn awaits_lists(&self) -> bool {
        matches!(self.open.first_key_value(), Some(((None, _), _)))
    }

    fn is_pass_finished(&self) -> bool {
        self.open.is_empty() && self.remaining.is_empty()
    }

    /// Excludes the blocks of a committed write, which replicas may read before or after applying it.
    fn exclude(&mut self, extent: Extent) {
        for block in extent.blocks() {
            if block as usize / 64 >= self.written.len() {
                // The block is in the snapshot area.
                self.written.resize(block as usize / 64 + 1, 0);
            }
            self.written[block as usize / 64] |= 1 << (block % 64);
        }
    }

    pub(super) fn chunks_in_progress(&self) -> usize {
        self.hashes.len()
    }

    /// Starts on another chunk. Returns false if there is none, or if some chunk list is still missing.
    pub(super) fn start_chunk(&mut self) -> bool {
        if self.awaits_lists() {
            return false;
        }
        let Some(chunk) = self.remaining.pop_first() else { return false };
        self.hashes.insert(chunk, BTreeMap::new());
        self.ask_all(Some(chunk));
        true
    }

    /// Appends the requests that are due, including those to the primary itself.
    pub(super) fn requests(&mut self, now: Time, out: &mut Vec<rpc::VerifyBody>) {
        let rpc::VerifyOrder { volume, index, epoch, .. } = self.order;
        let from = self.primary.0;
        let since = self.since.0;
        for (&(chunk, ReplicaId(to)), due) in self.open.iter_mut().filter(|(_, due)| **due <= now) {
            *due = now.after(RESEND);
            let blank = rpc::VerifyBody::default();
            out.push(rpc::VerifyBody { volume, index, epoch, from, to, since, chunk, ..blank });
        }
    }

    pub(super) fn receive(&mut self, reply: rpc::VerifyBody, now: Time) {
        let question @ (chunk, from) = (reply.chunk, ReplicaId(reply.from));
        let is_current = (reply.epoch, reply.since) == (self.order.epoch, self.since.0);
        if !is_current || self.open.remove(&question).is_none() {
            return;
        }
        match (reply.kind(), chunk) {
            (Kind::Found, None) => {
                let maps =
                    CodedMap::decode(&reply.coded).zip(InheritedMap::decode(&reply.inherited));
                let Some(maps) = maps else {
                    return self
                        .fail(from, "the map of coded or inherited data is malformed".into());
                };
                self.remaining.extend(reply.chunks);
                self.maps.insert(from, maps);
                if self.maps.len() > self.order.replicas.len() {
                    self.compare_maps();
                }
            }
            (Kind::Found, Some(chunk)) => {
                let answers = self.hashes.entry(chunk).or_default();
                answers.insert(from, reply.hashes);
                if answers.len() > self.order.replicas.len() {
                    self.compare(chunk);
                }
            }
            (Kind::Corrupt, Some(chunk)) if !self.suspect.insert(question) => {
                self.fail(from, format!("chunk {chunk} is corrupt on the device"));
            }
            _ => drop(self.open.insert(question, now.after(RETRY))),
        }
        // The second pass has no live chunk, and so no source that could require a third.
        if self.is_pass_finished() && !self.copies.is_empty() {
            self.remaining = std::mem::take(&mut self.copies);
            self.since = self.applied;
            self.written.fill(0);
        }
    }

    fn is_written(&self, block: usize) -> bool {
        self.written.get(block / 64).is_some_and(|bits| bits & (1 << (block % 64)) != 0)
    }

    /// Compares the references to erasure-coded bases and to a clone's parent, which the hashes would show as zeroes
    /// on both sides.
    fn compare_maps(&mut self) {
        let mut maps = std::mem::take(&mut self.maps);
        let (own, own_inherited) = maps.remove(&self.primary).unwrap_or_default();
        for (replica, (theirs, inherited)) in maps {
            let inherits_otherwise = |&chunk: &u32| {
                let ours = own_inherited.blocks(chunk);
                let theirs = inherited.blocks(chunk);
                let mut blocks = ((ours | theirs) - (ours & theirs)).runs().flatten();
                blocks.any(|block| !self.is_written(chunk as usize * CHUNK_BLOCKS + block as usize))
            };
            if !self.has_new_map
                && let Some(chunk) = (0..SNAPSHOT_AREA.start).find(inherits_otherwise)
            {
                return self.fail(replica, format!("the inherited blocks of chunk {chunk} differ"));
            }
            // An entry that changes a reference covers the entire chunk.
            let is_excluded = |chunk: u32| self.written[chunk as usize * CHUNK_BLOCKS / 64] != 0;
            let differs =
                |&chunk: &u32| !is_excluded(chunk) && own.base_of(chunk) != theirs.base_of(chunk);
            let differing = own.chunks().union(&theirs.chunks()).iter().find(differs);
            if let Some(chunk) = differing {
                return self.fail(replica, format!("the coded reference of chunk {chunk} differs"));
            }
        }
        self.digest.update(&own.encode());
    }

    fn compare(&mut self, chunk: u32) {
        let mut answers = self.hashes.remove(&chunk).unwrap_or_default();
        let own = answers.remove(&self.primary).unwrap_or_default();
        for (replica, theirs) in answers {
            let differs = |within: &usize| {
                let block = chunk as usize * CHUNK_BLOCKS + within;
                let hash = within * blake3::OUT_LEN..(within + 1) * blake3::OUT_LEN;
                !self.is_written(block) && own.get(hash.clone()) != theirs.get(hash)
            };
            if let Some(block) = (0..CHUNK_BLOCKS).find(differs) {
                return self.fail(replica, format!("block {block} of chunk {chunk} differs"));
            }
        }
        self.digest.update(&chunk.to_le_bytes()).update(&own);
        self.bytes += CHUNK_BYTES;
    }

    fn fail(&mut self, replica: ReplicaId, detail: String) {
        self.mismatch = Some((replica, detail));
        self.remaining.clear();
        self.copies.clear();
        self.open.clear();
        self.hashes.clear();
    }

    /// The result, once every chunk has matched or one has not.
    pub(super) fn result(&self) -> Option<rpc::VerifyResult> {
        if !self.is_pass_finished() {
            return None;
        }
        let rpc::VerifyOrder { volume, index, epoch, replicas } = self.order.clone();
        let (matched, mismatched, detail) = match self.mismatch.clone() {
            Some((replica, detail)) => (Vec::new(), vec![replica.0], detail),
            None => (replicas, Vec::new(), String::new()),
        };
        let digest = self.digest.finalize().to_string();
        let bytes = self.bytes;
        Some(rpc::VerifyResult {
            volume,
            index,
            epoch,
            matched,
            mismatched,
            digest,
            bytes,
            detail,
            traffic: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::ids::BaseId;

    use super::*;

    /// Compares a primary with a member. Each is a list of chunks, with the first byte of each. Every second reply
    /// is lost.
    fn compare(replicas: [&[(u32, u8)]; 2], written: Option<u64>) -> rpc::VerifyResult {
        let order = rpc::VerifyOrder { replicas: vec![1], ..Default::default() };
        let mut comparison = Comparison::new(order, ReplicaId(0), Sequence(9));
        if let Some(offset) = written {
            comparison.exclude(Extent::new(offset, BLOCK_BYTES, SEGMENT_BYTES).unwrap());
        }
        finish(comparison, replicas)
    }

    fn finish(mut comparison: Comparison, replicas: [&[(u32, u8)]; 2]) -> rpc::VerifyResult {
        for now in (0..50).map(|second| Time(second * 1_000_000)) {
            let mut requests = Vec::new();
            comparison.start_chunk();
            comparison.requests(now, &mut requests);
            for request in requests.into_iter().step_by(2) {
                let stored = replicas[request.to as usize];
                let found = stored.iter().find(|(chunk, _)| Some(*chunk) == request.chunk);
                let reply = rpc::VerifyBody {
                    kind: Kind::Found.into(),
                    from: request.to,
                    chunks: stored.iter().map(|&(chunk, _)| chunk).collect(),
                    hashes: block_hashes(&[found.map_or(0, |&(_, byte)| byte)]),
                    ..request
                };
                let stale = rpc::VerifyBody { since: 8, hashes: Bytes::new(), ..reply.clone() };
                comparison.receive(stale, now);
                comparison.receive(reply, now);
            }
        }
        comparison.result().expect("the comparison ends")
    }

    #[test]
    fn different_missing_and_extra_chunks_are_mismatches() {
        let own = &[(0, 1), (5, 2)];
        let same = compare([own, own], None);
        assert_eq!((same.matched, same.bytes), (vec![1], 2 * CHUNK_BYTES));
        for theirs in [&[(0, 1), (5, 3)][..], &[(0, 1)], &[(0, 1), (5, 2), (7, 1)]] {
            let result = compare([own, theirs], None);
            assert_eq!((result.matched, result.mismatched), (vec![], vec![1]), "{theirs:?}");
        }
    }

    #[test]
    fn a_missing_coded_reference_is_a_mismatch_unless_the_chunk_changed_meanwhile() {
        let extent = Extent::new(CHUNK_BYTES, CHUNK_BYTES, SEGMENT_BYTES).unwrap();
        let mut map = CodedMap::default();
        map.apply(&Change::<()>::Code { extent, base: BaseId(3) });
        for (theirs, changed, matches) in
            [(map.encode(), false, true), (Vec::new(), false, false), (Vec::new(), true, true)]
        {
            let order = rpc::VerifyOrder { replicas: vec![1], ..Default::default() };
            let mut comparison = Comparison::new(order, ReplicaId(0), Sequence(0));
            if changed {
                comparison.exclude(extent);
            }
            for (from, coded) in [(0, map.encode().into()), (1, theirs.into())] {
                let kind = Kind::Found.into();
                let reply = rpc::VerifyBody { kind, from, coded, ..Default::default() };
                comparison.receive(reply, Time(0));
            }
            let result = comparison.result().expect("there is no chunk to hash");
            assert_eq!(result.matched == [1], matches, "{result:?}");
        }
    }

    #[test]
    fn a_chunk_that_is_copied_and_overwritten_during_the_comparison_is_compared() {
        for (theirs, matches) in [(2, true), (3, false)] {
            let order = rpc::VerifyOrder { replicas: vec![1], ..Default::default() };
            let mut comparison = Comparison::new(order, ReplicaId(0), Sequence(9));
            let extent = Extent::new(0, CHUNK_BYTES, SEGMENT_BYTES).unwrap();
            comparison.applied(Sequence(10), &Change::<()>::Copy { from: 0, to: 1_025 });
            comparison.applied(Sequence(11), &Change::Write { extent, data: () });
            let result = finish(comparison, [&[(0, 1), (1_025, 2)], &[(0, 1), (1_025, theirs)]]);
            assert_eq!(result.matched == [1], matches, "{result:?}");
        }
    }

    #[test]
    fn only_blocks_written_during_the_comparison_may_differ() {
        let replicas: [&[_]; 2] = [&[(5, 2)], &[(5, 3)]];
        assert_eq!(compare(replicas, Some(5 * CHUNK_BYTES)).matched, [1]);
        assert_eq!(compare(replicas, Some(5 * CHUNK_BYTES + BLOCK_BYTES)).mismatched, [1]);
    }
}
