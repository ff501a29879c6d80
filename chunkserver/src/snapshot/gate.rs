//! Decides when a client request may reach the replica, and copies the chunks that it would take from a snapshot.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeSet;

use tidewater_proto::{
    entry::Payload,
    geometry::{BLOCK_BYTES, CHUNK_BYTES, Extent},
    peer::{Action, Refusal, Reply},
    snapshot::{LIVE, PARENT, UNPLACED, USAGE},
};

use super::{
    Context, Keeper, Step, Stored, chunks_extent,
    keeper::Loading,
    table::{Source, TABLE_CHUNK},
};
use crate::replica::Time;

/// Chunks of one segment that are copied at a time.
const COPIES_MAX: usize = 16;

/// What to do with a client request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Give it to the replica now. The verdict is void after any other call to the keeper.
    Pass,
    /// Ask again after the keeper has made progress.
    Wait,
    Answer(Reply),
    /// Submit this action instead, and pass its reply to [`Keeper::probed`].
    Probe(Probe, Action<Payload>),
    /// Give this action to the replica now, under the request's operation id and token. Its reply goes both to the
    /// client and to [`Keeper::done`].
    Substitute(Step, Action<Payload>),
}

/// The assumption under which a read was started. The table may change while the read runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Probe(Source);

pub(super) fn is_zero(payload: &Payload) -> bool {
    payload.data.chunks(4096).all(|block| block.iter().fold(0, |any, byte| any | byte) == 0)
}

pub(super) fn refuse(refusal: Refusal) -> Verdict {
    Verdict::Answer(Reply::Refused(refusal))
}

impl Keeper {
    /// Whether reads of the live volume need no verdict.
    pub(crate) fn passes_reads(&self) -> bool {
        match self.loading {
            Loading::Done => !self.table.origin().is_clone(),
            Loading::Corrupt { .. } => !self.set.origin.is_clone(),
            Loading::Wanted | Loading::Running => false,
        }
    }

    /// Judges a request and starts the copies that it must wait for.
    pub(crate) fn judge(&mut self, action: &Action<Payload>, context: &mut Context<'_>) -> Verdict {
        match (action, self.loading) {
            (
                Action::Read { extent }
                | Action::Extents { extent }
                | Action::MapSnapshot { extent, .. },
                _,
            ) if self.is_clearing(*extent) => Verdict::Wait,
            (Action::Flush { .. } | Action::Extents { .. }, _) => Verdict::Pass,
            (Action::Read { .. }, _) if self.passes_reads() => Verdict::Pass,
            (_, Loading::Corrupt { .. }) => refuse(Refusal::Corrupt),
            (_, Loading::Wanted | Loading::Running) => Verdict::Wait,
            (Action::Read { extent }, _) => self.judge_inherited_read(*extent),
            (Action::Write { .. } | Action::Compare { .. } | Action::Zero { .. }, _)
                if !self.is_synced() || self.holds_writes() =>
            {
                Verdict::Wait
            }
            (Action::Write { extent, data }, _) if self.inherits_any(*extent) => {
                self.judge_replacement(*extent, Some(data), context)
            }
            (Action::Zero { extent, .. }, _) if self.inherits_any(*extent) => {
                self.judge_replacement(*extent, None, context)
            }
            (Action::Compare { extent, .. }, _) if self.inherits_any(*extent) => {
                Verdict::Answer(Reply::Inherited)
            }
            (Action::Write { extent, .. } | Action::Compare { extent, .. }, _) => {
                self.preserve_shared(*extent, false, context)
            }
            (Action::Zero { extent, .. }, _) => self.preserve_shared(*extent, true, context),
            (Action::CopyUp { extent, data }, _) => self.judge_copy_up(*extent, data, context),
            (Action::ReadSnapshot { snapshot: USAGE, extent }, _) => self.judge_usage(*extent),
            (Action::ReadSnapshot { snapshot, extent }, _) => {
                self.judge_snapshot_read(*snapshot, *extent)
            }
            // The replica's answer is discarded. Asking for it waits for a lease and for earlier writes.
            (Action::MapSnapshot { extent, .. }, _) => {
                Verdict::Probe(Probe(Source::Hole), Action::Extents { extent: *extent })
            }
        }
    }

    /// Must follow each pass over the waiting requests, so that a refusal does not outlive them.
    pub(crate) fn end_pass(&mut self) {
        self.refused.clear();
    }

