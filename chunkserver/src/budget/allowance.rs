//! One shard's access to the device budgets: a cap and a guaranteed minimum for each kind of work.
//!
//! Work runs if it is below its cap, and either below its minimum or allowed by the device's budget. The minimums
//! belong to the shard, so neither another class nor another shard can use them up (INV-BACKGROUND).

use std::time::Duration;

use tidewater_proto::{geometry::CHUNK_BYTES, numeric::TokenBucket};

use super::{BURST, Class, DeviceBudget, Work, is_due};
use crate::replica::Time;

/// Minimum rates in bytes per second. At the first, eight concurrent segments of 1 GiB still finish before a
/// migration counts as stalled.
const MIGRATION_MIN: u64 = 8 << 20;
const TIERING_MIN: u64 = 2 << 20;
const CODING_MIN: u64 = 1 << 20;
/// Divisor of a cap while a transfer of higher priority runs. The budget cannot order work on a device without
/// clients, because it is then unlimited.
const OUTRANKED_SHARE: u64 = 16;
/// Tier moves save more, because misses come in bursts.
const MOVE_BURST: Duration = Duration::from_millis(250);

/// Rebuild rate limits, in bytes per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RebuildRate {
    /// Maximum rate, used while clients are idle.
    pub limit: u64,
    /// Minimum rate of repair under any client load.
    pub floor: u64,
}

impl Default for RebuildRate {
    fn default() -> Self {
        Self { limit: 400 << 20, floor: 20 << 20 }
    }
}

#[derive(Debug, Default)]
struct Lane {
    cap: u64,
    minimum: u64,
    below_cap: TokenBucket,
    below_minimum: TokenBucket,
    /// The first refusal since the last grant, and the time from it to the latest refusal.
    refused_since: Option<Time>,
    waited: Duration,
}

/// A shard's caps and minimums.
#[derive(Debug)]
pub struct Allowance {
    lanes: [Lane; Work::ALL.len()],
    repair_minimum: u64,
    is_awaited: bool,
}

impl Allowance {
    /// Tier moves and the scrub do not run until their caps are set.
    pub fn new(rebuild: RebuildRate) -> Self {
        let limit = rebuild.limit.max(1);
        let repair_minimum = rebuild.floor.clamp(1, limit);
        let lane = |work| {
            let cap = match work {
                Work::Repair | Work::Copy | Work::Verify | Work::MovePiece | Work::Code => limit,
                // The primaries apply their caps.
                Work::Receive | Work::ReadBack => u64::MAX,
                Work::Move | Work::Scrub => 0,
            };
            Lane { cap, ..Lane::default() }
        };
        let mut allowance = Self { lanes: Work::ALL.map(lane), repair_minimum, is_awaited: false };
        for class in Class::ALL {
            allowance.set_urgent(class, false);
        }
        allowance
    }

    /// Sets the rate of `work` on an idle device. Zero stops it.
    pub fn set_cap(&mut self, work: Work, bytes_per_second: u64) {
        self.lanes[work as usize].cap = bytes_per_second;
    }

    /// Sets the guaranteed minimum rate of `work`, which holds under any client load but never exceeds its cap.
    pub fn set_minimum(&mut self, work: Work, bytes_per_second: u64) {
        self.lanes[work as usize].minimum = bytes_per_second;
    }

    /// Gives `class` the minimum of repair, or its own again. Work that removes the cause of high latency must not
    /// yield to that latency.
    pub fn set_urgent(&mut self, class: Class, is_urgent: bool) {
        let minimum = match class {
            _ if is_urgent => self.repair_minimum,
            Class::Repair => self.repair_minimum,
            Class::Migration => MIGRATION_MIN.min(self.repair_minimum),
            Class::Tiering => TIERING_MIN,
            Class::Coding => CODING_MIN,
            Class::Scrub => 0,
        };
        for work in Work::ALL.into_iter().filter(|work| work.class() == class) {
            self.set_minimum(work, minimum);
        }
    }

