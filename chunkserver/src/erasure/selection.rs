//! Chooses the chunks of a new base, and decides whether the base is worth building.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::erasure::{BaseState, ChunkSet, Order};

use super::View;

/// A base is recoded when `1 / RECODE_SHARE` of it is unreferenced, or as many chunks have cooled.
const RECODE_SHARE: u32 = 4;
/// Once every replicated chunk is cold, this smaller share suffices. It keeps a cold 4+2 segment below 1.55 times
/// its size.
const SETTLED_SHARE: u32 = 64;

/// The contents of a possible base.
pub(super) struct Selection {
    /// Replicated chunks.
    new: ChunkSet,
    /// Chunks of the ready bases, which the new base replaces.
    kept: ChunkSet,
    is_ordered: bool,
}

impl Selection {
    /// Selects the cold chunks or, for an order to encode, all chunks.
    pub(super) fn new(view: &View<'_>, is_ordered: bool, unreadable: &ChunkSet) -> Self {
        let new = if is_ordered { view.replicated } else { view.cold };
        let kept = view.referring_to(BaseState::Ready);
        Self { new: new.difference(unreadable), kept: kept.difference(unreadable), is_ordered }
    }

    pub(super) fn chunks(&self) -> ChunkSet {
        self.new.union(&self.kept)
    }

    pub(super) fn is_worthwhile(&self, view: &View<'_>) -> bool {
        let Some(policy) = view.coding.policy else { return false };
        if view.coding.order == Some(Order::Thaw) || self.chunks().is_empty() {
            return false;
        }
        let new = self.new.len();
        let kept = self.kept.len();
        let fills_stripe = new >= u32::from(policy.scheme.data);
        if kept == 0 {
            return self.is_ordered || fills_stripe;
        }
        let ready = || view.coding.bases.iter().filter(|base| base.state == BaseState::Ready);
        if ready().any(|base| base.scheme != policy.scheme) {
            return true;
        }
        let size: u32 = ready().map(|base| base.chunks.len()).sum();
        let unreferenced = size.saturating_sub(view.referring_to(BaseState::Ready).len());
        if self.is_ordered {
            return new > 0 || unreferenced > 0;
        }
        let is_settled = policy.cold_after_ms.is_some() && view.cold == view.replicated;
        unreferenced * RECODE_SHARE >= size
            || fills_stripe && new * RECODE_SHARE >= kept
            || is_settled && new * SETTLED_SHARE >= kept
    }
}