    /// Turns the reply to a probe into the client's, or returns `None` if `action` must be judged again.
    pub(crate) fn probed(
        &self,
        action: &Action<Payload>,
        Probe(assumed): Probe,
        reply: Reply,
        stored: &dyn Stored,
    ) -> Option<Reply> {
        match (action, reply) {
            (_, Reply::Refused(refusal)) => Some(Reply::Refused(refusal)),
            (Action::Read { extent }, _) => {
                self.table.inherits(extent.chunks().start).then_some(Reply::Inherited)
            }
            (Action::MapSnapshot { extent, .. }, _) if self.is_clearing(*extent) => None,
            (Action::ReadSnapshot { snapshot: USAGE, extent }, _) => {
                let mut usage = self.table.usage();
                let live = stored.chunks().into_iter().filter(|&chunk| chunk < TABLE_CHUNK);
                usage.live = live.collect::<BTreeSet<_>>().len() as u32;
                Some(Reply::Data(Payload::new(*extent, usage.encode().into())))
            }
            // A read may see a write that started after it. Such a write first changes the table.
            (Action::ReadSnapshot { snapshot, extent }, reply) => {
                let source = self.table.source(*snapshot, extent.chunks().start);
                (self.has(*snapshot) && source == assumed).then_some(reply)
            }
            (Action::MapSnapshot { snapshot, since, extent }, _) => {
                Some(self.map(*snapshot, *since, *extent, stored))
            }
            (_, reply) => Some(reply),
        }
    }

    fn has(&self, snapshot: u64) -> bool {
        self.table.snapshots().contains_key(&snapshot)
    }

    fn inherits_any(&self, extent: Extent) -> bool {
        extent.chunks().any(|chunk| self.table.inherits(chunk))
    }

    fn judge_usage(&self, extent: Extent) -> Verdict {
        if (extent.offset(), extent.len()) != (0, BLOCK_BYTES) {
            refuse(Refusal::Invalid)
        } else if !self.is_synced() || !self.clearing.chunks.is_empty() {
            Verdict::Wait
        } else {
            let extent = chunks_extent(0, TABLE_CHUNK);
            Verdict::Probe(Probe(Source::Hole), Action::Extents { extent })
        }
    }

    fn judge_inherited_read(&self, extent: Extent) -> Verdict {
        if !self.inherits_any(extent) {
            Verdict::Pass
        } else if extent.chunks().len() > 1 {
            refuse(Refusal::Invalid)
        } else {
            // Only a primary with a lease knows that no successor has copied the chunk up.
            Verdict::Probe(Probe(Source::Inherited), Action::Extents { extent })
        }
    }

    fn judge_snapshot_read(&self, snapshot: u64, extent: Extent) -> Verdict {
        if !self.has(snapshot) || extent.chunks().len() > 1 {
            return refuse(Refusal::Invalid);
        }
        match self.table.source(snapshot, extent.chunks().start) {
            Source::Inherited => Verdict::Answer(Reply::Inherited),
            Source::Hole => {
                let zeroes = vec![0; extent.len() as usize];
                Verdict::Answer(Reply::Data(Payload::new(extent, zeroes.into())))
            }
            source @ Source::Chunk(chunk) => {
                let offset = u64::from(chunk) * CHUNK_BYTES + extent.offset() % CHUNK_BYTES;
                let extent = Extent::stored(offset, extent.len()).expect("within one chunk");
                Verdict::Probe(Probe(source), Action::Read { extent })
            }
        }
    }

    fn map(&self, snapshot: u64, since: Option<u64>, extent: Extent, stored: &dyn Stored) -> Reply {
        let is_known = |id: u64| id == LIVE || id == UNPLACED || self.has(id);
        if !is_known(snapshot) || !since.is_none_or(|id| id == PARENT || is_known(id)) {
            return Reply::Refused(Refusal::Invalid);
        }
        let source = |id: u64, chunk: u32| match self.table.source(id, chunk) {
            _ if id == UNPLACED && self.table.origin().is_clone() => Source::Inherited,
            _ if id == UNPLACED => Source::Hole,
            // A version always has data, but with durability `flush` it is recorded before it reaches the store.
            Source::Chunk(at) if at == chunk && !stored.holds(at) => Source::Hole,
            source => source,
        };
        let mut runs: Vec<(u32, bool)> = Vec::new();
        for chunk in extent.chunks() {
            let start = (u64::from(chunk) * CHUNK_BYTES).max(extent.offset());
            let bytes = ((u64::from(chunk + 1) * CHUNK_BYTES).min(extent.end()) - start) as u32;
            let marked = match since {
                // A failover can still undo the copy-up of a busy chunk.
                Some(PARENT) => {
                    let is_settled = !self.table.origin().is_clone() || !self.is_busy(chunk);
                    is_settled && source(snapshot, chunk) != Source::Inherited
                }
                Some(since) => source(since, chunk) != source(snapshot, chunk),
                None => matches!(source(snapshot, chunk), Source::Chunk(_)),
            };
            match runs.last_mut() {
                Some((run, kind)) if *kind == marked => *run += bytes,
                _ => runs.push((bytes, marked)),
            }
        }
        Reply::Extents(runs)
    }

