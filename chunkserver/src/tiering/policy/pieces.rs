//! Connects the [pieces](crate::tiering::pieces) to the policy for chunks.
//!
//! A caller that enables pieces records requests with [`ShardTiering::access_routed`], and counts the slots of pieces as
//! spare in [`ShardTiering::set_rooms`]. After each request, move and load, it frees the pieces that the policy has
//! dropped.

use std::{collections::BTreeSet, time::Duration};

use super::{Access, ShardTiering};
use crate::tiering::{
    heat::{AHEAD, Heat, MOVING},
    pieces::{PieceId, Pieces, Reader, Run, Source},
    prediction::Predictor,
    table::{ChunkId, FORMAT_WITH_PIECES, SegmentKey, Table},
    volume::Volume,
};

/// Pins, quotas and expiry are defined on chunks, so pieces would evade them.
fn allows_pieces(Volume { rule, .. }: &Volume) -> bool {
    rule.pin.is_none() && rule.quota_ratio.is_none() && rule.cold_after.is_none()
}

fn stays_on(table: &Table, tier: usize, id: ChunkId) -> bool {
    table.get(id).is_some_and(|heat| heat.tier() == Some(tier) && !heat.is(MOVING))
}

/// Decides whether a chunk is cached as pieces or promoted whole.
///
/// This is separate from [`ShardTiering`] because the survey needs the decision while it mutably borrows the chunk table.
#[derive(Clone, Copy, Debug)]
pub(super) struct PieceScope {
    slowest: usize,
    /// The size of the fastest tier, in chunks.
    capacity: u64,
}

impl PieceScope {
    /// Whether a slow chunk must not be promoted, because it has only scattered readers and pieces serve those.
    pub(super) fn includes(
        self,
        pieces: &Pieces,
        volume: &Volume,
        id: ChunkId,
        heat: Heat,
    ) -> bool {
        heat.tier() == Some(self.slowest)
            && !heat.is(AHEAD)
            && heat.read_share() >= 1.0
            && allows_pieces(volume)
            && !volume.rule.prewarm
            && pieces.suffice_for(id, self.capacity)
    }
}

impl ShardTiering {
    /// Lets pieces use up to `slots` chunk slots of the fastest tier, which also bounds their memory.
    pub(crate) fn enable_pieces(&mut self, slots: u64) {
        self.pieces = Some(Box::new(Pieces::new(slots, self.waits.timing)));
    }

    pub(crate) fn disable_pieces(&mut self) {
        self.pieces = None;
    }

    pub(crate) fn has_pieces(&self) -> bool {
        self.pieces.is_some()
    }

    /// Whether the fastest tier is too small for the slow chunks. Otherwise it can simply hold all of them.
    fn is_flash_scarce(&self) -> bool {
        let fastest = self.tiers.fastest();
        let slowest = self.tiers.slowest();
        !self.drain_only && fastest < slowest && self.residents[slowest] > self.spare(fastest)
    }

    fn uses_pieces(&self, id: ChunkId) -> bool {
        self.is_flash_scarce() && self.volumes.get(&id.segment.0).is_some_and(allows_pieces)
    }

    /// Call this after the free space of the tiers has changed.
    pub(super) fn update_piece_room(&mut self, can_demote: bool) {
        let fastest = self.tiers.fastest();
        let has_flash = !self.drain_only && fastest < self.tiers.slowest();
        let spare = if has_flash { self.spare(fastest) } else { 0 };
        let can_demote = can_demote && self.is_flash_scarce();
        if let Some(pieces) = &mut self.pieces {
            pieces.set_room(spare, can_demote);
        }
    }

    /// Recomputes the maximum flash for pieces from the survey's chunk counts. Call it when a survey completes.
    pub(super) fn update_piece_limit(&mut self) {
        let fastest = self.tiers.fastest();
        let usable = self.spare(fastest) + self.found.evictable[fastest];
        let usable = usable.saturating_sub(self.surveyed_excess[fastest]);
        if let Some(pieces) = &mut self.pieces {
            pieces.set_usable(usable, self.found.due);
        }
    }

    /// The slots that the store's pieces may occupy.
    pub(crate) fn piece_room(&self) -> u64 {
        self.pieces.as_ref().map_or(0, |pieces| pieces.room())
    }

    /// Drops the pieces of volumes whose rule does not allow pieces. Call this after the rules have changed.
    pub(super) fn drop_forbidden_pieces(&mut self) {
        let Some(pieces) = &mut self.pieces else { return };
        for (&id, _) in self.volumes.iter().filter(|(_, volume)| !allows_pieces(volume)) {
            pieces.drop_segments((id, 0)..=(id, u32::MAX));
        }
    }

