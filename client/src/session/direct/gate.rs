//! Keeps a session's direct reads of one device within its share (INV-FAIR).

use std::cell::Cell;

use tidewater_proto::rpc::ReadShare;
use tokio::sync::{Mutex, Notify};

#[derive(Default)]
pub(super) struct Gate {
    reads: Cell<u32>,
    cost: Cell<u64>,
    /// The first waiting read holds this lock, so reads start in the order of their arrival.
    turn: Mutex<()>,
    freed: Notify,
}

/// A read in flight.
pub(super) struct Place<'a> {
    gate: &'a Gate,
    cost: u64,
}

impl Gate {
    /// Waits until the read fits into `share`, or no other read is in flight.
    pub(super) async fn enter(&self, share: ReadShare, cost: u64) -> Place<'_> {
        let _turn = self.turn.lock().await;
        let fits = || self.reads.get() < share.reads && self.cost.get() + cost <= share.cost;
        while self.reads.get() > 0 && !fits() {
            self.freed.notified().await;
        }
        self.reads.update(|reads| reads + 1);
        self.cost.update(|sum| sum + cost);
        Place { gate: self, cost }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.gate.reads.update(|reads| reads - 1);
        self.gate.cost.update(|sum| sum - self.cost);
        self.gate.freed.notify_one();
    }
}
