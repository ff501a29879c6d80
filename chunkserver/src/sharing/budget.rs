//! The rule by which volumes share a bounded resource of a shard (INV-BOUND, INV-FAIR). The budgets are listed in
//! docs/reference/limits.md.

use std::collections::BTreeMap;

use tidewater_proto::ids::VolumeId;

/// The limits on one resource, in that resource's unit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedBudget {
    /// The amount that is open to any volume.
    pub(crate) common: usize,
    /// A further amount that only modest volumes may take.
    pub(crate) reserve: usize,
    /// A volume is modest while it holds less than this.
    pub(crate) modest: usize,
}

/// The origin of a request for part of a budget.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claimant {
    pub(crate) volume: VolumeId,
    /// The segment waits for a member that does not answer, so it may hold its part indefinitely.
    pub(crate) is_stalled: bool,
}

/// For resources that are released without the help of a segment's other members.
impl From<VolumeId> for Claimant {
    fn from(volume: VolumeId) -> Self {
        Self { volume, is_stalled: false }
    }
}

impl SharedBudget {
    pub(crate) const fn limit(self) -> usize {
        self.common + self.reserve
    }

    pub(crate) fn is_modest(self, held: &Holdings, volume: VolumeId) -> bool {
        held.of(volume) < self.modest
    }

    /// The total up to which the claimant may fill the budget.
    fn ceiling(self, held: &Holdings, claimant: Claimant) -> usize {
        if claimant.is_stalled {
            self.common / 2
        } else if self.is_modest(held, claimant.volume) {
            self.limit()
        } else {
            self.common
        }
    }

    /// Whether the claimant may take `amount` in one piece.
    pub(crate) fn admits(
        self,
        held: &Holdings,
        claimant: impl Into<Claimant>,
        amount: usize,
    ) -> bool {
        held.total + amount <= self.ceiling(held, claimant.into())
    }

    /// Whether every claimant may take `amount`, which spares a hot path the look-up of its claimant.
    pub(crate) fn admits_anyone(self, held: &Holdings, amount: usize) -> bool {
        held.total + amount <= self.common / 2
    }

    /// The amount that the claimant may take in small pieces.
    pub(crate) fn room(self, held: &Holdings, claimant: impl Into<Claimant>) -> usize {
        let claimant = claimant.into();
        let common = self.common.saturating_sub(held.total);
        let modest = self.modest.saturating_sub(held.of(claimant.volume));
        common.max(modest).min(self.ceiling(held, claimant).saturating_sub(held.total))
    }

    /// Whether stalled segments must return what they hold. The threshold lies above their ceiling, so that they do not
    /// take and return the same part in a loop.
    pub(crate) fn is_short(self, held: &Holdings) -> bool {
        held.total > self.common / 4 * 3
    }
}

/// The amount of a [`SharedBudget`] that each volume holds.
#[derive(Debug, Default)]
pub(crate) struct Holdings {
    total: usize,
    /// No amount is zero.
    by_volume: BTreeMap<VolumeId, usize>,
}

impl Holdings {
    pub(crate) fn total(&self) -> usize {
        self.total
    }

    pub(crate) fn of(&self, volume: VolumeId) -> usize {
        self.by_volume.get(&volume).copied().unwrap_or(0)
    }

    pub(crate) fn take(&mut self, volume: VolumeId, amount: usize) {
        if amount > 0 {
            self.total += amount;
            *self.by_volume.entry(volume).or_default() += amount;
        }
    }

    pub(crate) fn release(&mut self, volume: VolumeId, amount: usize) {
        let own = self.by_volume.entry(volume).or_default();
        *own = own.checked_sub(amount).expect("INV-BOUND: a volume releases only what it holds");
        self.total -= amount;
        if *own == 0 {
            self.by_volume.remove(&volume);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: SharedBudget = SharedBudget { common: 16, reserve: 5, modest: 2 };

    /// Takes all that the budget allows, and returns that amount.
    fn fill(held: &mut Holdings, volume: u64, is_stalled: bool) -> usize {
        let claimant = Claimant { volume: VolumeId(volume), is_stalled };
        let room = BUDGET.room(held, claimant);
        while BUDGET.admits(held, claimant, 1) {
            held.take(claimant.volume, 1);
        }
        assert_eq!(held.of(claimant.volume), room);
        room
    }

    #[test]
    fn the_reserve_serves_only_volumes_with_low_usage() {
        let mut held = Holdings::default();
        assert_eq!([1, 2, 3, 4, 5].map(|volume| fill(&mut held, volume, false)), [16, 2, 2, 1, 0]);
        held.release(VolumeId(1), 3);
        assert!(!BUDGET.admits(&held, VolumeId(1), 1));
        assert_eq!(fill(&mut held, 5, false), 2);
    }

    #[test]
    fn any_number_of_stalled_volumes_leave_half_of_the_shared_budget_free() {
        let mut held = Holdings::default();
        assert_eq!((1..100).map(|volume| fill(&mut held, volume, true)).sum::<usize>(), 8);
        assert!(!BUDGET.is_short(&held));
        assert_eq!(fill(&mut held, 100, false), 8);
        assert!(BUDGET.is_short(&held));
    }
}
