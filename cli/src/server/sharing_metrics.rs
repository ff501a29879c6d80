//! A chunkserver's fair-sharing metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tidewater_chunkserver::{ServerMetrics, shard::SharingCounters};

use crate::metrics::{Exposition, Kind};

pub(super) fn add(out: &mut Exposition, metrics: &ServerMetrics) {
    let each = |counter: fn(&SharingCounters) -> &AtomicU64| {
        metrics.shards.iter().map(move |shard| counter(&shard.sharing).load(Relaxed))
    };
    out.single(
        "tidewater_sharing_delayed_total",
        Kind::Counter,
        "Client requests that waited for their volume's turn.",
        each(|c| &c.delayed).sum::<u64>() as f64,
    );
    out.single(
        "tidewater_sharing_delay_seconds_total",
        Kind::Counter,
        "Time that client requests waited for their volume's turn.",
        each(|c| &c.delay_us).sum::<u64>() as f64 / 1e6,
    );
    out.single(
        "tidewater_sharing_refused_total",
        Kind::Counter,
        "Client requests refused because too many were waiting.",
        each(|c| &c.refused).sum::<u64>() as f64,
    );
    out.single(
        "tidewater_sharing_configured_volumes",
        Kind::Gauge,
        "Volumes whose weight or SLO all shards have received.",
        each(|c| &c.configured).min().unwrap_or(0) as f64,
    );
    out.single(
        "tidewater_sharing_favoured_volumes",
        Kind::Gauge,
        "Volumes that get extra weight because they miss their SLO, summed over shards.",
        each(|c| &c.favoured).sum::<u64>() as f64,
    );
}
