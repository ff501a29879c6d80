//! Latency samples for heartbeats, telemetry for the meta nodes, and usage counters for metrics.

pub(super) mod latency;
pub(super) mod telemetry;
pub(super) mod usage;

use std::sync::Arc;

use self::{latency::Stopwatches, telemetry::Recorder, usage::Users};
use super::{Jobs, Latencies, Shard, ShardCounters, local::Local, replicas::Replicas};
use crate::store::ShardStore;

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

/// The parts of the shard that statistics borrow to take a sample.
pub(super) struct Context<'a> {
    local: &'a Local,
    replicas: &'a Replicas,
    store: &'a mut ShardStore,
    jobs: &'a mut Jobs,
}

impl Shard {
    pub(super) fn with_stats<T>(
        &mut self,
        call: impl FnOnce(&mut Stats, &mut Context<'_>) -> T,
    ) -> T {
        let Self { stats, local, replicas, store, jobs, .. } = self;
        call(stats, &mut Context { local, replicas, store, jobs })
    }
}
