//! The scheduler of one device, which all shards share.

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::ids::VolumeId;

use super::{
    Arrival, ArrivalDecision, BLOCK_COST, Demand,
    queue::FairQueue,
    readers::{Applicant, Readers, Terms},
    window::{self, Window},
};
use crate::replica::Time;

/// A volume stops contending after this many sweeps without work.
const IDLE_SWEEPS: u32 = 4;
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The cost that a writer can save up. It must last a light writer a whole destage round, during which others may be blocked.
const WRITE_CREDIT: u64 = 1_024 * BLOCK_COST;
/// The cost that a reader can save up. Other volumes wait while it is spent, so the credit is small on a slow device.
const QUICK_READ_CREDIT: u64 = 256 * BLOCK_COST;
const SLOW_READ_CREDIT: u64 = 48 * BLOCK_COST;
/// Initial window sizes.
const QUICK_WINDOW: usize = 32;
const SLOW_WINDOW: usize = 2 * window::SIZE_MIN;
/// The flow of destage writes. No volume has this id.
const DESTAGING: VolumeId = VolumeId(0);

/// Reads wait for the device, whereas writes wait for the journal, so each have their own queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Direction {
    Read,
    Write,
}

#[derive(Debug, Default)]
struct Activity {
    idle_sweeps: u32,
    /// The volume's weight if it has written, else 0.
    write_weight: u32,
}

#[derive(Debug)]
pub(crate) struct Scheduler {
    reads: FairQueue,
    writes: FairQueue,
    /// The volumes that have used the device recently.
    active: BTreeMap<VolumeId, Activity>,
    swept_at: Time,
    /// The volume that wrote last, and its weight. It stays active while the device is being written, even if its
    /// clients are stalled.
    last_writer: Option<(VolumeId, u32)>,
    /// Total weight of the active writers at the last sweep.
    writers_weight: u32,
    readers: Readers,
}

impl Scheduler {
    /// `is_quick` means that the device is neither rotational nor rate-limited.
    pub(crate) fn new(is_quick: bool) -> Self {
        let (read_credit, window) = if is_quick {
            (QUICK_READ_CREDIT, QUICK_WINDOW)
        } else {
            (SLOW_READ_CREDIT, SLOW_WINDOW)
        };
        Self {
            reads: FairQueue::new(read_credit, Window::new(window)),
            writes: FairQueue::new(WRITE_CREDIT, Window::new(window)),
            active: BTreeMap::new(),
            swept_at: Time::default(),
            last_writer: None,
            writers_weight: 0,
            readers: Readers::default(),
        }
    }

    pub(crate) fn queue(&mut self, direction: Direction) -> &mut FairQueue {
        match direction {
            Direction::Read => &mut self.reads,
            Direction::Write => &mut self.writes,
        }
    }

    /// The only volume that uses the device, if there is one. Its requests need not be submitted.
    pub(crate) fn sole_volume(&self) -> Option<VolumeId> {
        self.active.keys().next().copied().filter(|_| self.active.len() == 1)
    }

    /// Whether several volumes use the device.
    pub(crate) fn is_contended(&self) -> bool {
        self.active.len() > 1
    }

    /// Marks a volume as active, and returns whether another one is.
    fn contends(&mut self, direction: Direction, demand: Demand) -> bool {
        let activity = self.active.entry(demand.volume).or_default();
        activity.idle_sweeps = 0;
        if direction == Direction::Write {
            activity.write_weight = demand.weight;
            self.last_writer = Some((demand.volume, demand.weight));
        }
        self.active.len() > 1
    }

    pub(crate) fn submit(&mut self, direction: Direction, arrival: Arrival) -> ArrivalDecision {
        let verdict = if self.contends(direction, arrival.demand) {
            self.queue(direction).submit(arrival)
        } else {
            ArrivalDecision::Uncontended
        };
        if direction == Direction::Read {
            let is_delayed = matches!(verdict, ArrivalDecision::Wait | ArrivalDecision::Refuse);
            self.readers.count_queued(arrival.demand, is_delayed);
        }
        verdict
    }

    /// Decides how many direct reads a session may have in flight during its next lease.
    pub(crate) fn direct_terms(&mut self, applicant: Applicant) -> Terms {
        self.readers.terms(applicant, self.reads.window.size())
    }

    /// Charges a read that has bypassed the server.
    pub(crate) fn charge_direct_read(&mut self, demand: Demand, took: Duration) {
        if self.contends(Direction::Read, demand) {
            self.reads.charge(demand);
        }
        self.readers.count_direct(demand, took);
    }

    /// Charges a write that another server's primary has admitted.
    pub(crate) fn charge_replicated(&mut self, demand: Demand) {
        if self.contends(Direction::Write, demand) {
            self.writes.charge(demand);
        }
    }

    /// Charges a destage write, which competes with reads at the combined weight of all writers. Returns whether the
    /// write may overtake reads.
    pub(crate) fn charge_destage(&mut self, cost: u64) -> bool {
        let Some((volume, weight)) = self.last_writer else { return false };
        let destaging = Demand { volume: DESTAGING, weight: weight.max(self.writers_weight), cost };
        self.contends(Direction::Write, Demand { volume, weight, cost })
            && self.reads.charge(destaging)
    }

    /// Runs the timers. Every shard must call this on each of its ticks.
    pub(crate) fn tick(&mut self, shard: usize, now: Time) {
        self.readers.tick(now, &mut self.reads.window);
        self.reads.tick(shard, now);
        self.writes.tick(shard, now);
        if now.since(self.swept_at) < SWEEP_INTERVAL {
            return;
        }
        self.swept_at = now;
        self.reads.forget_idle();
        self.writes.forget_idle();
        let before = self.active.len();
        // Keep two volumes active while requests wait. Otherwise a later request would bypass the queue and overtake them.
        let keeps = if self.reads.waiting() + self.writes.waiting() > 0 { 2 } else { 0 };
        let mut removable = before.saturating_sub(keeps);
        self.active.retain(|_, activity| {
            activity.idle_sweeps = activity.idle_sweeps.saturating_add(1);
            let is_removed = activity.idle_sweeps > IDLE_SWEEPS && removable > 0;
            removable -= usize::from(is_removed);
            !is_removed
        });
        let weights = self.active.values().map(|activity| activity.write_weight);
        self.writers_weight = weights.fold(0, u32::saturating_add);
    }
}
