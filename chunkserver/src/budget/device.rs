//! The budget of one device: one rate for all background work of all shards, granted in order of priority.

use std::time::Duration;

use tidewater_proto::{geometry::CHUNK_BYTES, numeric::TokenBucket};

use super::{
    BURST, Class, is_due, is_within,
    latency::{ClientLatency, Controller},
};
use crate::replica::Time;

/// The budget applies for this long after client I/O.
const CLIENTS_HOLD: Duration = Duration::from_millis(500);
/// A refused class keeps lower classes waiting for this long. It asks again within a tick if it still has work.
const WAITING_HOLD: Duration = Duration::from_millis(60);
/// A transfer counts as running for this long after its last chunk.
const TRANSFER_HOLD: Duration = Duration::from_secs(1);
/// Guaranteed minimums may exceed the rate for hours, so the debt that they leave is limited.
const DEBT_BYTES_MAX: f64 = (2 * CHUNK_BYTES) as f64;

/// What one class has used of a device since the server started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Spending {
    /// Bytes charged.
    pub bytes: u64,
    /// Time during which the budget refused the class.
    pub waited: Duration,
}

#[derive(Debug, Default)]
struct Account {
    spending: Spending,
    refused_at: Option<Time>,
    /// The last charge of a full chunk. Smaller ones are a learner following the log.
    ran_at: Option<Time>,
}

/// The background budget of a device. It is unlimited while the device has no clients.
#[derive(Debug, Default)]
pub struct DeviceBudget {
    controller: Controller,
    bucket: TokenBucket,
    clients_at: Option<Time>,
    accounts: [Account; Class::ALL.len()],
}

impl DeviceBudget {
    /// Records that a shard has had client I/O since its last call, with the latencies of the finished requests.
    pub fn observe(&mut self, now: Time, latencies: ClientLatency) {
        if !self.has_clients(now) {
            self.controller.resume(now);
        }
        self.clients_at = self.clients_at.max(Some(now));
        self.controller.observe(now, latencies);
    }

    /// Bytes per second for all background work, or `None` while there are no clients.
    pub fn rate(&self, now: Time) -> Option<u64> {
        self.has_clients(now).then(|| self.controller.rate())
    }

    /// What `class` has used so far.
    pub fn spending(&self, class: Class) -> Spending {
        self.accounts[class as usize].spending
    }

    /// Charges work that has been admitted, here or by another server.
    pub fn charge(&mut self, now: Time, class: Class, bytes: u64) {
        let account = &mut self.accounts[class as usize];
        account.spending.bytes += bytes;
        if bytes >= CHUNK_BYTES {
            account.ran_at = Some(now);
        }
        if let Some(rate) = self.rate(now) {
            self.controller.window().has_work |= class != Class::Scrub;
            is_due(&mut self.bucket, now, rate, BURST);
            self.bucket.take((bytes as f64).min(self.bucket.balance() + DEBT_BYTES_MAX));
        }
    }

    pub(super) fn has_clients(&self, now: Time) -> bool {
        is_within(self.clients_at, CLIENTS_HOLD, now)
    }

    /// Whether a repair or a migration of higher priority than `class` is running.
    pub(super) fn is_outranked(&self, now: Time, class: Class) -> bool {
        let transfers = &self.accounts[..(class as usize).min(Class::Tiering as usize)];
        transfers.iter().any(|account| is_within(account.ran_at, TRANSFER_HOLD, now))
    }

    /// Whether `class` may run now. A refusal reserves the next bytes against lower classes.
    pub(super) fn allows(&mut self, now: Time, class: Class) -> bool {
        let Some(rate) = self.rate(now) else { return true };
        let is_waiting = |account: &Account| is_within(account.refused_at, WAITING_HOLD, now);
        if is_due(&mut self.bucket, now, rate, BURST)
            && !self.accounts[..class as usize].iter().any(is_waiting)
        {
            return true;
        }
        self.controller.window().has_refusals = true;
        let account = &mut self.accounts[class as usize];
        if let Some(last) = account.refused_at.filter(|_| is_waiting(account)) {
            account.spending.waited += now.since(last);
        }
        account.refused_at = account.refused_at.max(Some(now));
        false
    }
}
