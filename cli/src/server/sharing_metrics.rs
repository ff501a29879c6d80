//! A chunkserver's fair-sharing metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tidewater_chunkserver::{ServerMetrics, shard::SharingCounters};

use crate::metrics::Exposition;

pub(super) fn add(out: &mut Exposition, metrics: &ServerMetrics) {
    let each = |counter: fn(&SharingCounters) -> &AtomicU64| {
        metrics.shards.iter().map(move |shard| counter(&shard.sharing).load(Relaxed))
    };
    let help = "Client requests that waited for their volume's turn.";
    out.counter("tidewater_sharing_delayed_total", help).set(each(|c| &c.delayed).sum::<u64>());
    let help = "Time that client requests waited for their volume's turn.";
    out.counter("tidewater_sharing_delay_seconds_total", help)
        .set(each(|c| &c.delay_us).sum::<u64>() as f64 / 1e6);
    let help = "Client requests refused because too many were waiting.";
    out.counter("tidewater_sharing_refused_total", help).set(each(|c| &c.refused).sum::<u64>());
    let help = "Volumes whose weight or SLO all shards have received.";
    out.gauge("tidewater_sharing_configured_volumes", help)
        .set(each(|c| &c.configured).min().unwrap_or(0));
    let help = "Volumes that get extra weight because they miss their SLO, summed over shards.";
    out.gauge("tidewater_sharing_favoured_volumes", help).set(each(|c| &c.favoured).sum::<u64>());
}
