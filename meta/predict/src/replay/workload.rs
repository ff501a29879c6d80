//! Turns each program of a trace into the reads and writes of one volume.

use std::{cmp::Reverse, collections::BTreeMap, ops::Range, time::Duration};

use super::{Series, Trace, grid::SAMPLES_MIN, training_steps};
use crate::{RATE_MAX, mean};

/// Transferring this many bytes costs a server as much as one request.
const REQUEST_BYTES: f32 = 65_536.0;
/// The share of reads in a metric whose name gives no direction.
const READ_SHARE: f32 = 0.7;
/// The mean request rate that the busiest volume is scaled to.
const BUSIEST_RATE: f32 = 1000.0;
const VOLUMES_MAX: usize = 200;
/// The samples of a longer trace are averaged into this many steps.
const STEPS_MAX: usize = 10_000;
/// A trace with more steps gets a planning round only every few steps.
const ROUNDS_MAX: usize = 750;
/// Round lengths in seconds. Each divides a day, so that daily and weekly rhythms stay periodic.
const ROUND_SECONDS: [u64; 12] = [10, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14_400, 86_400];

/// Reads and writes per second, with their bytes counted as further requests.
pub(super) type Rates = [f32; 2];

/// The load of all volumes over the part of a trace that is simulated.
pub(super) struct Workload {
    /// The rates of each volume at each step.
    pub(super) volumes: Vec<Vec<Rates>>,
    pub(super) step: Duration,
    /// Steps per planning round.
    pub(super) round_steps: usize,
    pub(super) rounds: usize,
}

/// A series that adds to a volume's load, and the rates that one unit of it stands for.
type Part<'a> = (&'a Series, Rates);

impl Workload {
    /// Expects the order of [`by_content`](super::order::by_content). An error is a cause for the user to read.
    pub(super) fn new(trace: &Trace) -> Result<Self, String> {
        let ranks = metric_ranks(trace);
        let programs = trace.series.chunk_by(|a, b| a.program == b.program);
        let mut programs: Vec<_> = programs.map(|series| parts(series, &ranks)).collect();
        programs.retain(|parts| span(parts).len() >= SAMPLES_MIN);
        if programs.len() < 2 {
            return Err(format!(
                "two programs with at least {SAMPLES_MIN} samples are needed, and the trace has {}",
                programs.len()
            ));
        }
        let spans: Vec<_> = programs.iter().map(|parts| span(parts)).collect();
        let window = window(&spans)
            .ok_or(format!("no two programs overlap in time for {SAMPLES_MIN} samples"))?;
        let merged = stride(trace.step, window.len(), STEPS_MAX);
        let step = trace.step * merged as u32;
        let steps = window.len() / merged;
        let round_steps = stride(step, steps, ROUNDS_MAX);
        let rounds = steps / round_steps;
        let window = window.start..window.start + rounds * round_steps * merged;
        programs.retain(|parts| span(parts).start < window.end && window.start < span(parts).end);
        let volumes = programs.iter().map(|parts| rates(parts, &window, merged)).collect();
        let mut workload = Self { volumes, step, round_steps, rounds };
        workload.keep_busiest()?;
        Ok(workload)
    }

    fn keep_busiest(&mut self) -> Result<(), String> {
        let training = self.training_rounds() * self.round_steps;
        let load = |rates: &[Rates]| mean(rates[..training].iter().map(|[r, w]| r + w));
        let mut volumes: Vec<_> = self.volumes.drain(..).map(|v| (load(&v), v)).collect();
        volumes.sort_by(|a, b| b.0.total_cmp(&a.0));
        let Some(&(busiest, _)) = volumes.first().filter(|(load, _)| *load > 0.0) else {
            return Err("the first 60% of the trace, which sizes the servers, has no load".into());
        };
        // One common factor turns any unit into plausible request rates, and keeps all proportions.
        let scale = |rate: f32| (rate / busiest * BUSIEST_RATE).min(BUSIEST_RATE * 1e8);
        let scaled = |(_, steps): (_, Vec<Rates>)| steps.iter().map(|r| r.map(scale)).collect();
        self.volumes = volumes.into_iter().take(VOLUMES_MAX).map(scaled).collect();
        Ok(())
    }

