//! Connects a shard to the [background budgets](crate::budget) of its devices: reports client load to them, and asks
//! them before background work starts.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use tidewater_proto::{geometry::CHUNK_BYTES, ids::ReplicaId, rpc};

use crate::{
    budget::{Allowance, Class, ClientLatency, RebuildRate, Troughs, Work},
    replica::Time,
    shard::Local,
    store::{Contents, Device},
};

/// Background I/O keeps low priority for this long after client I/O.
const LATELY: Duration = Duration::from_secs(1);
/// Optional housekeeping waits this long after client I/O. A sequential reader or writer leaves each server alone
/// for seconds, and then needs its disk and its free slots again.
const IDLE_AFTER: Duration = Duration::from_secs(5);
/// If no request succeeds for this long, clients may be waiting for a transfer itself, so it stops yielding.
const STARVED_AFTER: Duration = Duration::from_secs(1);

/// A shard's view of its clients, and its allowance for background work.
#[derive(Debug)]
pub(in crate::shard) struct Pace {
    pub(in crate::shard) allowance: Allowance,
    troughs: Troughs,
    is_deferring: bool,
    /// The latencies since the last tick, if there has been client I/O.
    latencies: Option<ClientLatency>,
    /// Time of the last client I/O, including writes replicated from other servers.
    served: Option<Time>,
    /// Last time that a client request succeeded or none was open.
    answered: Time,
}

impl Pace {
    pub(in crate::shard) fn new(rebuild: RebuildRate) -> Self {
        Self {
            allowance: Allowance::new(rebuild),
            troughs: Troughs::default(),
            is_deferring: false,
            latencies: None,
            served: None,
            answered: Time::default(),
        }
    }

    /// Records client I/O on this shard's disks.
    pub(in crate::shard) fn serve(&mut self, now: Time) {
        self.served = Some(now);
    }

    /// Whether the shard has recently done client I/O.
    pub(in crate::shard) fn has_clients(&self, now: Time) -> bool {
        self.served.is_some_and(|at| now.since(at) < LATELY)
    }

    /// Whether clients have been away long enough to compact mixed slots and punch holes.
    pub(in crate::shard) fn is_idle(&self, now: Time) -> bool {
        self.is_idle_for(now, IDLE_AFTER)
    }

    pub(in crate::shard) fn is_idle_for(&self, now: Time, period: Duration) -> bool {
        self.served.is_none_or(|at| now.since(at) >= period)
    }

    /// Records the success of a client request.
    pub(in crate::shard) fn answer(&mut self, now: Time, took: Duration) {
        self.answered = now;
        self.measure(took);
    }

    /// Records a delay that a client has waited for.
    pub(in crate::shard) fn measure(&mut self, took: Duration) {
        self.latencies.get_or_insert_default().record(took);
    }

    /// Reports the clients to the budgets. `open` is the number of unanswered requests.
    pub(in crate::shard) fn tick(&mut self, devices: &[Device], now: Time, open: usize) {
        if open == 0 {
            self.answered = now;
        }
        self.allowance.set_awaited(now.since(self.answered) >= STARVED_AFTER);
        // A request may depend on any device, through the journal, destaging or the cache.
        if let Some(latencies) = self.latencies.take().or((open > 0).then(ClientLatency::default)) {
            for device in devices {
                device.budget().observe(now, latencies);
            }
        }
        self.is_deferring = self.troughs.defers(now) && !self.is_idle(now);
    }

    pub(in crate::shard) fn order(&mut self, now: Time, order: &rpc::BackgroundOrder) {
        self.troughs.set(now, order);
        self.allowance.set_urgent(Class::Migration, order.urgent_migration);
    }

    /// Whether deferrable work should wait, because a forecast peak is under way and clients are active.
    pub(in crate::shard) fn is_deferring(&self) -> bool {
        self.is_deferring
    }

    pub(in crate::shard) fn trough_share(&self, now: Time) -> f64 {
        self.troughs.share(now)
    }

    /// Charges one chunk of `work` on `device`, if it may start now.
    pub(in crate::shard) fn admit(&mut self, device: &Device, now: Time, work: Work) -> bool {
        self.allowance.admit(&mut device.budget(), now, work, CHUNK_BYTES)
    }

    /// Updates the shard's metrics.
    pub(in crate::shard) fn publish(&self, devices: &[Device], local: &Local) {
        let now = local.now();
        let rate = |device: &Device| self.allowance.rate(&device.budget(), now, Work::Repair);
        let highest = devices.iter().map(rate).max().unwrap_or(0);
        local.counters.rebuild_rate.store(highest, Relaxed);
        local.counters.background.is_deferring.store(self.is_deferring, Relaxed);
    }
}

/// Charges I/O on a chunk that is not paced here, because another server or another device has admitted it.
pub(in crate::shard) fn charge(
    contents: &Contents,
    now: Time,
    class: Class,
    (replica, chunk): (ReplicaId, u32),
) {
    contents.device_for(replica, chunk).budget().charge(now, class, CHUNK_BYTES);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_count_as_active_for_a_second_after_their_last_request() {
        let mut pace = Pace::new(RebuildRate::default());
        let ms = |n: u64| Time(n * 1_000);
        assert!(!pace.has_clients(ms(0)));
        pace.serve(ms(10));
        assert!(pace.has_clients(ms(1_009)) && !pace.has_clients(ms(1_010)));
        assert!(!pace.is_idle(ms(5_009)) && pace.is_idle(ms(5_010)));
    }
}
