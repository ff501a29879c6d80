//! Latency samples for heartbeats and usage counters for metrics.

pub(super) mod latency;
pub(super) mod usage;
