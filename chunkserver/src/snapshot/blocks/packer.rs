//! Queues the blocks that have been read, and writes them to packs, one round at a time.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::VecDeque;

use tidewater_proto::{
    entry::Payload,
    geometry::{BLOCK_BYTES, Extent},
    peer::Refusal,
};

use super::BlockStep;
use crate::snapshot::{
    BLOCKS, Context,
    allocator::Allocator,
    index::{Place, Record},
};

/// A block that waits for a round, or takes part in one.
#[derive(Debug)]
pub(super) struct Item {
    /// From the start of its round, an item with data names its new place here.
    pub(super) record: Record,
    pub(super) data: Option<Payload>,
    /// `None` for a live block, which needs a new record.
    pub(super) moved_from: Option<OldPlace>,
}

/// Identifies a block that leaves a sparse pack.
#[derive(Clone, Copy, Debug)]
pub(super) struct OldPlace {
    /// The position of its record in the index.
    pub(super) position: u32,
    pub(super) block: u32,
}

#[derive(Debug, Default)]
pub(super) struct Packer {
    queue: VecDeque<Item>,
    /// The items of the running round. They stay until their records are sequenced.
    round: Vec<Item>,
    unanswered: usize,
    failure: Option<Refusal>,
}

impl Packer {
    pub(super) fn push(&mut self, item: Item) {
        self.queue.push_back(item);
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    pub(super) fn take_queue(&mut self) -> VecDeque<Item> {
        std::mem::take(&mut self.queue)
    }

    pub(super) fn has_round(&self) -> bool {
        !self.round.is_empty()
    }

    pub(super) fn is_writing(&self) -> bool {
        self.unanswered > 0
    }

    /// Starts a round with the queued items that fit, if any. The index has room for `records` new records.
    pub(super) fn start_round(
        &mut self,
        mut records: u32,
        allocator: &mut Allocator,
        context: &mut Context<'_>,
    ) {
        assert!(!self.has_round(), "INV-INDEX: rounds never overlap");
        // The blocks that fit into existing packs must not fail for lack of space for a new one.
        let mut blocks = match allocator.gaps() {
            0 => BLOCKS,
            gaps => gaps,
        };
        while let Some(item) = self.queue.pop_front_if(|item| {
            (records > 0 || item.moved_from.is_some()) && (blocks > 0 || item.data.is_none())
        }) {
            records -= u32::from(item.moved_from.is_none());
            blocks -= u32::from(item.data.is_some());
            self.round.push(item);
        }
        self.write(allocator, context);
    }

    fn write(&mut self, allocator: &mut Allocator, context: &mut Context<'_>) {
        let mut unplaced: VecDeque<_> =
            self.round.iter_mut().filter(|item| item.data.is_some()).collect();
        while !unplaced.is_empty() {
            let Some(run) = allocator.allocate_blocks(unplaced.len() as u32) else {
                // The area has room for twice the largest index, so a sweep will free a pack.
                self.failure = Some(Refusal::Busy);
                return;
            };
            let mut data = Vec::with_capacity(run.len() * BLOCK_BYTES as usize);
            let mut sums = Vec::new();
            for (block, item) in run.clone().zip(unplaced.drain(..run.len())) {
                item.record = item.record.at(Place::Stored(block));
                let payload = item.data.take().expect("checked above");
                data.extend_from_slice(&payload.data);
                sums.extend_from_slice(&payload.sums);
            }
            let data = Payload { data: data.into(), sums: sums.into() };
            BlockStep::Pack.write(Extent::of_blocks(run), data, context);
            self.unanswered += 1;
        }
    }

    pub(super) fn written(&mut self, refusal: Option<Refusal>) {
        assert!(self.is_writing(), "INV-INDEX: a round lasts until its last reply");
        self.unanswered -= 1;
        if refusal.is_some() {
            self.failure = refusal;
        }
    }

    /// The items of the round, unless one of its writes has failed.
    pub(super) fn packed(&self) -> Result<&[Item], Refusal> {
        assert!(!self.is_writing(), "INV-PRESERVE: a record follows its data in the log");
        match &self.failure {
            None => Ok(&self.round),
            Some(refusal) => Err(refusal.clone()),
        }
    }

    pub(super) fn end_round(&mut self) -> Vec<Item> {
        assert!(!self.is_writing(), "INV-AREA: a block stays allocated while it is written");
        self.failure = None;
        std::mem::take(&mut self.round)
    }
}
