//! Changes to the inherited blocks of a clone.
//!
//! The replica's inherited map is derived from its log, so the entry that writes a whole block also ends its
//! inheritance. Only a block that changes in part must be copied up first.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;

use tidewater_proto::{
    entry::Payload,
    erasure::ChunkSet,
    geometry::{BLOCK_BYTES, Extent},
    inherited::{BlockSet, InheritedMap},
    peer::{Action, Reply},
};

use super::{
    Area, BLOCKS, Context, GateDecision, Step, Stored,
    failures::Failures,
    gate::refuse,
    is_zero,
    table::{TABLE_CHUNK, Table},
    table_store::TableStore,
};
use crate::replica::Time;

/// The inherited blocks of a live chunk, according to `map` once that is installed.
pub(super) fn inherited_blocks(table: &Table, chunk: u32, map: &InheritedMap) -> BlockSet {
    if map.is_installed() && table.origin().is_clone() {
        map.blocks(chunk)
    } else if table.inherits(chunk) {
        BlockSet::ALL
    } else {
        BlockSet::NONE
    }
}

pub(super) fn inherits_any(table: &Table, extent: Extent, stored: &dyn Stored) -> bool {
    let overlaps = |chunk| {
        let inherited = inherited_blocks(table, chunk, stored.inherited());
        !(inherited & BlockSet::within(chunk, extent.blocks())).is_empty()
    };
    table.origin().is_clone() && extent.chunks().any(overlaps)
}

/// Installs the inherited map, and copies up single blocks.
#[derive(Debug, Default)]
pub(super) struct BlockInheritance {
    /// The chunks that are being copied up, each with the number of unanswered steps.
    filling: BTreeMap<u32, usize>,
    /// A request waits for the inherited map.
    wants_map: bool,
}

impl BlockInheritance {
    pub(super) fn is_idle(&self) -> bool {
        self.filling.is_empty()
    }

    pub(super) fn is_filling(&self, chunk: u32) -> bool {
        self.filling.contains_key(&chunk)
    }

    pub(super) fn wants_map(&self) -> bool {
        self.wants_map
    }

    /// Makes a request wait until the inherited map is installed.
    pub(super) fn await_map(&mut self, area: &mut Area) -> GateDecision {
        if let Some(refusal) = area.failures.of_table() {
            return refuse(refusal);
        }
        // Save the table first, because rebuilt metadata takes a segment with data but no table for an ordinary one.
        if !area.store.is_stored() && area.store.is_synced() {
            area.store.save_header();
        }
        self.wants_map = true;
        GateDecision::Wait
    }

    /// Installs the inherited map in place of the table's per-chunk bits, and empties the map after a flatten. The bits are exact
    /// only while the segment `is_quiet`, that is, while no whole chunk is being copied, copied up or cleared.
    pub(super) fn advance(
        &mut self,
        store: &TableStore,
        is_quiet: bool,
        context: &mut Context<'_>,
    ) {
        if !store.is_synced() {
            return;
        }
        let table = store.table();
        let map = context.stored.inherited();
        let is_clone = table.origin().is_clone();
        if map.is_installed() || !is_clone {
            self.wants_map = false;
            if !is_clone && !map.is_empty() && context.has_room {
                context.inherit = Some(ChunkSet::default());
            }
        } else if self.wants_map && store.is_stored() && is_quiet && context.has_room {
            self.wants_map = false;
            context.inherit = Some((0..TABLE_CHUNK).filter(|&c| table.inherits(c)).collect());
        }
    }

    /// Copies up the `due` blocks of a chunk. `copy` is `None` if the chunk is a hole in the parent.
    pub(super) fn copy_up(
        &mut self,
        chunk: u32,
        due: BlockSet,
        copy: Option<(Extent, &Payload)>,
        context: &mut Context<'_>,
    ) {
        let own = due - context.stored.inherited().blocks(chunk);
        assert!(own.is_empty(), "INV-INHERIT: a copy-up replaces no own block");
        for run in due.runs() {
            let blocks = chunk * BLOCKS + run.start..chunk * BLOCKS + run.end;
            let step = Step::Fill { chunk, blocks: blocks.len() as u32 };
            context.submit(step, fill(Extent::of_blocks(blocks), copy));
            *self.filling.entry(chunk).or_default() += 1;
        }
    }

    /// Handles the reply to a copy-up. `Differs` means that a client wrote some of the blocks first, so the copy-up is
    /// retried without those blocks.
    pub(super) fn filled(&mut self, now: Time, chunk: u32, reply: Reply, failures: &mut Failures) {
        self.filling.entry(chunk).and_modify(|unanswered| *unanswered -= 1);
        self.filling.retain(|_, unanswered| *unanswered > 0);
        if !matches!(reply, Reply::Done(_) | Reply::Differs) {
            failures.fail_chunk(now, chunk, reply);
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
