//! Sequencing of erasure-coded chunks at the primary. See docs/internals/erasure.md.
//!
//! Every decision here is made against the coded map with the uncommitted tail applied, at the moment when an
//! entry gets its sequence. Members only apply the entries.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::ops::Range;

use tidewater_proto::{
    coded::CodedMap,
    entry::Change,
    erasure::ChunkSet,
    geometry::{CHUNK_BYTES, Extent, SEGMENT_BYTES, SNAPSHOT_AREA},
    ids::{BaseId, Epoch},
    peer::{Refusal, Reply},
};

use super::{
    Effect, Replica, RequestId, Role,
    requests::{PendingCompare, PendingWrite, RequestHandler},
};

/// Limits on the number and total payload of a segment's requests that wait for a thaw (INV-BOUND).
const FROZEN_MAX: usize = 256;
const FROZEN_BYTES_MAX: u64 = 8 << 20;

/// An input that concerns coded chunks. Only an active primary acts on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CodingEvent<P> {
    /// Starts tracking changes for a new base. Must precede the reads of the base's chunks.
    Cut(BaseId),
    /// Sequences `Code` entries for those of `chunks` that have not changed since the cut.
    Code {
        /// A base that the record lists as ready.
        base: BaseId,
        /// Chunks that the base contains.
        chunks: Range<u32>,
    },
    /// Turns a coded chunk back into a replicated one by writing its data. The reply is `Done`, a refusal, or `Differs`
    /// if the chunk no longer refers to `base`.
    Thaw {
        /// Identifies the thaw in its reply.
        id: RequestId,
        /// Chunk within the segment.
        chunk: u32,
        /// The base from which `data` was fetched.
        base: BaseId,
        /// The entire chunk.
        data: P,
    },
    /// Answer to [`CodingEffect::Thaw`].
    ThawEnded {
        /// Chunk within the segment.
        chunk: u32,
        /// The refusal for the requests that still wait for the chunk. With `None`, the primary requests another thaw.
        refusal: Option<Refusal>,
    },
}

/// An action that involves coded chunks. The driver must first execute all other effects of the same step, so that
/// its store agrees with [`Replica::coded`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CodingEffect {
    /// Like [`Effect::Read`], for an extent that touches a coded chunk.
    Read(RequestId, Extent),
    /// Like [`Effect::Extents`], for an extent that touches a coded chunk.
    Extents(RequestId, Extent),
    /// Fetch a chunk for [`CodingEvent::Thaw`], because requests wait for it.
    Thaw(u32),
}

/// A request that would change part of a coded chunk.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Frozen<P> {
    Write(PendingWrite<P>),
    Compare(PendingCompare<P>, Epoch),
}

impl<P> Frozen<P> {
    fn id(&self) -> RequestId {
        match self {
            Self::Write(write) => write.id,
            Self::Compare(compare, _) => compare.id,
        }
    }

    fn payload_bytes(&self) -> u64 {
        match self {
            Self::Write(PendingWrite { change: Change::Write { extent, .. }, .. }) => extent.len(),
            Self::Write(_) => 0,
            Self::Compare(compare, _) => 2 * compare.extent.len(),
        }
    }
}

/// A serving primary's view of the coded chunks.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Coding<P> {
    /// The coded map as of the last entry of the log.
    pub(super) tail: CodedMap,
    /// The base being built, and the chunks that have changed since its cut.
    cut: Option<Box<(BaseId, ChunkSet)>>,
    /// Requests with the chunk that each waits for. In arrival order, so that a retry never overtakes its original.
    frozen: Vec<(u32, Frozen<P>)>,
}

impl<P> Default for Coding<P> {
    fn default() -> Self {
        Self { tail: CodedMap::default(), cut: None, frozen: Vec::new() }
    }
}

impl<P> Coding<P> {
    /// Updates the coded map and the changed chunks. Must be called for every change that the primary sequences.
    pub(super) fn sequenced(&mut self, change: &Change<P>) {
        assert!(
            change.extent().is_none_or(|extent| self.tail.partly_covered(extent).is_none()),
            "INV-CODED: no entry changes part of a coded chunk"
        );
        self.tail.apply(change);
        if let Some(cut) = &mut self.cut {
            mark_changed(&mut cut.1, change);
        }
    }

    pub(super) fn drain_frozen(&mut self) -> impl Iterator<Item = RequestId> {
        self.frozen.drain(..).map(|(_, request)| request.id())
    }
}

fn mark_changed<P>(changed: &mut ChunkSet, change: &Change<P>) {
    let chunks = change.extent().into_iter().flat_map(Extent::chunks);
    for chunk in chunks.filter(|chunk| *chunk < SNAPSHOT_AREA.start) {
        changed.insert(chunk);
    }
}

fn chunks_extent(chunks: &Range<u32>) -> Extent {
    let first = u64::from(chunks.start);
    let count = chunks.len() as u64;
    Extent::new(first * CHUNK_BYTES, count * CHUNK_BYTES, SEGMENT_BYTES)
        .expect("only chunks of the segment are coded")
}

