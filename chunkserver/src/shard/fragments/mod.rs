//! The fragment service: stores, reads, writes and rebuilds the fragments of erasure-coded data. It never steps a
//! replica; the primary collects its results as [`FragmentEvent`]s. See docs/internals/erasure.md.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `holder` | this shard's fragments, and requests for them |
//! | `fetch` | direct and degraded reads |
//! | `writer` | building a base |
//! | `rebuild` | building the replacement of a fragment |
//! | `upkeep` | reports to the meta leader, the rebuild queue and device drain |
//! | `context` | messages and retries |
//! | `work` | worker threads and the memory budget |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod context;
mod fetch;
mod holder;
mod rebuild;
mod upkeep;
mod work;
mod writer;

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use tidewater_proto::{
    entry::Payload,
    erasure::{BaseId, ChunkSet, CodingReport, FragmentDescription, FragmentHash},
    geometry::Extent,
    ids::{ReplicaId, RunId, SegmentId, ServerId},
    peer::Refusal,
    record::SegmentRecord,
    rpc::{FragmentBody, fragment_body::Kind},
};
use tokio::sync::Notify;

pub(crate) use self::work::CodingBudget;
use self::{
    context::{Context, Message, Shared},
    fetch::{ClientRead, Fetches, Purpose},
    holder::Holder,
    rebuild::{End, Rebuild},
    upkeep::Upkeep,
    work::Done,
    writer::{Build, BuildError},
};
use super::{Local, Pace, Peers, Replicas, Shard, Space};
use crate::store::{Contents, FragmentStore, ReadError, Recovered, device::ServiceState};

/// The first store tag of the fragment service. The shard's other tags count up from 1.
pub(super) const TAGS: u64 = 1 << 63;

/// A result for the primary.
#[derive(Debug)]
pub(super) enum FragmentEvent {
    /// The verified data of a [`Service::fetch`]. The refusal is `Busy` while unavailable fragments may still return,
    /// and `Corrupt` if too few can return to decode the data.
    Fetched { ticket: u64, result: Result<Payload, Refusal> },
    /// A build has ended. If every fragment is durable and verified, `hashes` is present and indexed by column.
    BuildEnded { segment: SegmentId, base: BaseId, hashes: Option<Vec<FragmentHash>> },
}

/// A shard's counters for erasure-coded data.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct FragmentCounters {
    /// Number of fragments on the shard.
    pub held: AtomicU64,
    /// Reads of coded data that one fragment answered.
    pub direct_reads: AtomicU64,
    /// Reads of coded data that were decoded from other fragments.
    pub decoded_reads: AtomicU64,
    /// Reads of coded data that failed or had to be retried.
    pub failed_reads: AtomicU64,
    /// Chunk bytes encoded for new bases.
    pub encoded_bytes: AtomicU64,
    /// Bytes of pieces written to this shard's fragments.
    pub stored_bytes: AtomicU64,
    /// Bytes of pieces written to replacement fragments.
    pub rebuilt_bytes: AtomicU64,
    /// Fragments in which a corrupt piece was found.
    pub damaged: AtomicU64,
}

/// A shard's fragment service.
pub(super) struct Fragments {
    shared: Shared,
    parts: Parts,
}

#[derive(Default)]
struct Parts {
    holder: Holder,
    fetches: Fetches,
    build: Option<Build>,
    rebuild: Option<Rebuild>,
    upkeep: Upkeep,
}

impl Fragments {
    /// Creates a service that does all work on the caller's thread, deterministically.
    pub(super) fn new(run: RunId) -> Self {
        Self { shared: Shared::new(run), parts: Parts::default() }
    }

    /// Moves the work to threads and shares `budget` with the server's other shards. The returned `Notify` fires when
    /// [`Shard::end_turn`] has work to do.
    pub(super) fn start_threads(&mut self, budget: CodingBudget) -> io::Result<Arc<Notify>> {
        self.shared.budget = budget;
        self.shared.workers.start_threads()
    }

