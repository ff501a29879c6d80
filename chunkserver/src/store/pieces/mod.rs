//! Clean copies of small parts of slow chunks, on the fastest tier. The [tiering policy](crate::tiering) chooses them.
//!
//! The policy marks a piece as *wanted*. The next read of the piece *fills* it from the slow device, and a writer stores it
//! on flash.
//! Every hit is verified against the chunk's current checksums, so a stale, damaged or lost piece is only a miss (INV-PIECE).
//! The store therefore needs no hook for writes, rollbacks or repairs, and keeps no record of pieces on disk.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `cells` | the packing of a shard's pieces into slots |
//! | `slots` | the slots of all shards, and the writer |
//! | `plan` | a job's reads, on a reader thread |

mod cells;
mod plan;
mod slots;

use std::{collections::BTreeMap, io, ops::Range, sync::Arc};

use bytes::Bytes;
use tidewater_proto::geometry::BLOCK_BYTES;

use super::{
    Store,
    executor::{Inbox, WorkerPool},
    read::reader::Job,
};
use crate::tiering::{CHUNK_PIECES, PIECE_BYTES, PieceId, Run, SegmentKey};
use cells::Cells;
pub(crate) use plan::BlockSources;
use plan::Hit;
use slots::{Cell, SlotId, Task, Write, Writer};
pub(crate) use slots::{PieceSlots, Written};

const PIECE_BLOCKS: usize = (PIECE_BYTES / BLOCK_BYTES) as usize;
/// Maximum pieces (8 MiB in all) that may wait in memory for the writer. Further pieces are dropped (INV-BOUND).
const UNWRITTEN_MAX: usize = 128;

#[derive(Debug)]
enum PieceState {
    Wanted,
    Filling {
        fill: u64,
    },
    /// `buffer` serves the hits until the writer has stored the piece.
    Ready {
        fill: u64,
        cell: Cell,
        buffer: Option<Box<Bytes>>,
    },
}

/// A change that the policy must learn of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PieceEvent {
    Ready(PieceId),
    Lost(PieceId),
}

/// What the caller must do with a job.
#[derive(Debug)]
pub(super) enum Route {
    /// Give the job to the readers of the chunk's device. The job may now also fill wanted pieces.
    Device(Job),
    /// Give the job to the readers of the flash device.
    Flash(Job),
    /// Do nothing. The job waits for another job's fill, and [`Pieces::take_waiting`] returns it later.
    Waits,
}

/// The pieces of one shard.
#[derive(Debug)]
pub(crate) struct Pieces {
    store: Arc<Store>,
    shard: u32,
    states: BTreeMap<PieceId, PieceState>,
    cells: Cells,
    /// `None` on a server without a slow tier.
    writer: Option<WorkerPool<Writer>>,
    unwritten: usize,
    last_fill: u64,
    fills_in_flight: usize,
    /// Jobs whose pieces another job is filling.
    waiting: Vec<Job>,
    events: Vec<PieceEvent>,
}

