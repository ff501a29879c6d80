//! Latency samples for heartbeats, telemetry for the meta nodes, and usage counters for metrics.

pub(super) mod latency;
pub(super) mod telemetry;
pub(super) mod usage;