    pub(super) fn training_rounds(&self) -> usize {
        training_steps(self.rounds)
    }

    pub(super) fn round(&self) -> Duration {
        self.step * self.round_steps as u32
    }

    /// Returns the rates of every volume at `step`.
    pub(super) fn at(&self, step: usize) -> Vec<Rates> {
        self.volumes.iter().map(|rates| rates[step]).collect()
    }

    pub(super) fn steps_of(&self, round: usize) -> Range<usize> {
        round * self.round_steps..(round + 1) * self.round_steps
    }
}

/// Returns how many steps to join so that at most `most` of `steps` remain.
fn stride(step: Duration, steps: usize, most: usize) -> usize {
    let least = steps.div_ceil(most);
    let step_ms = (step.as_millis() as u64).max(1);
    let lengths = ROUND_SECONDS.iter().map(|seconds| seconds * 1000);
    let mut strides = lengths.filter(|ms| ms % step_ms == 0).map(|ms| (ms / step_ms) as usize);
    strides.find(|stride| least > 1 && (least..=3 * least).contains(stride)).unwrap_or(least)
}

/// Ranks the metrics as stand-ins for I/O: CPU use first, then the metric that most programs have.
fn metric_ranks(trace: &Trace) -> BTreeMap<&str, (bool, usize, Reverse<usize>)> {
    let mut ranks = BTreeMap::new();
    for (index, Series { metric, .. }) in trace.series.iter().enumerate() {
        ranks.entry(metric.as_str()).or_insert((metric.contains("cpu"), 0, Reverse(index))).1 += 1;
    }
    ranks
}

/// Selects the series that make up one program's load.
fn parts<'a>(program: &'a [Series], ranks: &BTreeMap<&str, impl Ord>) -> Vec<Part<'a>> {
    let part = |series: &'a Series, weight: f32| {
        let reads = match ["read", "writ"].map(|word| series.metric.contains(word)) {
            [true, false] => 1.0,
            [false, true] => 0.0,
            _ => READ_SHARE,
        };
        (series, [weight * reads, weight * (1.0 - reads)])
    };
    let io = |series: &'a Series| {
        let has = |word| series.metric.contains(word);
        if has("bytes") && (has("read") || has("writ")) {
            return Some(part(series, REQUEST_BYTES.recip()));
        }
        let is_other = ["merged", "time", "latency"].into_iter().any(has);
        let is_direction = matches!(&*series.metric, "read" | "write");
        let is_count = has("ops") || is_direction || (has("reads") || has("writes")) && !is_other;
        is_count.then(|| part(series, 1.0))
    };
    let mut parts: Vec<_> = program.iter().filter_map(io).collect();
    if parts.is_empty() {
        parts.extend(program.iter().filter(|s| s.metric.contains("disk")).map(|s| part(s, 1.0)));
    }
    if parts.is_empty() {
        parts.extend(program.iter().max_by_key(|s| &ranks[&*s.metric]).map(|s| part(s, 1.0)));
    }
    parts
}

