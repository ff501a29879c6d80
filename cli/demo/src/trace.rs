//! Turns a recorded series trace into the load of the fleet or predict scenario.

use std::{collections::BTreeMap, fs::File, path::Path};

use tidewater_base::failure::{Code, Failure};
use tidewater_meta::predict::replay::{self, Trace};
use tidewater_proto::{
    numeric::{Rank, percentile},
    units::counted,
};

use crate::contention::{PEAK_RATE, Program, fleet};

/// A week at 48 steps per day.
const STEPS_MAX: usize = 336;
const STEPS_MIN: usize = 60;
/// Load is cut off at this multiple of a series' high level.
const LEVEL_MAX: f64 = 1.5;
/// The most that the programs of a fleet ask of all servers together, at the 95th percentile.
const FLEET_UTILISATION: f64 = 0.6;
const NAMES: [&str; 2] = ["first", "second"];

/// The load taken from a trace.
pub(super) struct Recorded {
    pub(super) programs: Vec<Program>,
    /// The trace's name for each program.
    pub(super) sources: Vec<String>,
    /// The steps before the planner may act. Only they influence the choice of programs and their scale.
    pub(super) learning_steps: usize,
}

pub(super) fn read(
    path: &Path,
    choose: fn(&Trace) -> Result<Recorded, String>,
) -> Result<Recorded, Failure> {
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
    let a = centred(a);
    let b = centred(b);
    let dot = |a: &[f64], b: &[f64]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f64>();
    dot(&a, &b) / (dot(&a, &a) * dot(&b, &b)).sqrt().max(f64::MIN_POSITIVE)
}

/// How far the autocorrelation at the best period rises above that at half the period.
fn rhythm(load: &[f64]) -> f64 {
    let at = |lag: usize| correlation(&load[lag..], &load[..load.len() - lag]);
    (load.len() / 6..=load.len() / 2).map(|lag| at(lag) - at(lag / 2).max(0.0)).fold(0.0, f64::max)
}

/// One series as a candidate for a program.
struct Candidate {
    name: String,
    /// The load relative to its high level.
    levels: Vec<f64>,
}

/// Returns the series with the most periodic first, and the number of learning steps. A series' high level is its
/// `percentile` in those steps.
fn rank(trace: &Trace, percentile: usize) -> Result<(Vec<Candidate>, usize), String> {
    let loads = loads(trace);
    let steps = loads.values().next().map_or(0, Vec::len);
    if steps < STEPS_MIN {
        return Err(format!(
            "the trace has {}, and the demo needs at least {STEPS_MIN}",
            counted(steps, "step")
        ));
    }
    let learning_steps = steps * 3 / 7;
    let scale = |(name, load): (String, Vec<f64>)| {
        let high = Some(level(&load[..learning_steps], percentile)).filter(|&high| high > 0.0)?;
        let levels: Vec<_> = load.iter().map(|value| (value / high).min(LEVEL_MAX)).collect();
        Some((rhythm(&levels[..learning_steps]), Candidate { name, levels }))
    };
    let mut ranked: Vec<_> = loads.into_iter().filter_map(scale).collect();
    if ranked.is_empty() {
        return Err("no series has load in the first 3/7 of the trace".to_owned());
    }
    ranked.sort_by(|a, b| b.0.total_cmp(&a.0));
    Ok((ranked.into_iter().map(|(_, candidate)| candidate).collect(), learning_steps))
}

fn level(load: &[f64], percent: usize) -> f64 {
    percentile(&mut load.to_vec(), percent as f64, Rank::Exceeding).unwrap_or(0.0)
}

/// Makes a program of each name and candidate, with `high_rate` requests per second at its high level.
fn record<'a>(
    chosen: impl Iterator<Item = (String, &'a Candidate)>,
    high_rate: f64,
    learning_steps: usize,
) -> Recorded {
    let program = |(name, candidate): (String, &Candidate)| {
        let rates = candidate.levels.iter().map(|level| high_rate * level).collect();
        (Program { name, rates }, candidate.name.clone())
    };
    let (programs, sources) = chosen.map(program).unzip();
    Recorded { programs, sources, learning_steps }
}

/// Picks the most periodic program, and the most periodic one that peaks at other times.
pub(super) fn choose_pair(trace: &Trace) -> Result<Recorded, String> {
    let (ranked, learning_steps) = rank(trace, 90)?;
    let first = &ranked[0];
    let peaks_apart = |other: &&Candidate| {
        correlation(&first.levels[..learning_steps], &other.levels[..learning_steps]) <= 0.0
    };
    let second = ranked[1..].iter().find(peaks_apart).or(ranked.get(1));
    let chosen = NAMES.map(str::to_owned).into_iter().zip([first].into_iter().chain(second));
    Ok(record(chosen, PEAK_RATE, learning_steps))
}

/// Picks the most periodic programs. They are scaled down if their sum would leave the cluster no room to balance.
pub(super) fn choose_fleet(trace: &Trace) -> Result<Recorded, String> {
    let (mut ranked, learning_steps) = rank(trace, 95)?;
    ranked.truncate(fleet::PROGRAMS_MAX);
    let sum = |step: usize| ranked.iter().map(|candidate| candidate.levels[step]).sum();
    let sums: Vec<f64> = (0..learning_steps).map(sum).collect();
    let room = FLEET_UTILISATION * f64::from(fleet::IOPS) * fleet::SERVERS as f64;
    let high_rate = fleet::PEAK_RATE.min(room / level(&sums, 95));
    let names = (1..).map(|number| format!("v{number}"));
    Ok(record(names.zip(&ranked), high_rate, learning_steps))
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
        let recorded = choose_pair(&trace(339)).unwrap();
        assert_eq!(recorded.sources, ["clean", "opposite"]);
        assert_eq!(recorded.programs[0].peaks(100).collect::<Vec<_>>(), [0, 48, 96]);
        assert_eq!((recorded.learning_steps, recorded.programs[1].rates.len()), (144, 336));
        assert!(choose_pair(&trace(30)).is_err());
    }

    #[test]
    fn fleet_takes_ten_programs_and_scales_simultaneous_peaks_to_fit() {
        let mut trace = trace(339);
        let peak = |recorded: &Recorded| recorded.programs[0].rates[0].round();
        let few = choose_fleet(&trace).unwrap();
        assert_eq!((few.programs.len(), peak(&few)), (4, fleet::PEAK_RATE));
        let clean = trace.series[0].clone();
        trace.series =
            (0..12).map(|n| Series { program: n.to_string(), ..clean.clone() }).collect();
        let many = choose_fleet(&trace).unwrap();
        assert_eq!((many.programs.len(), peak(&many)), (10, 22.0));
    }
}
