//! Divides the fastest tier between pieces and chunks, by the misses that more space would have saved each of them.
//!
//! Each side has a *ghost list* of the data that it most recently lacked the space for. Both lists stand for the same number
//! of bytes, so the boundary rests where a further slot is worth as much to either side.
//!
//! Chunks get the whole tier while a tier of the most frequently read chunks would wait less than pieces do. That happens if
//! popularity is stable and spread evenly within each chunk: every fill then lengthens a miss, and evicts a more popular piece.

use std::{collections::BTreeMap, ops::RangeInclusive};

use super::{CHUNK_PIECES, ChunkId, PieceId};
use crate::tiering::shadow::SLOTS_MAX;

/// A ghost list stands for one in this many slots of the tier.
const SLOTS_PER_GHOST: u64 = 8;
/// The distance by which one miss moves the boundary.
const STEP_SLOTS: f64 = 0.25;
/// Each side keeps this share, so that a new stream or a new scattered reader finds space at once.
const SHARE_MIN: f64 = 0.03;
/// The largest fraction of the usable flash that is set aside for prewarming. The split normally follows cache misses,
/// but a volume has none before its forecast peak begins.
const FORECAST_SHARE_MAX: f64 = 0.5;
/// A change of sides refills the tier, so the other side must first lead by one miss per sampled slot. A lead below this
/// number may be chance.
const LEAD_MIN: u64 = 128;

/// The newest of a sequence of ids.
#[derive(Debug)]
struct Ghosts<Id> {
    numbers: BTreeMap<Id, u64>,
    by_number: BTreeMap<u64, Id>,
    capacity: usize,
}

impl<Id: Copy + Ord> Ghosts<Id> {
    fn new(capacity: usize) -> Self {
        Self { numbers: BTreeMap::new(), by_number: BTreeMap::new(), capacity }
    }

    fn insert(&mut self, id: Id) {
        self.remove(id);
        let number = self.by_number.last_key_value().map_or(0, |(newest, _)| newest + 1);
        self.numbers.insert(id, number);
        self.by_number.insert(number, id);
        if self.numbers.len() > self.capacity
            && let Some((_, oldest)) = self.by_number.pop_first()
        {
            self.numbers.remove(&oldest);
        }
    }

    fn remove(&mut self, id: Id) -> bool {
        self.numbers.remove(&id).and_then(|number| self.by_number.remove(&number)).is_some()
    }
}

#[derive(Debug)]
pub(in crate::tiering) struct FlashShare {
    pieces: Ghosts<PieceId>,
    chunks: Ghosts<ChunkId>,
    /// The slots to which pieces are entitled.
    target: f64,
    /// Upper bound on the slots for pieces, so that some flash always remains for whole chunks.
    limit: f64,
    /// The most slots that pieces may fill.
    slots: f64,
    /// The slots that chunks leave free.
    room: u64,
    pieces_lead: bool,
    /// The waiting that the other side would have saved since it last trailed, in misses.
    regret: f32,
}

impl FlashShare {
    pub(super) fn new(slots: u64) -> Self {
        let ghosts = slots.div_ceil(SLOTS_PER_GHOST) as usize;
        let slots = slots as f64;
        Self {
            pieces: Ghosts::new(ghosts * CHUNK_PIECES as usize),
            chunks: Ghosts::new(ghosts),
            target: slots / 2.0,
            limit: slots,
            slots,
            room: 0,
            pieces_lead: true,
            regret: 0.0,
        }
    }

    pub(super) fn pieces_lead(&self) -> bool {
        self.pieces_lead
    }

    /// Records the waiting that pieces save on one read, in misses. Returns whether the lead changes.
    pub(super) fn compare(&mut self, saved: f32) -> bool {
        self.regret = (self.regret + if self.pieces_lead { -saved } else { saved }).max(0.0);
        let changes = self.regret > self.slots_max().clamp(LEAD_MIN, SLOTS_MAX) as f32;
        if changes {
            self.pieces_lead = !self.pieces_lead;
            self.regret = 0.0;
        }
        changes
    }

