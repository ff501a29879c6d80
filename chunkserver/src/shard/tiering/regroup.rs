//! Moves stray chunks to their replica's home device, one replica at a time, within the budget for moves.

use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed, time::Duration};

use tidewater_proto::ids::ReplicaId;

use super::{Context, charge};
use crate::{
    budget::{Class, Work},
    replica::Time,
    store::MOVES_MAX,
};

/// Pause between two passes over a shard's replicas.
const PAUSE: Duration = Duration::from_secs(2);
/// Chunks examined per tick. Each replica counts as at least [`REPLICA_COST`].
const CHUNKS_PER_TICK: u64 = 2_048;
const REPLICA_COST: u64 = 64;
/// Leaves the other movers to promotions, which clients wait for.
const IN_FLIGHT_MAX: usize = MOVES_MAX / 4;
/// The first tag of these moves. The policy's tags count from 0.
const TAGS: u64 = 1 << 60;

#[derive(Default)]
pub(super) struct Regroup {
    /// The replica that this pass reviewed last, and its strays that have yet to move.
    replica: Option<ReplicaId>,
    strays: Vec<u32>,
    /// Strays found so far in this pass.
    found: u64,
    next_pass: Time,
    moving: BTreeMap<u64, (ReplicaId, u32)>,
    started: u64,
}

impl Regroup {
    /// Reviews replicas until one has strays.
    pub(super) fn review(&mut self, cx: &Context<'_>) {
        let now = cx.local.now();
        let mut examined = 0;
        while self.strays.is_empty() && now >= self.next_pass && examined < CHUNKS_PER_TICK {
            let published = &cx.local.counters.background.stray_chunks;
            let Some(review) = cx.contents.review_after(self.replica) else {
                published.store(std::mem::take(&mut self.found), Relaxed);
                self.replica = None;
                self.next_pass = now.after(PAUSE);
                return;
            };
            examined += review.chunks.max(REPLICA_COST);
            self.found += review.strays.len() as u64;
            published.fetch_max(self.found, Relaxed);
            self.replica = Some(review.replica);
            self.strays = review.strays;
            self.strays.reverse();
        }
    }

    /// Starts the moves that the budget admits. The next pass finds a chunk again if its move fails or cannot start.
    pub(super) fn start_moves(&mut self, cx: &mut Context<'_>) {
        let Some(replica) = self.replica.filter(|_| !cx.pace.is_deferring()) else { return };
        while self.moving.len() < IN_FLIGHT_MAX
            && let Some(&chunk) = self.strays.last()
        {
            if let Some(source) = cx.contents.movable_stray(replica, chunk) {
                if !cx.pace.admit(source, cx.local.now(), Work::Move) {
                    return;
                }
                let tag = TAGS + self.started;
                let tier = source.tier();
                if cx.moves.move_chunk(cx.contents, cx.destaging, replica, chunk, tier, tag) {
                    self.started += 1;
                    self.moving.insert(tag, (replica, chunk));
                }
            }
            self.strays.pop();
        }
    }

    /// Records the end of a move, if it is one of these.
    pub(super) fn finished(&mut self, cx: &Context<'_>, tag: u64, moved: bool) {
        if let Some(chunk) = self.moving.remove(&tag).filter(|_| moved) {
            charge(cx.contents, cx.local.now(), Class::Tiering, chunk);
        }
    }
}
