//! Latency samples for heartbeats, telemetry for the meta nodes, and usage counters for metrics.

pub(super) mod activations;
pub(super) mod latency;
pub(super) mod logs;
pub(super) mod reachability;
pub(super) mod telemetry;
pub(super) mod usage;

use std::sync::Arc;

use self::{latency::Stopwatches, telemetry::Recorder, usage::Users};
use super::{Jobs, Latencies, Local, Replicas, ShardCounters, context};
use crate::store::{Contents, Destaging, Journal, Reads};

/// A shard's statistics.
pub(super) struct Stats {
    pub(super) watches: Stopwatches,
    pub(super) telemetry: Recorder,
    pub(super) users: Users,
}

impl Stats {
    pub(super) fn new(latencies: Arc<Latencies>, counters: &ShardCounters) -> Self {
        let users = Users::new(Arc::clone(&counters.usage));
        Self { watches: Stopwatches::new(latencies), telemetry: Recorder::default(), users }
    }
}

context!(with_stats(stats: Stats) {
    local: &'a Local,
    replicas: &'a Replicas,
    jobs: &'a mut Jobs,
} store {
    contents: &'a Contents,
    journal: &'a mut Journal,
    reads: &'a mut Reads,
    destaging: &'a mut Destaging,
});