    /// While clients may be waiting for a transfer itself, transfers run as if there were no clients.
    pub fn set_awaited(&mut self, is_awaited: bool) {
        self.is_awaited = is_awaited;
    }

    /// The rate that `work` keeps under any load.
    pub fn minimum(&self, work: Work) -> u64 {
        let lane = &self.lanes[work as usize];
        lane.minimum.min(lane.cap)
    }

    /// For how long `work` had been refused without interruption when it last asked.
    pub fn waited(&self, work: Work) -> Duration {
        self.lanes[work as usize].waited
    }

    /// The highest rate that `work` can reach now.
    pub fn rate(&self, budget: &DeviceBudget, now: Time, work: Work) -> u64 {
        let shared = budget.rate(now).filter(|_| self.yields(budget, now, work));
        self.cap(budget, now, work).min(shared.unwrap_or(u64::MAX)).max(self.minimum(work))
    }

    /// Charges `bytes` of `work` to `budget` if the work may start now. Refused work must ask again within a tick.
    pub fn admit(&mut self, budget: &mut DeviceBudget, now: Time, work: Work, bytes: u64) -> bool {
        let cap = self.cap(budget, now, work);
        let minimum = self.minimum(work);
        let yields = self.yields(budget, now, work);
        let lane = &mut self.lanes[work as usize];
        let burst = if work == Work::Move { MOVE_BURST } else { BURST };
        let is_below_cap = is_due(&mut lane.below_cap, now, cap, burst);
        let is_guaranteed = is_due(&mut lane.below_minimum, now, minimum, BURST);
        if !is_below_cap || yields && !is_guaranteed && !budget.allows(now, work.class()) {
            lane.waited = now.since(*lane.refused_since.get_or_insert(now));
            return false;
        }
        lane.refused_since = None;
        lane.waited = Duration::ZERO;
        lane.below_cap.take(bytes as f64);
        if is_guaranteed {
            lane.below_minimum.take(bytes as f64);
        }
        budget.charge(now, work.class(), bytes);
        true
    }

    /// Like [`admit`](Self::admit), for a move into a device's idle time, which only the cap limits.
    pub(crate) fn admit_idle_move(&mut self, budget: &mut DeviceBudget, now: Time) -> bool {
        let is_admitted = self.may_use_idle_time(budget, now);
        if is_admitted {
            self.charge_idle_move(budget, now, CHUNK_BYTES);
        }
        is_admitted
    }

    pub(crate) fn may_use_idle_time(&mut self, budget: &DeviceBudget, now: Time) -> bool {
        let lane = &mut self.lanes[Work::Move as usize];
        !budget.is_outranked(now, Class::Tiering)
            && is_due(&mut lane.below_cap, now, lane.cap, MOVE_BURST)
    }

    pub(crate) fn charge_idle_move(&mut self, budget: &mut DeviceBudget, now: Time, bytes: u64) {
        self.lanes[Work::Move as usize].below_cap.take(bytes as f64);
        budget.charge(now, Class::Tiering, bytes);
    }

    fn yields(&self, budget: &DeviceBudget, now: Time, work: Work) -> bool {
        budget.has_clients(now) && !(self.is_awaited && work.class() <= Class::Migration)
    }

    fn cap(&self, budget: &DeviceBudget, now: Time, work: Work) -> u64 {
        // Latency is measured with a delay, so these shares bound the harm until the budget has reacted.
        let beside_clients = match work.class() {
            _ if !self.yields(budget, now, work) => 1,
            Class::Tiering => 2,
            Class::Scrub => 4,
            Class::Repair | Class::Migration | Class::Coding => 5,
        };
        // The scrub's cap is a small fraction of a transfer's to begin with.
        let is_outranked = work != Work::Scrub && budget.is_outranked(now, work.class());
        let share = if is_outranked { OUTRANKED_SHARE } else { beside_clients };
        (self.lanes[work as usize].cap / share).max(self.minimum(work))
    }
}