impl Pieces {
    pub(super) fn start<R: From<Written> + Send + 'static>(
        store: &Arc<Store>,
        shard: usize,
        inbox: &Arc<Inbox<R>>,
    ) -> io::Result<Self> {
        let start_writer = || {
            let writers = vec![Writer::new(Arc::clone(store))];
            WorkerPool::start(store.execution, &format!("pieces-{shard}"), writers, inbox)
        };
        Ok(Self {
            store: Arc::clone(store),
            shard: shard as u32,
            states: BTreeMap::new(),
            cells: Cells::new(shard as u32),
            writer: store.has_slow_tier().then(start_writer).transpose()?,
            unwritten: 0,
            last_fill: 0,
            fills_in_flight: 0,
            waiting: Vec::new(),
            events: Vec::new(),
        })
    }

    /// Lets the next read of any of these pieces fill all of them.
    pub(crate) fn want(&mut self, run: &Run) {
        assert!(self.writer.is_some(), "only a server with a slow tier has pieces");
        for id in run.ids() {
            self.states.entry(id).or_insert(PieceState::Wanted);
        }
    }

    /// Drops a piece that the policy has evicted.
    pub(crate) fn remove(&mut self, id: PieceId) {
        if let Some(PieceState::Ready { cell, .. }) = self.states.remove(&id)
            && self.cells.free(cell)
        {
            self.give(Task::Release(cell.slot));
        }
    }

    /// Frees the slots beyond `room`, and those on devices that are drained or out of service.
    pub(crate) fn limit(&mut self, room: u64) {
        let store = Arc::clone(&self.store);
        for device in store.devices().iter().filter(|d| !d.is_usable() && d.piece_bytes() > 0) {
            for slot in self.cells.on_device(device.id) {
                self.lose_slot(slot);
            }
        }
        while self.cells.slot_count() as u64 > room
            && let Some(slot) = self.cells.emptiest()
        {
            self.lose_slot(slot);
        }
    }

    /// The slots that this shard's pieces occupy.
    pub(crate) fn slot_count(&self) -> u64 {
        self.store.piece_slots.count(self.shard)
    }

    pub(crate) fn is_filling(&self) -> bool {
        self.fills_in_flight > 0
    }

    pub(crate) fn take_events(&mut self) -> Vec<PieceEvent> {
        std::mem::take(&mut self.events)
    }

    /// The id of the device that has the first of these pieces, if all of them are ready.
    pub(super) fn device_of(&self, run: &Run) -> Option<u16> {
        let cell = |id| match self.states.get(&id) {
            Some(PieceState::Ready { cell, .. }) => Some(*cell),
            _ => None,
        };
        let first = cell(run.ids().next()?)?;
        run.ids().all(|id| cell(id).is_some()).then(|| self.cells.device(first.slot))?
    }

    /// Decides how pieces serve a job on a slow chunk of `segment`. A job without blocks only fills the wanted pieces.
    pub(super) fn route(&mut self, segment: SegmentKey, mut job: Job, may_wait: bool) -> Route {
        let base = PieceId { segment, piece: job.chunk * CHUNK_PIECES };
        let piece = |number: usize| PieceId { piece: base.piece + number as u32, ..base };
        let mut needs_fill = job.blocks.is_empty();
        let mut must_wait = false;
        let mut hits = Vec::new();
        let piece_of = |block: &u16| usize::from(*block) / PIECE_BLOCKS;
        for blocks in job.blocks.chunk_by(|a, b| piece_of(a) == piece_of(b)) {
            let number = piece_of(&blocks[0]);
            match self.states.get(&piece(number)) {
                Some(PieceState::Wanted) => needs_fill = true,
                Some(PieceState::Filling { .. }) if may_wait => must_wait = true,
                Some(PieceState::Ready { fill, cell, buffer }) => {
                    let buffer = buffer.as_deref().cloned();
                    hits.push(Hit { number, fill: *fill, cell: *cell, buffer });
                }
                Some(PieceState::Filling { .. }) | None => return Route::Device(job),
            }
        }
        if must_wait {
            self.waiting.push(job);
            return Route::Waits;
        }
        let fill = if needs_fill { self.begin_fill(base) } else { 0..0 };
        hits.retain(|hit| !fill.contains(&hit.number));
        let is_hit = fill.is_empty();
        job.plan =
            Some(Box::new(BlockSources { base, id: self.last_fill, fill, filled: None, hits }));
        if is_hit { Route::Flash(job) } else { Route::Device(job) }
    }

    /// Returns the range from the first to the last wanted piece of the chunk that starts at `base`.
    fn begin_fill(&mut self, base: PieceId) -> Range<usize> {
        self.last_fill += 1;
        let end = PieceId { piece: base.piece + CHUNK_PIECES, ..base };
        let mut fill: Option<Range<usize>> = None;
        for (id, state) in self.states.range_mut(base..end) {
            if matches!(state, PieceState::Wanted) {
                *state = PieceState::Filling { fill: self.last_fill };
                let number = (id.piece - base.piece) as usize;
                fill = Some(fill.map_or(number, |fill| fill.start)..number + 1);
            }
        }
        self.fills_in_flight += usize::from(fill.is_some());
        fill.unwrap_or(0..0)
    }

    /// Finishes a job's `plan`, and returns whether the job may use the blocks that it read. `is_verified` means that those
    /// blocks matched their checksums.
    pub(super) fn finish(&mut self, plan: &BlockSources, is_verified: bool) -> bool {
        let mut is_served = is_verified;
        let has_fill_failed = !plan.fill.is_empty() && plan.filled.is_none();
        for hit in &plan.hits {
            let id = plan.piece(hit.number);
            let state = self.states.get(&id);
            if !matches!(state, Some(PieceState::Ready { fill, .. }) if *fill == hit.fill) {
                // The cache evicted the piece during the read, so its place on flash may now hold another volume's data.
                is_served &= hit.buffer.is_some();
            } else if !is_verified && !has_fill_failed {
                self.lose(id);
            }
        }
        self.fills_in_flight -= usize::from(!plan.fill.is_empty());
        for (at, number) in (0..).step_by(PIECE_BYTES as usize).zip(plan.fill.clone()) {
            let id = plan.piece(number);
            if !matches!(self.states.get(&id), Some(PieceState::Filling { fill }) if *fill == plan.id)
            {
                continue;
            }
            match plan.filled.as_ref().filter(|_| self.unwritten < UNWRITTEN_MAX) {
                Some(data) => self.write(id, plan.id, data.slice(at..at + PIECE_BYTES as usize)),
                None => self.lose(id),
            }
        }
        is_served
    }

    /// The jobs that have waited for a fill. The caller routes them again.
    pub(super) fn take_waiting(&mut self) -> Vec<Job> {
        std::mem::take(&mut self.waiting)
    }

    fn write(&mut self, piece: PieceId, fill: u64, data: Bytes) {
        let (cell, is_first) = self.cells.take(piece);
        let buffer = Some(Box::new(data.clone()));
        self.states.insert(piece, PieceState::Ready { fill, cell, buffer });
        self.events.push(PieceEvent::Ready(piece));
        self.unwritten += 1;
        self.give(Task::Write(Write { piece, fill, cell, is_first, data }));
    }

    pub(super) fn written(&mut self, written: &Written) {
        self.unwritten -= 1;
        let Some(device) = written.device else { return self.lose_slot(written.cell.slot) };
        self.cells.set_device(written.cell.slot, device);
        if let Some(PieceState::Ready { fill, buffer, .. }) = self.states.get_mut(&written.piece)
            && *fill == written.fill
        {
            *buffer = None;
        }
    }

    /// Runs the writer, if it has no thread of its own.
    pub(super) fn turn<R: From<Written>>(&mut self, inbox: &Inbox<R>) {
        if let Some(writer) = &mut self.writer {
            writer.turn(inbox);
        }
    }

    fn give(&mut self, task: Task) {
        self.writer.as_mut().expect("a wanted piece implies a writer").give(task);
    }

    fn lose(&mut self, id: PieceId) {
        self.remove(id);
        self.events.push(PieceEvent::Lost(id));
    }

    fn lose_slot(&mut self, slot: SlotId) {
        for id in self.cells.pieces_in(slot) {
            self.lose(id);
        }
    }
}