/// Returns the steps from a program's first sample to its last.
fn span(parts: &[Part<'_>]) -> Range<usize> {
    let start = parts.iter().map(|(series, _)| series.start).min();
    let end = parts.iter().map(|(series, _)| series.start + series.values.len()).max();
    start.unwrap_or(0)..end.unwrap_or(0)
}

/// Returns the longest run of steps that most of the overlapping `spans` cover. If that run is too
/// short, fewer spans will do.
fn window(spans: &[Range<usize>]) -> Option<Range<usize>> {
    let mut changes: BTreeMap<usize, isize> = BTreeMap::new();
    for span in spans {
        *changes.entry(span.start).or_default() += 1;
        *changes.entry(span.end).or_default() -= 1;
    }
    let mut count = 0;
    for change in changes.values_mut() {
        count += *change;
        *change = count;
    }
    let longest = |least: isize| {
        let mut best = 0..0;
        let mut start = None;
        for (&step, &count) in &changes {
            if count >= least {
                start.get_or_insert(step);
            } else if let Some(start) = start.take().filter(|start| step - start > best.len()) {
                best = start..step;
            }
        }
        best
    };
    (2..=changes.values().max()? / 2 + 1).rev().map(longest).find(|run| run.len() >= SAMPLES_MIN)
}

/// Sums `parts` over `window`, averaging every `merged` samples. A gap repeats the preceding
/// sample, and a series has no load before its first sample and after its last.
fn rates(parts: &[Part<'_>], window: &Range<usize>, merged: usize) -> Vec<Rates> {
    let mut rates = vec![[0.0_f32; 2]; window.len() / merged];
    for (series, weights) in parts {
        let mut held = 0.0;
        for (step, value) in (series.start..window.end).zip(&series.values) {
            held = value.filter(|value| (0.0..=RATE_MAX).contains(value)).unwrap_or(held);
            let Some(offset) = step.checked_sub(window.start) else { continue };
            for (rate, weight) in rates[offset / merged].iter_mut().zip(weights) {
                *rate = (*rate + weight * held / merged as f32).min(RATE_MAX);
            }
        }
    }
    rates
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(program: &str, metric: &str, steps: Range<usize>, value: f32) -> Series {
        let values = vec![Some(value); steps.len()];
        Series { program: program.into(), metric: metric.into(), start: steps.start, values }
    }

    fn workload(series: Vec<Series>) -> Result<Workload, String> {
        Workload::new(&Trace { step: Duration::from_mins(5), series })
    }

    #[test]
    fn load_keeps_proportions_and_counts_bytes() {
        let all = vec![
            series("a", "read_ops", 0..30, 1500.0),
            series("a", "write_ops", 0..30, 450.0),
            series("a", "write_bytes", 0..30, 50.0 * REQUEST_BYTES),
            series("a", "ws_bytes", 0..30, 1e12),
            series("b", "mem", 0..30, 1e9),
            series("b", "cpu", 0..30, 20.0),
        ];
        let volumes = workload(all).unwrap().volumes;
        let rates = [0, 1].map(|volume| volumes[volume][29].map(|rate| rate.round() as u32));
        assert_eq!(rates, [[750, 250], [7, 3]]);
    }

    #[test]
    fn gap_repeats_last_sample_and_load_ends_with_series() {
        let mut short = series("c", "read_ops", 5..28, 1.0);
        short.values[1..4].copy_from_slice(&[Some(4.0), None, None]);
        let all = vec![series("a", "ops", 0..30, 1e3), series("b", "ops", 0..900, 9.0), short];
        let reads: Vec<_> =
            workload(all).unwrap().volumes[2].iter().map(|r| r[0].round() as u32).collect();
        assert_eq!(reads[4..10], [0, 1, 4, 4, 4, 1]);
        assert_eq!(reads[27..], [1, 0, 0]);
    }

    #[test]
    fn long_trace_gets_rounds_that_divide_a_day() {
        let long = |steps| workload(["a", "b"].map(|p| series(p, "reads", 0..steps, 8.0)).into());
        let month = long(30 * 288).unwrap();
        let year = long(365 * 288).unwrap();
        assert_eq!((month.step, month.round()), (Duration::from_mins(5), Duration::from_hours(1)));
        assert_eq!((year.step, year.round()), (Duration::from_hours(1), Duration::from_hours(24)));
        assert_eq!((month.volumes[0].len(), year.volumes[0].len()), (30 * 288, 365 * 24));
    }

    #[test]
    fn unusable_trace_names_the_cause() {
        let cases = [
            (30..40, 1.0, "and the trace has 1"),
            (30..90, 1.0, "no two programs overlap"),
            (0..40, 0.0, "has no load"),
        ];
        for (steps, value, cause) in cases {
            let all = vec![series("a", "ops", 0..40, value), series("b", "ops", steps, value)];
            let error = workload(all).err().unwrap();
            assert!(error.contains(cause), "{error}");
        }
    }
}
