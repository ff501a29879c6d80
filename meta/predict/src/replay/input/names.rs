//! Finds the program and the metric in the name of a series.
//!
//! Volumes, hosts and label sets contain the same separators as `PROGRAM/METRIC`, so a name is split only where the
//! rest of it describes a metric.

use std::collections::{BTreeMap, BTreeSet};

use super::keyword;
use crate::replay::{grid::Samples, text::quoted};

const SEPARATORS: [char; 4] = ['/', ':', ' ', '.'];
/// The name of a metric has one of these words.
const QUANTITIES: &str = "ops iops io tps read reads write writes written bytes throughput bandwidth requests \
    cpu mem memory rss net network rx tx disk latency util utilization utilisation usage load";
/// Its other words may also be among these.
const QUALIFIERS: &str = "total count completed rate per second seconds sec s ms us percent pct in out sent \
    received used avg mean max p50 p90 p95 p99 b kb mb gb kib mib gib kbs mbs cores mhz time ws";
/// Bounds the work on a long name.
const METRIC_BYTES_MAX: usize = 64;

pub(super) fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty())
}

fn is_metric(text: &str) -> bool {
    let is_in = |list: &str, word: &str| list.split(' ').any(|known| known == word);
    text.len() <= METRIC_BYTES_MAX
        && words(text).all(|word| is_in(QUANTITIES, word) || is_in(QUALIFIERS, word))
        && words(text).any(|word| is_in(QUANTITIES, word))
}

fn pair(program: &str, metric: &str) -> Option<(String, String)> {
    let [program, metric] = [program, metric].map(|part| part.trim_matches([' ', '-', ':']));
    (!program.is_empty()).then(|| (program.to_owned(), metric.to_owned()))
}

/// Splits `metric{label="a"}` or `{__name__="metric", label="a"}`, as Prometheus names a series.
fn split_labels(name: &str) -> Option<(String, String)> {
    let (metric, labels) = name.strip_suffix('}')?.split_once('{')?;
    let named = labels.split_once("__name__=\"").and_then(|(before, rest)| {
        let (metric, after) = rest.split_once('"')?;
        Some((metric, format!("{before}{}", after.trim_start_matches([',', ' ']))))
    });
    let (metric, labels) = named.unwrap_or((metric, labels.to_owned()));
    if labels.is_empty() { pair(metric, "") } else { pair(&format!("{{{labels}}}"), metric) }
}

/// Splits `db/read_ops`, `sda - reads completed` or `read sda`.
fn split_known(name: &str) -> Option<(String, String)> {
    let splits = || name.match_indices(SEPARATORS).map(|(at, _)| (&name[..at], &name[at + 1..]));
    if let Some((program, metric)) = splits().find(|(_, metric)| is_metric(metric)) {
        return pair(program, metric);
    }
    let (metric, program) = name.split_once(' ')?;
    pair(program, metric).filter(|_| matches!(metric, "read" | "reads" | "write" | "writes"))
}

fn split_last(name: &str) -> Option<(String, String)> {
    let (program, metric) = name.rsplit_once('/').or_else(|| name.rsplit_once(SEPARATORS))?;
    pair(program, metric)
}

/// Turns the keys from owner and name into program and metric.
pub(super) fn assign(all: Samples, have_metrics: Option<bool>, notes: &mut Vec<String>) -> Samples {
    let unowned = all.keys().filter(|(owner, _)| owner.is_empty());
    let unowned: Vec<_> = unowned.map(|(_, name)| name.to_lowercase()).collect();
    let known: BTreeSet<_> = unowned.iter().filter_map(|name| Some(split_known(name)?.0)).collect();
    let mut endings = BTreeMap::<String, usize>::new();
    for (_, ending) in unowned.iter().filter_map(|name| split_last(name)) {
        *endings.entry(ending).or_default() += 1;
    }
    // An unfamiliar ending is a metric if it recurs, beside a familiar one.
    let recurs = |ending: &str| endings.get(ending).is_some_and(|&count| count > 1);
    let split = |name: &str| match have_metrics {
        Some(false) => None,
        Some(true) => split_labels(name).or_else(|| split_last(name)),
        None => split_labels(name).or_else(|| split_known(name)).or_else(|| {
            split_last(name).filter(|(program, ending)| known.contains(program) && recurs(ending))
        }),
    };
    let is_doubtful = |name: &&String| {
        split(name).is_none() && split_last(name).is_some_and(|(_, ending)| recurs(&ending))
    };
    if let Some(name) = unowned.iter().find(is_doubtful).filter(|_| have_metrics.is_none()) {
        notes.push(format!(
            "Read {} as the name of a program; if it ends in a metric, use --series-names program/metric.",
            quoted(name)
        ));
    }
    let mut named = Samples::new();
    for ((owner, name), samples) in all {
        let name = name.to_lowercase();
        let key = if owner.is_empty() {
            split(&name).unwrap_or((name, String::new()))
        } else {
            (owner, name)
        };
        named.entry(key).or_default().extend(samples);
    }
    let is_total = |(program, _): &(String, String)| keyword(program) == "total";
    if named.keys().any(is_total) && !named.keys().all(is_total) {
        named.retain(|key, _| !is_total(key));
        notes.push("Skipped the series named \"total\".".to_owned());
    }
    named
}