    pub(super) fn service<'a>(
        &'a mut self,
        local: &'a Local,
        replicas: &'a Replicas,
        store: FragmentStore<'a>,
        space: &'a mut Space,
        pace: &'a mut Pace,
        peers: &'a Peers,
    ) -> Service<'a> {
        let now = local.now();
        let server = local.server;
        let turn = &*local.turn;
        let counters = &local.counters.fragments;
        let shared = &mut self.shared;
        let records = &replicas.records;
        let context =
            Context { now, server, shared, store, space, pace, records, peers, counters, turn };
        Service { parts: &mut self.parts, context }
    }

    pub(super) fn take_events(&mut self) -> Vec<FragmentEvent> {
        std::mem::take(&mut self.shared.events)
    }

    pub(super) fn recover(&mut self, contents: &Contents, found: &Recovered) {
        self.parts.holder.recover(contents, found);
    }

    /// Notes a new record, which the next tick compares with the local fragments.
    pub(super) fn observe(&mut self, record: &SegmentRecord) {
        if !record.coding.bases.is_empty() {
            self.parts.holder.changed.insert(record.segment);
        }
    }

    /// Forgets a retired id before the store deletes it.
    pub(super) fn delete(&mut self, id: ReplicaId) {
        self.parts.holder.delete(id);
    }

    /// Records the state of the devices whose outage keeps `id` out of service. Returns whether `id` is a fragment.
    pub(super) fn set_outage(&mut self, id: ReplicaId, state: Option<ServiceState>) -> bool {
        self.parts.holder.set_outage(id, state)
    }

    pub(super) fn resume(&mut self, contents: &Contents, found: &Recovered) {
        self.parts.holder.resume(contents, found);
    }

    /// Describes all fragments for a restored metadata cluster.
    pub(super) fn describe(&mut self) -> Vec<FragmentDescription> {
        self.parts.holder.forget_deletions();
        self.parts.holder.descriptions().cloned().collect()
    }

    pub(super) fn has_lone_read(&self) -> bool {
        self.parts.holder.has_lone_read()
    }
}

impl Parts {
    fn receive(&mut self, context: &mut Context<'_>, from: ServerId, message: &Message) {
        if matches!(message.body.kind(), Kind::Read | Kind::Put | Kind::Seal) {
            return self.holder.serve(context, from, message);
        }
        if self.fetches.answer(context, message) {
            return;
        }
        if let Some(Err(error)) =
            self.build.as_mut().map(|b| b.answer(context, &mut self.fetches, message))
        {
            self.end_build(context, Err(error));
        }
        let end = self.rebuild.as_mut().and_then(|rebuild| rebuild.answer(context, message));
        self.end_rebuild(context, end);
    }

    /// Handles local messages and finished work until there is none.
    fn advance(&mut self, context: &mut Context<'_>) {
        loop {
            self.fetches.start_queued(context);
            let end = self.rebuild.as_mut().and_then(|r| r.advance(context, &mut self.fetches));
            self.end_rebuild(context, end);
            let finished = context.shared.workers.finished();
            if finished.is_empty()
                && context.shared.local.is_empty()
                && self.fetches.done.is_empty()
            {
                return;
            }
            for done in finished {
                self.worked(context, done);
            }
            let here = context.server;
            while let Some(message) = context.shared.local.pop_front() {
                self.receive(context, here, &message);
            }
            self.deliver_pieces(context);
        }
    }

    fn worked(&mut self, context: &mut Context<'_>, done: Done) {
        match done {
            Done::Encoded { base, stripe, pieces } => {
                if let Some(build) = self.build(base) {
                    build.encoded(context, stripe, pieces);
                }
            }
            Done::Decoded { fetch, piece } => self.fetches.decoded(context, fetch, piece),
            Done::Digested { tag, digest } => self.holder.digested(context, tag, &digest),
            Done::ParityRead { tag, piece } => self.holder.piece_read(context, tag, piece),
            Done::ParityScrubbed { has_checks: true, .. } => {}
            Done::ParityScrubbed { id, stripe, .. } => self.holder.damage(context, id, stripe),
        }
    }

    fn deliver_pieces(&mut self, context: &mut Context<'_>) {
        while let Some((purpose, result)) = self.fetches.done.pop_front() {
            if let Purpose::Rebuild { stripe } = purpose {
                let end = self.rebuild.as_mut().and_then(|r| r.fetched(context, stripe, result));
                self.end_rebuild(context, end);
                continue;
            }
            match self.build.as_mut().map(|build| build.tried(result)) {
                Some(Ok(false)) | None => {}
                Some(end) => self.end_build(context, end.map(drop)),
            }
        }
    }

    fn tick(&mut self, context: &mut Context<'_>) {
        context.send_unsent();
        self.fetches.tick(context);
        if let Some(Err(error)) = self.build.as_mut().map(|b| b.tick(context, &mut self.fetches)) {
            self.end_build(context, Err(error));
        }
        self.upkeep.tick(context, &mut self.holder);
        if self.rebuild.is_none() {
            self.rebuild = self.upkeep.next_rebuild(context, &self.holder);
        }
        context.counters.held.store(self.holder.ids().len() as u64, Relaxed);
    }

