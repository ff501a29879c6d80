//! Changes to the inherited blocks of a clone, from feature level 4.
//!
//! The replica's inherited map is derived from its log, so a write of whole blocks takes them over in its own entry.
//! Only a block that changes in part must be copied up first.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::{
    entry::Payload,
    erasure::ChunkSet,
    geometry::{BLOCK_BYTES, Extent},
    inherited::{BlockSet, InheritedMap},
    peer::{Action, Refusal, Reply},
};

use super::{
    BLOCKS, Context, Probe, SegmentSnapshots, Step, Stored, Verdict, chunks_extent, gate::refuse,
    is_zero, table::TABLE_CHUNK,
};
use crate::replica::Time;

impl SegmentSnapshots {
    /// The inherited blocks of a live chunk, according to `map` once that is installed.
    pub(super) fn inherited(&self, chunk: u32, map: &InheritedMap) -> BlockSet {
        if map.is_installed() && self.table.origin().is_clone() {
            map.blocks(chunk)
        } else if self.table.inherits(chunk) {
            BlockSet::ALL
        } else {
            BlockSet::NONE
        }
    }

    pub(super) fn inherits_any(&self, extent: Extent, stored: &dyn Stored) -> bool {
        let part = |c| self.inherited(c, stored.inherited()) & BlockSet::within(c, extent.blocks());
        self.table.origin().is_clone() && extent.chunks().any(|chunk| !part(chunk).is_empty())
    }

    /// Judges a write, zeroing or compare-and-write of an extent with inherited blocks.
    pub(super) fn judge_inherited_change(
        &mut self,
        action: &Action<Payload>,
        extent: Extent,
        context: &mut Context<'_>,
    ) -> Verdict {
        let map = context.stored.inherited();
        let compares = matches!(action, Action::Compare { .. });
        if !map.is_installed() && context.has_block_maps && context.may_use_blocks {
            return self.await_map();
        }
        let is_whole = extent.whole_chunks() == extent.chunks() && !compares;
        if !(is_whole || map.is_installed() && context.has_block_maps) {
            return Verdict::Answer(Reply::Inherited);
        }
        if !map.is_installed() {
            let data = if let Action::Write { data, .. } = action { Some(data) } else { None };
            return self.judge_replacement(extent, data, context);
        }
        let is_inherited = |block: u32| map.blocks(block / BLOCKS).contains(block % BLOCKS);
        if compares || extent.edge_blocks().any(is_inherited) {
            return Verdict::Answer(Reply::InheritedEdges);
        }
        self.preserve_shared(extent, matches!(action, Action::Zero { .. }), context)
    }

    /// Makes a request wait until the inherited map is installed.
    fn await_map(&mut self) -> Verdict {
        if let Some(refusal) = self.refused.get(&TABLE_CHUNK) {
            return refuse(refusal.clone());
        }
        // A segment with data but no table is taken for a flattened one.
        if !self.is_stored && self.is_synced() {
            self.save_header();
        }
        self.wants_map = true;
        Verdict::Wait
    }

    /// Installs the inherited map in place of the table's bits, and empties it after a flatten.
    pub(super) fn advance_map(&mut self, context: &mut Context<'_>) {
        if !self.is_synced() {
            return;
        }
        let map = context.stored.inherited();
        let is_clone = self.table.origin().is_clone();
        // The table's bits are exact only between the copy-ups and replacements that set them.
        let is_quiet = self.copying.is_empty() && self.clearing.chunks.is_empty();
        if map.is_installed() || !is_clone {
            self.wants_map = false;
            if !is_clone && !map.is_empty() && context.has_room {
                context.inherit = Some(ChunkSet::default());
            }
        } else if self.wants_map && self.is_stored && is_quiet && context.has_room {
            self.wants_map = false;
            context.inherit = Some((0..TABLE_CHUNK).filter(|&c| self.table.inherits(c)).collect());
        }
    }

    /// A copy-up leaves the contents as they were, so no snapshot needs them preserved.
    pub(super) fn judge_copy_up(
        &mut self,
        extent: Extent,
        data: &Payload,
        context: &mut Context<'_>,
    ) -> Verdict {
        let chunk = extent.chunks().start;
        let map = context.stored.inherited();
        let is_whole = extent == chunks_extent(chunk, 1);
        let is_range = is_whole || context.has_block_maps && extent.edge_blocks().count() == 0;
        if extent.chunks().len() > 1 || !is_range && !is_zero(data) {
            return refuse(Refusal::Invalid);
        }
        if !self.is_synced() || self.is_busy(chunk) || self.filling.contains_key(&chunk) {
            return Verdict::Wait;
        }
        // Any other extent stands for a chunk that is a hole in the parent.
        let range = if is_range { extent } else { chunks_extent(chunk, 1) };
        let due = self.inherited(chunk, map) & BlockSet::within(chunk, range.blocks());
        if due.is_empty() {
            return Verdict::Probe(Probe::Barrier, Action::Extents { extent: range });
        }
        if let Some(refusal) = self.refused.get(&chunk).or(self.refused.get(&TABLE_CHUNK)) {
            return refuse(refusal.clone());
        }
        if !map.is_installed() {
            // Copy-ups of whole chunks must not starve a request that waits for the map.
            if self.wants_map || is_range && !is_whole && context.may_use_blocks {
                return self.await_map();
            }
            if is_range && !is_whole {
                return refuse(Refusal::Busy);
            }
            self.copy_up_chunk(chunk, data, context);
        } else if self.may_start(context) {
            for run in due.runs() {
                let blocks = chunk * BLOCKS + run.start..chunk * BLOCKS + run.end;
                let step = Step::Fill { chunk, blocks: blocks.len() as u32 };
                context.submit(
                    step,
                    fill(Extent::of_blocks(blocks), is_range.then_some((extent, data))),
                );
                *self.filling.entry(chunk).or_default() += 1;
            }
        }
        Verdict::Wait
    }

    /// `Differs` means that a client's write came first. The copy-up is judged again, without those blocks.
    pub(super) fn filled(&mut self, now: Time, chunk: u32, reply: Reply) {
        self.filling.entry(chunk).and_modify(|unanswered| *unanswered -= 1);
        self.filling.retain(|_, unanswered| *unanswered > 0);
        if !matches!(reply, Reply::Done(_) | Reply::Differs) {
            self.fail(now, chunk, reply);
        }
    }
}

/// The change that gives `blocks` their contents from a copy-up. Zeroes take no space.
fn fill(blocks: Extent, copy: Option<(Extent, &Payload)>) -> Action<Payload> {
    let part = copy.map(|(extent, Payload { data, sums })| {
        let bytes =
            (blocks.offset() - extent.offset()) as usize..(blocks.end() - extent.offset()) as usize;
        let sum_at = |byte: usize| byte / BLOCK_BYTES as usize * 8;
        Payload {
            sums: sums.slice(sum_at(bytes.start)..sum_at(bytes.end)),
            data: data.slice(bytes),
        }
    });
    match part.filter(|part| !is_zero(part)) {
        Some(data) => Action::Write { extent: blocks, data },
        None => Action::Zero { extent: blocks, discard: true },
    }
}
