//! Turns a recorded series trace into the load of the predict scenario.

use std::{collections::BTreeMap, fs::File, path::Path};

use tidewater_meta::predict::replay::{self, Trace};

use crate::{
    failure::{Code, Failure},
    harness::contention::{PEAK_RATE, Program},
};

/// A week at 48 steps per day.
const STEPS_MAX: usize = 336;
const STEPS_MIN: usize = 60;
const NAMES: [&str; 2] = ["first", "second"];

/// The load taken from a trace.
pub(super) struct Recorded {
    pub(super) programs: Vec<Program>,
    /// The trace's name for each program.
    pub(super) sources: Vec<String>,
    /// The steps before the planner may act. Only they influence the choice of programs and their scale.
    pub(super) learning_steps: usize,
}

pub(super) fn read(path: &Path) -> Result<Recorded, Failure> {
    let fail = |cause: String| Failure::new(Code::Usage, format!("{}: {cause}", path.display()));
    let mut file = File::open(path).map_err(|error| fail(error.to_string()))?;
    let trace = replay::read(&mut file).map_err(|error| fail(error.to_string()))?;
    choose(&trace).map_err(fail)
}

/// Each program's load per demo step: its operation counts if the trace has any, or else each series by itself.
fn loads(trace: &Trace) -> BTreeMap<String, Vec<f64>> {
    let half_hour = (1_800.0 / trace.step.as_secs_f64()).round().max(1.0) as usize;
    let merged = half_hour.min(trace.steps().div_ceil(STEPS_MAX + STEPS_MAX / 10)).max(1);
    let steps = (trace.steps() / merged).min(STEPS_MAX);
    let counts_operations = |metric: &str| metric.ends_with("ops");
    let has_operations = trace.series.iter().any(|series| counts_operations(&series.metric));
    let mut loads = BTreeMap::new();
    for series in trace.series.iter().filter(|s| !has_operations || counts_operations(&s.metric)) {
        let metric = if has_operations { "" } else { &series.metric };
        let name = format!("{} {metric}", series.program).trim().to_owned();
        let load = loads.entry(name).or_insert_with(|| vec![0.0; steps]);
        for step in 0..steps * merged {
            load[step / merged] += f64::from(series.at(step).unwrap_or(0.0));
        }
    }
    loads
}

fn correlation(a: &[f64], b: &[f64]) -> f64 {
    let centred = |values: &[f64]| {
        let mean = values.iter().sum::<f64>() / values.len() as f64;
        values.iter().map(|value| value - mean).collect::<Vec<_>>()
    };
    let (a, b) = (centred(a), centred(b));
    let dot = |a: &[f64], b: &[f64]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f64>();
    dot(&a, &b) / (dot(&a, &a) * dot(&b, &b)).sqrt().max(f64::MIN_POSITIVE)
}

/// How far the autocorrelation at the best period rises above that at half the period.
fn rhythm(load: &[f64]) -> f64 {
    let at = |lag: usize| correlation(&load[lag..], &load[..load.len() - lag]);
    (load.len() / 6..=load.len() / 2).map(|lag| at(lag) - at(lag / 2).max(0.0)).fold(0.0, f64::max)
}

/// Picks the most periodic program, and the most periodic one that peaks at other times.
fn choose(trace: &Trace) -> Result<Recorded, String> {
    let loads = loads(trace);
    let steps = loads.values().next().map_or(0, Vec::len);
    if steps < STEPS_MIN {
        return Err(format!(
            "the trace has {steps} steps, and the demo needs at least {STEPS_MIN}"
        ));
    }
    let learning_steps = steps * 3 / 7;
    let scale = |(name, load): (String, Vec<f64>)| {
        let mut sorted = load[..learning_steps].to_vec();
        sorted.sort_by(f64::total_cmp);
        let high = Some(sorted[learning_steps * 9 / 10]).filter(|&high| high > 0.0)?;
        let rates: Vec<_> = load.iter().map(|value| PEAK_RATE * (value / high).min(1.5)).collect();
        Some((rhythm(&rates[..learning_steps]), name, rates))
    };
    let mut ranked: Vec<_> = loads.into_iter().filter_map(scale).collect();
    ranked.sort_by(|a, b| b.0.total_cmp(&a.0));
    let first = ranked.first().ok_or("no series has load in the first 3/7 of the trace")?;
    let overlap = |rates: &[f64]| correlation(&first.2[..learning_steps], &rates[..learning_steps]);
    let second = ranked[1..].iter().find(|other| overlap(&other.2) <= 0.0).or(ranked.get(1));
    let (programs, sources) = (NAMES.into_iter().zip([first].into_iter().chain(second)))
        .map(|(name, (_, source, rates))| {
            (Program { name: name.to_owned(), rates: rates.clone() }, source.clone())
        })
        .unzip();
    Ok(Recorded { programs, sources, learning_steps })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use replay::Series;

    use super::*;

    fn trace(steps: usize) -> Trace {
        let series = |(program, phase, noise): (&str, usize, usize)| {
            let peak = |step| if (step + phase) % 48 < 8 { 900 } else { 10 };
            let value = |step: usize| Some((peak(step) + step * step % 101 * noise) as f32);
            let values = (0..steps).map(value).collect();
            Series { program: program.to_owned(), metric: "read_ops".to_owned(), start: 0, values }
        };
        let all = [("clean", 0, 0), ("twin", 1, 1), ("opposite", 24, 3), ("noise", 24, 900)];
        Trace { step: Duration::from_mins(30), series: all.map(series).into() }
    }

    #[test]
    fn picks_periodic_programs_that_peak_apart_and_refuses_a_short_trace() {
        let recorded = choose(&trace(339)).unwrap();
        assert_eq!(recorded.sources, ["clean", "opposite"]);
        assert_eq!(recorded.programs[0].peaks(100).collect::<Vec<_>>(), [0, 48, 96]);
        assert_eq!((recorded.learning_steps, recorded.programs[1].rates.len()), (144, 336));
        assert!(choose(&trace(30)).is_err());
    }
}
