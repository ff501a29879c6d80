//! Orders series by their content, so that names affect no training batch and no layout.

use std::{cmp::Ordering, collections::BTreeMap};

use super::{Series, Trace};

/// Returns `trace` with each program's series adjacent, and all of them ordered by their samples.
pub(super) fn by_content(trace: &Trace) -> Trace {
    let mut named: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for series in &trace.series {
        named.entry(&series.program).or_default().push(series);
    }
    let mut programs: Vec<_> = named.into_values().collect();
    for program in &mut programs {
        program.sort_by(|a, b| compare(a, b).then(a.metric.cmp(&b.metric)));
    }
    // A metric's name gives the series its role, so it separates programs with equal samples.
    programs.sort_by(|a, b| {
        let pairs = || a.iter().zip(b);
        let samples = pairs().map(|(a, b)| compare(a, b)).chain([a.len().cmp(&b.len())]);
        let mut keys = samples.chain(pairs().map(|(a, b)| a.metric.cmp(&b.metric)));
        keys.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
    });
    Trace { step: trace.step, series: programs.into_iter().flatten().cloned().collect() }
}

fn compare(a: &Series, b: &Series) -> Ordering {
    let bits = |value: &Option<f32>| value.map(f32::to_bits);
    a.start.cmp(&b.start).then_with(|| a.values.iter().map(bits).cmp(b.values.iter().map(bits)))
}
