//! Carries migration verification orders from heartbeat replies to the shards, and results back.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
};

use tidewater_proto::rpc;

use crate::shard::{Commands, ShardCommand};

#[derive(Default)]
pub(super) struct VerificationRelay {
    /// Results for the next heartbeat, by volume and segment index.
    results: RefCell<BTreeMap<(u64, u32), rpc::VerifyResult>>,
    /// Some shard may still hold an order.
    is_active: Cell<bool>,
}

impl VerificationRelay {
    /// Passes the orders to every shard, each of which picks its own. The next reply repeats any that do not fit.
    pub(super) fn order(&self, orders: &[rpc::VerifyOrder], shards: &[Commands]) {
        if self.is_active.replace(!orders.is_empty()) || !orders.is_empty() {
            for shard in shards {
                if shard.try_send(ShardCommand::Verify(orders.to_vec())).is_err() {
                    self.is_active.set(true);
                }
            }
        }
    }

    pub(super) fn record(&self, results: Vec<rpc::VerifyResult>) {
        self.results.borrow_mut().extend(results.into_iter().map(|r| ((r.volume, r.index), r)));
    }

    pub(super) fn take_results(&self) -> Vec<rpc::VerifyResult> {
        self.results.take().into_values().collect()
    }
}