    /// Passes a change once no snapshot needs the stored contents of its chunks.
    pub(super) fn preserve_shared(
        &mut self,
        extent: Extent,
        zeroes: bool,
        context: &mut Context<'_>,
    ) -> Verdict {
        if let Some((_, refusal)) = self.refused.range(extent.chunks()).next() {
            return refuse(refusal.clone());
        }
        let mut verdict = Verdict::Pass;
        for chunk in extent.chunks() {
            if self.is_busy(chunk) {
                verdict = Verdict::Wait;
            } else if self.table.is_shared(chunk) {
                // No write to a shared chunk has been sequenced since the marker, so the store is current.
                match (context.stored.holds(chunk), zeroes) {
                    (true, _) => self.start_copy(chunk, context),
                    (false, false) => self.record_version(chunk, None),
                    (false, true) => continue,
                }
                verdict = Verdict::Wait;
            }
        }
        verdict
    }

    fn is_busy(&self, chunk: u32) -> bool {
        self.copying.contains_key(&chunk)
            || self.is_saving(chunk)
            || self.clearing.chunks.contains(&chunk)
    }

    /// The chunks of the snapshot area that a new version may use.
    pub(super) fn free_chunks(&self) -> impl Iterator<Item = u32> {
        let is_free = |to: &u32| {
            !self.sweeping.contains(to) && !self.copying.values().any(|taken| *taken == Some(*to))
        };
        self.table.unused_chunks().filter(is_free)
    }

    fn may_copy(&self, context: &Context<'_>) -> bool {
        context.budget > 0 && self.copying.len() < COPIES_MAX && self.paused.is_none()
    }

    fn start_copy(&mut self, chunk: u32, context: &mut Context<'_>) {
        if self.may_copy(context) {
            self.copying.insert(chunk, None);
            context.submit(Step::Read { chunk }, Action::Read { extent: chunks_extent(chunk, 1) });
        }
    }

    pub(super) fn chunk_read(
        &mut self,
        now: Time,
        chunk: u32,
        reply: Reply,
        context: &mut Context<'_>,
    ) {
        let Reply::Data(data) = reply else { return self.copy_failed(now, chunk, reply) };
        if is_zero(&data) {
            self.copying.remove(&chunk);
            return self.record_version(chunk, None);
        }
        let Some(to) = self.free_chunks().next() else {
            return self.copy_failed(now, chunk, Reply::Refused(Refusal::NoSpace));
        };
        self.garbage.remove(&to);
        self.copying.insert(chunk, Some(to));
        let extent = chunks_extent(to, 1);
        context.submit(Step::Preserve { chunk, to }, Action::Write { extent, data });
    }

    pub(super) fn chunk_preserved(&mut self, now: Time, chunk: u32, to: u32, reply: Reply) {
        if matches!(reply, Reply::Done(_)) {
            self.copying.remove(&chunk);
            self.record_version(chunk, Some(to));
        } else {
            // The target may have been garbage before it was reserved.
            self.garbage.insert(to);
            self.copy_failed(now, chunk, reply);
        }
    }

    fn record_version(&mut self, chunk: u32, to: Option<u32>) {
        if self.table.preserve(chunk, to) {
            self.unsaved.insert(chunk);
        } else {
            self.garbage.extend(to);
        }
    }

    fn copy_failed(&mut self, now: Time, chunk: u32, reply: Reply) {
        self.copying.remove(&chunk);
        if let Reply::Refused(refusal @ (Refusal::NoSpace | Refusal::Corrupt)) = reply {
            self.refused.insert(chunk, refusal);
        } else {
            self.pause(now);
        }
    }

    /// A copy-up leaves the chunk's contents as they were, so no snapshot needs a version.
    fn judge_copy_up(
        &mut self,
        extent: Extent,
        data: &Payload,
        context: &mut Context<'_>,
    ) -> Verdict {
        let chunk = extent.chunks().start;
        if extent != chunks_extent(chunk, 1) && (extent.chunks().len() > 1 || !is_zero(data)) {
            return refuse(Refusal::Invalid);
        }
        if !self.is_synced() || self.is_busy(chunk) {
            return Verdict::Wait;
        }
        if !self.table.inherits(chunk) {
            return Verdict::Answer(Reply::Done(self.saved));
        }
        if let Some(refusal) = self.refused.get(&chunk).or(self.refused.get(&TABLE_CHUNK)) {
            return refuse(refusal.clone());
        }
        if !self.is_stored {
            self.save_header();
        } else if is_zero(data) {
            // An inherited chunk is never stored, so it is already a hole.
            self.take_ownership(chunk);
        } else if self.may_copy(context) {
            self.copying.insert(chunk, None);
            context.submit(Step::CopyUp { chunk }, Action::Write { extent, data: data.clone() });
        }
        Verdict::Wait
    }

    pub(super) fn chunk_copied_up(&mut self, now: Time, chunk: u32, reply: Reply) {
        if !matches!(reply, Reply::Done(_)) {
            return self.copy_failed(now, chunk, reply);
        }
        self.copying.remove(&chunk);
        self.take_ownership(chunk);
    }
}
