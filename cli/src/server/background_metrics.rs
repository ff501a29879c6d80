//! A chunkserver's metrics of background work.

use std::sync::atomic::Ordering::Relaxed;

use tidewater_chunkserver::{
    ServerMetrics,
    budget::{Class, Spending},
};

use crate::metrics::Exposition;

pub(super) fn add(out: &mut Exposition, metrics: &ServerMetrics) {
    let budgets = metrics.budgets();
    let mut by_class = |name, help, value: fn(Spending) -> f64| {
        let family = out.counter(name, help);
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
    let family = out.gauge("tidewater_background_rate_bytes_per_second", help);
    for budget in &budgets {
        family.sample(&[("device", budget.device.as_str())], budget.rate.unwrap_or(0) as f64);
    }
    let shards = || metrics.shards.iter().map(|shard| &shard.background);
    let help = "1 while deferrable work waits for a forecast trough.";
    out.gauge("tidewater_background_deferring", help)
        .set(f64::from(u8::from(shards().any(|shard| shard.is_deferring.load(Relaxed)))));
    let help = "Age of the oldest unfinished scrub pass.";
    out.gauge("tidewater_scrub_pass_age_seconds", help)
        .set(shards().map(|shard| shard.scrub_pass().age).max().unwrap_or_default().as_secs_f64());
}