impl<P: Clone> RequestHandler<'_, P> {
    pub(super) fn coding_event(&mut self, event: CodingEvent<P>) {
        match event {
            CodingEvent::Cut(base) => self.cut(base),
            CodingEvent::Code { base, chunks } => self.code(base, chunks),
            CodingEvent::Thaw { id, chunk, base, data } => {
                let credentials = (self.serving.epoch, self.serving.token);
                let change = Change::Write { extent: chunks_extent(&(chunk..chunk + 1)), data };
                let write = PendingWrite::thaw(id, credentials, base, change);
                self.write_again(write);
            }
            CodingEvent::ThawEnded { chunk, refusal } => self.thaw_ended(chunk, refusal),
        }
    }

    /// The builder reads committed data, so the chunks of uncommitted entries count as changed.
    fn cut(&mut self, base: BaseId) {
        let mut changed = ChunkSet::default();
        self.log.uncommitted().for_each(|entry| mark_changed(&mut changed, &entry.change));
        self.serving.coding.cut = Some(Box::new((base, changed)));
    }

    fn code(&mut self, base: BaseId, chunks: Range<u32>) {
        if !self.serving.is_active(self.log.commit) {
            return;
        }
        let Some((_, changed)) = self.serving.coding.cut.as_deref().filter(|(cut, _)| *cut == base)
        else {
            return;
        };
        if !self.record.ready_bases.contains(&(base, self.serving.epoch)) {
            return;
        }
        // Skip the chunks of accepted compare-and-writes, which are sequenced without checking the coded map again.
        let is_compared = |chunk: u32| {
            self.serving.compares.iter().any(|compare| compare.extent.chunks().contains(&chunk))
        };
        // A thaw writes every block, and so would replace the inherited ones with zeroes.
        let chunks = chunks.filter(|&chunk| self.serving.inheritance.tail.blocks(chunk).is_empty());
        let mut runs: Vec<Range<u32>> = Vec::new();
        for chunk in chunks.filter(|&chunk| !changed.contains(chunk) && !is_compared(chunk)) {
            match runs.last_mut() {
                Some(run) if run.end == chunk => run.end += 1,
                _ => runs.push(chunk..chunk + 1),
            }
        }
        for run in runs {
            self.append_change(None, 0, Change::Code { extent: chunks_extent(&run), base });
        }
        self.replicate();
    }

    /// Makes a request wait until `chunk` is no longer coded.
    pub(super) fn freeze(&mut self, chunk: u32, request: Frozen<P>) {
        let is_full = self.no_room(&[chunk]) == Some(Refusal::NoSpace);
        let frozen = &mut self.serving.coding.frozen;
        let bytes: u64 = frozen.iter().map(|(_, other)| other.payload_bytes()).sum();
        if is_full {
            self.out.push(Effect::Reply(request.id(), Reply::Refused(Refusal::NoSpace)));
        } else if frozen.len() >= FROZEN_MAX || bytes + request.payload_bytes() > FROZEN_BYTES_MAX {
            self.out.push(Effect::Reply(request.id(), Reply::Refused(Refusal::Busy)));
        } else {
            if frozen.iter().all(|(other, _)| *other != chunk) {
                self.out.push(Effect::Coding(CodingEffect::Thaw(chunk)));
            }
            frozen.push((chunk, request));
        }
    }

    /// Resumes the requests whose chunk is no longer coded, checking their epoch, token and duplicate status again.
    pub(super) fn release_frozen(&mut self) {
        let Coding { tail, frozen, .. } = &mut self.serving.coding;
        if frozen.is_empty() {
            return;
        }
        let thawed = frozen.extract_if(.., |(chunk, _)| tail.base_of(*chunk).is_none());
        let thawed: Vec<_> = thawed.collect();
        for (_, request) in thawed {
            match request {
                Frozen::Write(write) => self.write_again(write),
                Frozen::Compare(compare, epoch) => self.compare_again(compare, epoch),
            }
        }
    }

    fn thaw_ended(&mut self, chunk: u32, refusal: Option<Refusal>) {
        let frozen = &mut self.serving.coding.frozen;
        if let Some(refusal) = refusal {
            for (_, request) in frozen.extract_if(.., |(other, _)| *other == chunk) {
                self.out.push(Effect::Reply(request.id(), Reply::Refused(refusal.clone())));
            }
        } else if frozen.iter().any(|(other, _)| *other == chunk) {
            self.out.push(Effect::Coding(CodingEffect::Thaw(chunk)));
        }
    }
}

impl<P: Clone> Replica<P> {
    /// The coded map as of the commit point. It is meaningless while the replica is being filled.
    pub fn coded(&self) -> &CodedMap {
        &self.log.applied.coded
    }

    /// The coded map as of the last entry, if this replica is serving.
    pub(crate) fn coded_tail(&self) -> Option<&CodedMap> {
        let Role::Serving(s) = &self.role else { return None };
        Some(&s.coding.tail)
    }
}