    /// Gives chunks the whole tier, and returns whether pieces have led until now.
    pub(super) fn concede(&mut self) -> bool {
        self.regret = 0.0;
        std::mem::take(&mut self.pieces_lead)
    }

    pub(super) fn slots_max(&self) -> u64 {
        self.slots as u64
    }

    pub(super) fn room(&self) -> u64 {
        self.room
    }

    /// Sets the slots that chunks leave `spare`. New chunks take slots without asking, so the `residents` keep their
    /// entitlement while demotions can restore it.
    pub(super) fn set_room(&mut self, spare: u64, can_demote: bool, residents: usize) {
        let held = residents.div_ceil(CHUNK_PIECES as usize) as u64;
        self.room = if can_demote { spare.max(held.min(self.slots(residents))) } else { spare };
    }

    /// The number of pieces that fit. While chunks lead, the simulated pieces have the whole tier.
    pub(super) fn piece_room(&self) -> usize {
        let slots =
            if self.pieces_lead { self.room.min(self.slots_max()) } else { self.slots_max() };
        slots as usize * CHUNK_PIECES as usize
    }

    /// Updates the upper bound on the slots for pieces. `usable` is the number of flash slots that pieces and whole chunks
    /// share, and `due` is the number of chunks to prewarm.
    ///
    /// Other shards, pinned chunks and the reserve for new writes can leave far fewer slots than the tier has. If pieces
    /// could claim them all, a promotion would find neither a free slot nor a chunk to evict.
    pub(in crate::tiering) fn set_usable(&mut self, usable: u64, due: u64) {
        let usable = usable as f64;
        let for_forecast = (due as f64).min(usable * FORECAST_SHARE_MAX);
        self.limit = usable - for_forecast.max(usable * SHARE_MIN);
    }

    /// The slots that promotions of chunks must leave to pieces, of which `residents` exist. Space that pieces have no use
    /// for stays with chunks.
    pub(super) fn slots(&self, residents: usize) -> u64 {
        let wanted = residents + self.pieces.numbers.len();
        if wanted == 0 || !self.pieces_lead {
            return 0;
        }
        let with_headroom = wanted as f64 / f64::from(CHUNK_PIECES) + self.slots * SHARE_MIN;
        self.target.min(self.limit).min(with_headroom).ceil() as u64
    }

    pub(super) fn forget_pieces(&mut self, ids: RangeInclusive<PieceId>) {
        for (_, number) in self.pieces.numbers.extract_if(ids, |_, _| true) {
            self.pieces.by_number.remove(&number);
        }
    }

    /// Adds an evicted piece to the ghost list. The list simulates additional cache space, so while the cache
    /// `protects_residents`, a full list also keeps its entries and ignores the piece.
    pub(super) fn piece_evicted(&mut self, id: PieceId, protects_residents: bool) {
        if !protects_residents || self.pieces.numbers.len() < self.pieces.capacity {
            self.pieces.insert(id);
        }
    }

    /// Removes a piece from the ghost list, because the piece is cached again or its chunk has been promoted.
    ///
    /// [`slots`](Self::slots) reserves flash for every ghost, so a stale entry would block the promotion of chunks.
    pub(super) fn piece_placed(&mut self, id: PieceId) {
        self.pieces.remove(id);
    }

    /// Records a slow chunk that more space would have put on the fastest tier.
    pub(super) fn chunk_wanted(&mut self, id: ChunkId) {
        self.chunks.insert(id);
    }

    /// Moves the boundary in favour of the side that could have prevented a miss.
    pub(super) fn missed(&mut self, id: PieceId) {
        let for_pieces = f64::from(self.pieces.remove(id));
        let for_chunks = f64::from(self.chunks.remove(id.chunk()));
        let least = self.slots * SHARE_MIN;
        let most = self.limit.clamp(least, self.slots - least);
        self.target = (self.target + STEP_SLOTS * (for_pieces - for_chunks)).clamp(least, most);
    }
}