    fn build(&mut self, base: BaseId) -> Option<&mut Build> {
        self.build.as_mut().filter(|build| build.id() == base)
    }

    fn take_build(&mut self) -> Option<Build> {
        self.fetches.cancel(|purpose| purpose == Purpose::Trial);
        self.build.take()
    }

    fn end_build(&mut self, context: &mut Context<'_>, end: Result<(), BuildError>) {
        let Some(build) = self.take_build() else { return };
        let segment = build.segment;
        let base = build.id();
        if let Err(error) = end {
            tracing::warn!(%segment, %base, %error, "cannot erasure-code a segment");
        }
        let hashes = end.is_ok().then(|| build.hashes());
        context.emit(FragmentEvent::BuildEnded { segment, base, hashes });
    }

    fn end_rebuild(&mut self, context: &Context<'_>, end: Option<End>) {
        if let Some(end) = end
            && let Some(rebuild) = self.rebuild.take()
        {
            self.fetches.cancel(|purpose| matches!(purpose, Purpose::Rebuild { .. }));
            self.upkeep.rebuild_ended(context.now, rebuild.order, end);
        }
    }
}

/// The fragment service with the parts of the shard that it borrows.
pub(super) struct Service<'a> {
    parts: &'a mut Parts,
    context: Context<'a>,
}

impl Service<'_> {
    /// Reads `extent`, which must lie within one chunk, from a base. Exactly one `Fetched` event follows.
    pub(super) fn fetch(&mut self, ticket: u64, segment: SegmentId, base: BaseId, extent: Extent) {
        let read = ClientRead { ticket, segment, base, extent, since: self.context.now };
        self.parts.fetches.read(&mut self.context, read);
    }

    /// Starts writing the fragments of a base that the record lists as building. Returns false if the server is
    /// busy with another base. Unless the build is aborted, a `BuildEnded` event follows.
    pub(super) fn begin_base(&mut self, base: (SegmentId, BaseId), chunks: ChunkSet) -> bool {
        let build = Build::begin(&self.context, base, chunks);
        build.map(|build| self.parts.build = Some(build)).is_some()
    }

    /// Returns the next chunk to pass to [`feed_base`](Self::feed_base), if memory and the rebuild rate allow.
    pub(super) fn next_base_chunk(&mut self, base: BaseId) -> Option<u32> {
        self.parts.build(base)?.next_chunk(&mut self.context)
    }

    /// Supplies a whole chunk. With `None`, the base stores zeroes, and the chunk must never refer to it.
    pub(super) fn feed_base(&mut self, base: BaseId, chunk: u32, data: Option<Payload>) {
        if let Some(build) = self.parts.build(base) {
            build.feed(&mut self.context, chunk, data);
        }
    }

    /// Stops writing a base. Its fragments stay until a record retires them.
    pub(super) fn abort_base(&mut self, base: BaseId) {
        if self.parts.build(base).is_some() {
            self.parts.take_build();
        }
    }

    pub(super) fn advance(&mut self) {
        self.parts.advance(&mut self.context);
    }

    /// Runs the timers, and returns the reports for the meta leader.
    pub(super) fn tick(&mut self) -> Vec<CodingReport> {
        self.parts.tick(&mut self.context);
        std::mem::take(&mut self.parts.upkeep.reports)
    }

    pub(super) fn receive(&mut self, from: ServerId, body: FragmentBody, data: Bytes) {
        self.parts.receive(&mut self.context, from, &Message { body, data });
    }

    pub(super) fn read_done(&mut self, tag: u64, result: Result<Payload, ReadError>) {
        self.parts.holder.read_done(&mut self.context, tag, result);
    }

    pub(super) fn written(&mut self, tag: u64) {
        self.parts.holder.written(&mut self.context, tag);
    }

    /// Handles the scrub's result for a chunk of `id`. Does nothing if `id` is not a fragment.
    pub(super) fn scrubbed(&mut self, id: ReplicaId, extent: Extent, is_corrupt: bool) {
        if is_corrupt {
            self.parts.holder.damage(&self.context, id, extent.chunks().start);
        } else {
            self.parts.holder.scrubbed(&mut self.context, id, extent.chunks().start);
        }
    }
}

impl Shard {
    pub(super) fn fragments(&mut self) -> Service<'_> {
        let Self { fragments, local, replicas, store, space, pace, peers, .. } = self;
        fragments.service(local, replicas, store.fragments(), space, pace, peers)
    }
}