    /// Like [`export_with_history`](Self::export_with_history), with the order of the reads of pieces.
    pub(crate) fn export_with_pieces(
        &self,
        segment: SegmentKey,
        time: Duration,
    ) -> Option<Vec<u8>> {
        let rest = self.export_with_history(segment, time)?;
        let history = self.pieces.as_ref().and_then(|pieces| pieces.predictor().encode(segment));
        let Some(history) = history else { return Some(rest) };
        Some([&[FORMAT_WITH_PIECES][..], &history, &rest].concat())
    }

    /// Merges the part of an export that concerns pieces, and returns the rest.
    pub(super) fn import_pieces<'a>(&mut self, segment: SegmentKey, bytes: &'a [u8]) -> &'a [u8] {
        // A server without pieces must still parse the pieces' read history, to find where the rest starts.
        let mut unused = Predictor::default();
        let predictor = match &mut self.pieces {
            Some(pieces) => {
                pieces.follow(segment);
                pieces.predictor_mut()
            }
            None => &mut unused,
        };
        match bytes {
            [FORMAT_WITH_PIECES, rest @ ..] => predictor.merge(segment, rest).unwrap_or(&[]),
            _ => bytes,
        }
    }

    pub(super) fn read_pieces(
        &mut self,
        time: Duration,
        access: &Access,
        id: ChunkId,
        is_slow: bool,
        is_sequential: bool,
    ) -> Source {
        let uses_pieces = self.uses_pieces(id);
        let Some(pieces) = self.pieces.as_mut().filter(|_| uses_pieces) else {
            return Source::Chunk;
        };
        let reader = Reader {
            time,
            delay: self.delay,
            bytes: access.part(id.chunk).1,
            is_slow,
            is_sequential,
            predicts: self.volumes.get(&id.segment.0).is_some_and(|own| !own.rule.no_prediction),
            is_loadable: &|id| stays_on(&self.table, self.tiers.slowest(), id),
        };
        pieces.read(&Run::of_access(access, id), &reader)
    }

    pub(super) fn write_pieces(&mut self, access: &Access, id: ChunkId) {
        if let Some(pieces) = &mut self.pieces {
            pieces.write(
                &Run::of_access(access, id),
                stays_on(&self.table, self.tiers.slowest(), id),
            );
        }
    }

    /// Drops the pieces that a replicated write changes, without counting an access.
    pub(crate) fn drop_pieces(&mut self, write: &Access) {
        let Some(pieces) = &mut self.pieces else { return };
        for id in write.chunks() {
            pieces.write(&Run::of_access(write, id), false);
        }
    }

    /// `None` if the fastest tier can hold every slow chunk, so that no chunk is left to pieces.
    pub(super) fn piece_scope(&self) -> Option<PieceScope> {
        let scope = PieceScope { slowest: self.tiers.slowest(), capacity: self.fast_capacity() };
        self.is_flash_scarce().then_some(scope)
    }

    /// See [`PieceScope::includes`].
    pub(super) fn is_left_to_pieces(&self, id: ChunkId, heat: Heat) -> bool {
        let Some((scope, pieces)) = self.piece_scope().zip(self.pieces.as_deref()) else {
            return false;
        };
        let volume = self.volumes.get(&id.segment.0);
        volume.is_some_and(|volume| scope.includes(pieces, volume, id, heat))
    }

    /// The spare slots of a tier that promotions must leave to pieces.
    pub(in crate::tiering) fn reserved(&self, tier: usize) -> u64 {
        let pieces =
            self.pieces.as_ref().filter(|_| tier == self.tiers.fastest() && self.is_flash_scarce());
        pieces.map_or(0, |pieces| pieces.slots())
    }

    /// The chunk whose pieces are next in line to be prefetched.
    pub(crate) fn next_loaded_chunk(&self) -> Option<ChunkId> {
        self.pieces.as_ref()?.next_loaded_chunk()
    }

    /// Starts the next load. Call it only while the slowest tier is idle.
    pub(crate) fn next_load(&mut self, time: Duration) -> Option<Run> {
        let is_loadable = |id| stays_on(&self.table, self.tiers.slowest(), id);
        self.pieces.as_mut()?.next_load(time, &is_loadable)
    }

    /// Records that a piece has been read from the slow device and can now serve reads. It must not have been dropped meanwhile.
    pub(crate) fn loaded(&mut self, id: PieceId) {
        if let Some(pieces) = &mut self.pieces {
            pieces.loaded(id);
        }
    }

    /// Records that the store no longer has a piece, or has failed to fill it.
    pub(crate) fn lost(&mut self, id: PieceId) {
        if let Some(pieces) = &mut self.pieces {
            pieces.lost(id);
        }
    }

    /// The pieces that have been dropped since the last call. They may include pieces of the latest fill or load.
    pub(crate) fn take_dropped(&mut self) -> BTreeSet<PieceId> {
        self.pieces.as_mut().map(|pieces| pieces.take_dropped()).unwrap_or_default()
    }
}
