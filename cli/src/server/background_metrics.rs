//! A chunkserver's metrics of background work.

use std::sync::atomic::Ordering::Relaxed;

use tidewater_chunkserver::{
    ServerMetrics,
    budget::{Class, Spending},
};

use crate::metrics::{Exposition, Kind};

pub(super) fn add(out: &mut Exposition, metrics: &ServerMetrics) {
    let budgets = metrics.budgets();
    let mut by_class = |name, help, value: fn(Spending) -> f64| {
        let family = out.family(name, Kind::Counter, help);
        for budget in &budgets {
            for (class, spending) in Class::ALL.into_iter().zip(budget.spending) {
                let labels = [("device", budget.device.as_str()), ("class", class.name())];
                family.sample(&labels, value(spending));
            }
        }
    };
    let help = "Bytes charged to the device's background budget.";
    by_class("tidewater_background_bytes_total", help, |spending| spending.bytes as f64);
    let help = "Time during which the device's background budget refused the class.";
    by_class("tidewater_background_wait_seconds_total", help, |s| s.waited.as_secs_f64());

    let help = "The device's background budget beside clients, or 0 while it is unlimited.";
    let family = out.family("tidewater_background_rate_bytes_per_second", Kind::Gauge, help);
    for budget in &budgets {
        family.sample(&[("device", budget.device.as_str())], budget.rate.unwrap_or(0) as f64);
    }
    let shards = || metrics.shards.iter().map(|shard| &shard.background);
    out.single(
        "tidewater_background_deferring",
        Kind::Gauge,
        "1 while deferrable work waits for a forecast trough.",
        f64::from(u8::from(shards().any(|shard| shard.is_deferring.load(Relaxed)))),
    );
    out.single(
        "tidewater_scrub_pass_age_seconds",
        Kind::Gauge,
        "Age of the oldest unfinished scrub pass.",
        shards().map(|shard| shard.scrub_pass().age).max().unwrap_or_default().as_secs_f64(),
    );
}
