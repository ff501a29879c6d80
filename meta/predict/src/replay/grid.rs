//! Puts the samples of a trace on a common time grid.

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::numeric::{Rank, percentile};

use super::input::{ReadError, invalid};
use crate::mean;

pub(super) const SAMPLES_MAX: usize = 5_000_000;
const STEPS_MAX: i64 = 1_000_000;
/// Spreadsheet day numbers from 1995 to 2064, when mistaken for seconds.
const SERIAL_DATES_MS: std::ops::Range<i64> = 35_000_000..60_000_000;
/// The shortest series that is scored.
pub(super) const SAMPLES_MIN: usize = 20;

#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub(super) ms: i64,
    /// In double precision, because a counter's increase is far smaller than its value.
    pub(super) value: f64,
    pub(super) line: u32,
}

/// The samples of each program and metric.
pub(super) type Samples = BTreeMap<(String, String), Vec<Sample>>;

/// One metric of one program.
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    /// The program's name.
    pub program: String,
    /// The metric's name in lower case. It may be empty.
    pub metric: String,
    /// The step of the first value.
    pub start: usize,
    /// One value per step, or `None` for a gap.
    pub values: Vec<Option<f32>>,
}

impl Series {
    /// Returns the value at a step of the trace.
    pub fn at(&self, step: usize) -> Option<f32> {
        *self.values.get(step.checked_sub(self.start)?)?
    }
}

/// Series on a common grid.
#[derive(Clone, Debug, PartialEq)]
pub struct Trace {
    /// The median interval between samples.
    pub step: Duration,
    /// The series, ordered by program and metric.
    pub series: Vec<Series>,
}

impl Trace {
    /// Returns the number of steps from the first sample to the last.
    pub fn steps(&self) -> usize {
        self.series.iter().map(|series| series.start + series.values.len()).max().unwrap_or(0)
    }

    /// Returns the duration of `steps`, as an integer where possible.
    pub(super) fn seconds(&self, steps: usize) -> serde_json::Number {
        let duration = self.step * steps as u32;
        let fractional = serde_json::Number::from_f64(duration.as_secs_f64());
        fractional.filter(|_| duration.subsec_nanos() > 0).unwrap_or(duration.as_secs().into())
    }

    /// Returns the long horizon: one hour, or up to 12 steps if the trace is too short or fine for that.
    pub(super) fn lead_steps(&self) -> usize {
        let hour = (3600.0 / self.step.as_secs_f64()).round() as usize;
        let most = self.steps() / 5;
        if hour <= most.min(360) { hour.max(1) } else { most.clamp(1, 12) }
    }

    /// Rounds each of the [sorted](sort) samples to the nearest step, and averages the samples that share one.
    pub(super) fn align(all: Samples, header_line: u64) -> Result<Self, ReadError> {
        let mut intervals = Vec::new();
        let mut longest = 0;
        for samples in all.values() {
            intervals.extend(samples.windows(2).map(|p| p[1].ms - p[0].ms).filter(|&ms| ms > 0));
            longest = longest.max(samples.len());
        }
        if longest < SAMPLES_MIN {
            let cause = format!(
                "the longest series under this header has {longest} samples; at least {SAMPLES_MIN} are needed"
            );
            return Err(invalid(header_line, cause));
        }
        let mut intervals: Vec<_> = intervals.into_iter().map(i64::unsigned_abs).collect();
        let step = percentile(&mut intervals, 50.0, Rank::Exceeding).map_or(1, u64::cast_signed);
        let steps = |ms: i64| (ms + step / 2) / step;
        let origin = all.values().map(|samples| samples[0].ms).min().unwrap_or(0);
        if step < 250 && SERIAL_DATES_MS.contains(&origin) {
            let cause = "the times look like spreadsheet day numbers; use RFC 3339 or epoch times";
            return Err(invalid(header_line + 1, cause));
        }
        let last = |samples: &[Sample]| samples[samples.len() - 1].ms;
        if all.values().any(|samples| steps(last(samples) - origin) > STEPS_MAX)
            || all.values().map(|s| steps(last(s) - s[0].ms) as usize).sum::<usize>()
                > 2 * SAMPLES_MAX
        {
            let cause = format!(
                "the trace spans too many steps of {step} ms (at most {STEPS_MAX}, and {} over all series); check this row's time or split the file",
                2 * SAMPLES_MAX
            );
            return Err(invalid(outlier(all.into_values().flatten().collect()).line.into(), cause));
        }
        let series = all.into_iter().map(|((program, metric), samples)| {
            // Rounding from the series' own first sample keeps its phase away from a step boundary.
            let index = |sample: &Sample| steps(sample.ms - samples[0].ms) as usize;
            let mut values = Vec::new();
            for group in samples.chunk_by(|a, b| index(a) == index(b)) {
                values.resize(index(&group[0]), None);
                values.push(Some(mean(group.iter().map(|sample| sample.value as f32))));
            }
            Series { program, metric, start: steps(samples[0].ms - origin) as usize, values }
        });
        Ok(Self { step: Duration::from_millis(step as u64), series: series.collect() })
    }
}

/// Puts the samples of a series in time order, and removes duplicates.
pub(super) fn sort(samples: &mut Vec<Sample>) -> Result<(), ReadError> {
    samples.sort_by(|a, b| a.ms.cmp(&b.ms).then(a.value.total_cmp(&b.value)));
    samples.dedup_by_key(|sample| (sample.ms, sample.value.to_bits()));
    // A clock change repeats a few times. Many repeats mean that several series share one name.
    let conflicts: Vec<_> = samples.windows(2).filter(|pair| pair[0].ms == pair[1].ms).collect();
    if conflicts.len() <= samples.len() / 100 {
        return Ok(());
    }
    let a = conflicts[0][0].line;
    let b = conflicts[0][1].line;
    let cause = format!(
        "line {} has another value for the same series and time; if a column distinguishes them, name it `program`",
        a.min(b)
    );
    Err(invalid(a.max(b).into(), cause))
}

/// Returns the sample farthest in time from the median.
fn outlier(mut samples: Vec<Sample>) -> Sample {
    samples.sort_unstable_by_key(|sample| sample.ms);
    let [first, middle, last] = [0, samples.len() / 2, samples.len() - 1].map(|i| samples[i]);
    if middle.ms - first.ms > last.ms - middle.ms { first } else { last }
}
