//! Recognises cumulative counters, and converts them to rates.

use std::collections::BTreeSet;

use super::names::words;
use crate::{
    RATE_MAX,
    replay::{
        grid::{SAMPLES_MIN, Sample, Samples},
        text::quoted,
    },
};

/// Metrics that may grow steadily without being counters.
const LEVELS: [&str; 8] = ["mem", "memory", "rss", "ws", "used", "size", "percent", "pct"];

/// Whether the series falls only in rare resets, each of which loses most of the value.
fn only_grows(samples: &[Sample], samples_per_reset: usize) -> bool {
    let falls = || samples.windows(2).filter(|pair| pair[1].value < pair[0].value);
    falls().count() <= 1 + samples.len() / samples_per_reset
        && falls().all(|pair| pair[1].value < pair[0].value / 2.0)
}

/// Whether the shape alone shows a counter: it rises most of the time, and not in a straight line.
fn is_evident(samples: &[Sample]) -> bool {
    let rises = || rates(samples).map(|rate| rate.value).filter(|&rate| rate > 0.0);
    samples.len() >= SAMPLES_MIN
        && only_grows(samples, 100)
        && 2 * rises().count() > samples.len()
        && rises().fold(0.0, f64::max) > 1.05 * rises().fold(f64::INFINITY, f64::min)
}

/// The increase per second up to each sample. The interval of a reset becomes a gap.
fn rates(samples: &[Sample]) -> impl Iterator<Item = Sample> {
    samples.windows(2).filter_map(|pair| {
        let increase = pair[1].value - pair[0].value;
        let ms = pair[1].ms - pair[0].ms;
        let value = (increase * 1e3 / ms as f64).min(RATE_MAX.into());
        (increase >= 0.0 && ms > 0).then_some(Sample { value, ..pair[1] })
    })
}

/// Converts the counters among `all`, whose samples are in time order. Every series that remains has a sample.
pub(super) fn convert(
    all: Samples,
    are_counters: Option<bool>,
    notes: &mut Vec<String>,
) -> Samples {
    // A counter that is mostly idle is recognised by the other series of its metric.
    let evident = all.iter().filter(|(_, samples)| is_evident(samples));
    let evident = evident.map(|((_, metric), _)| metric.clone());
    let evident: BTreeSet<_> =
        evident.filter(|metric| !words(metric).any(|word| LEVELS.contains(&word))).collect();
    let mut converted = Samples::new();
    let mut first = None;
    let mut count = 0;
    for ((program, metric), mut samples) in all {
        let name = if metric.is_empty() { &program } else { &metric };
        let is_named = name.ends_with("_total") || name.ends_with("_counter");
        let is_counter = are_counters
            .unwrap_or_else(|| (is_named || evident.contains(&metric)) && only_grows(&samples, 20));
        if is_counter {
            samples = rates(&samples).collect();
            first.get_or_insert_with(|| quoted(format!("{program} {metric}").trim()));
            count += 1;
        }
        if !samples.is_empty() {
            converted.insert((program, metric), samples);
        }
    }
    notes.extend(first.map(|first| {
        format!(
            "Converted cumulative counters to rates per second: {count} series, such as {first}; --counters none prevents that."
        )
    }));
    converted
}
