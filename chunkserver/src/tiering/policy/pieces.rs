//! Connects the [pieces](crate::tiering::pieces) to the policy for chunks.
//!
//! A driver with pieces records requests with [`Policy::access_routed`], and counts the slots of pieces as spare in
//! [`Policy::set_rooms`]. After each request, move and load, it frees the pieces that the policy has dropped.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Access, Policy};
use crate::tiering::{
    heat::{AHEAD, Heat, MOVING},
    pieces::{PieceId, Pieces, Reader, Run, Source},
    table::{ChunkId, Table},
    volume::Volume,
};

/// Pins, quotas and expiry are defined on chunks, so pieces would evade them.
fn allows_pieces(volumes: &BTreeMap<u64, Volume>, id: ChunkId) -> bool {
    volumes.get(&id.segment.0).is_some_and(|Volume { rule, .. }| {
        rule.pin.is_none() && rule.quota_ratio.is_none() && rule.cold_after.is_none()
    })
}

fn stays_on(table: &Table, tier: usize, id: ChunkId) -> bool {
    table.get(id).is_some_and(|heat| heat.tier() == Some(tier) && !heat.is(MOVING))
}

impl Policy {
    /// Lets pieces use up to `slots` chunk slots of the fastest tier, which also bounds their memory.
    pub(crate) fn enable_pieces(&mut self, slots: u64) {
        self.pieces = Some(Box::new(Pieces::new(slots, self.waits.timing)));
    }

    pub(super) fn read_pieces(
        &mut self,
        time: Duration,
        access: &Access,
        id: ChunkId,
        is_slow: bool,
    ) -> Source {
        let Some(pieces) = &mut self.pieces else { return Source::Chunk };
        if self.drain_only || !allows_pieces(&self.volumes, id) {
            return Source::Chunk;
        }
        let reader = Reader {
            time,
            delay: self.delay,
            bytes: access.part(id.chunk).1,
            is_slow,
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

    /// Whether a slow chunk must not be promoted, because it has only scattered readers and pieces serve those.
    pub(super) fn is_left_to_pieces(&self, id: ChunkId, heat: Heat) -> bool {
        self.pieces.as_ref().is_some_and(|pieces| pieces.is_active())
            && heat.tier() == Some(self.tiers.slowest())
            && !heat.is(AHEAD)
            && heat.read_share() >= 1.0
            && allows_pieces(&self.volumes, id)
            && self.volumes.get(&id.segment.0).is_some_and(|own| !own.rule.prewarm)
    }

    /// The spare slots of a tier that promotions must leave to pieces.
    pub(in crate::tiering) fn reserved(&self, tier: usize) -> u64 {
        let pieces = self.pieces.as_ref().filter(|_| tier == self.tiers.fastest());
        pieces.map_or(0, |pieces| pieces.slots())
    }

    /// Whether pieces wait to be loaded ahead of their reader.
    pub(crate) fn has_loads(&self) -> bool {
        self.pieces.as_ref().is_some_and(|pieces| pieces.has_loads())
    }

    /// Starts the next load. Call it only while the slowest tier is idle.
    pub(crate) fn next_load(&mut self, time: Duration) -> Option<Run> {
        let is_loadable = |id| stays_on(&self.table, self.tiers.slowest(), id);
        self.pieces.as_mut()?.next_load(time, &is_loadable)
    }

    /// Records that a piece of a fill or a load can serve reads. The piece must not have been dropped meanwhile.
    pub(crate) fn loaded(&mut self, id: PieceId) {
        if let Some(pieces) = &mut self.pieces {
            pieces.loaded(id);
        }
    }

    /// The pieces that have been dropped since the last call. They may include pieces of the latest fill or load.
    pub(crate) fn take_dropped(&mut self) -> BTreeSet<PieceId> {
        self.pieces.as_mut().map(|pieces| pieces.take_dropped()).unwrap_or_default()
    }
}
