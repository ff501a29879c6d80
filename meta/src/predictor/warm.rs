//! Rebuilds the models from the telemetry history, after a restart or a change of the interval.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use tidewater_proto::ids::VolumeId;
use tokio::task::JoinError;

use super::{Loops, sample::Sample, training::Allowance};
use crate::{
    consensus::Consensus,
    state::rows::AttachMode,
    telemetry::{
        Telemetry,
        history::{
            Query,
            reload::{self, Unread},
        },
    },
};

/// The number of steps that are read at a time. They fill whole hours at every interval that [`uses_hourly_means`].
const PAGE_STEPS: u64 = 60;
const HOUR_MS: u64 = 3_600_000;
/// The newest steps are also forecast, which gives the backtest its evidence. Their number is this many forecasts
/// of one series, within the bounds below.
const BACKTEST_FORECASTS: usize = 100_000;
const BACKTEST_STEPS_MIN: usize = 24;
const BACKTEST_STEPS_MAX: usize = 150;

enum Field {
    Reads,
    Writes,
    Bytes,
    WriteBytes,
    /// An index into a program's resources.
    Resource(usize),
}

const METRICS: [(&str, Field); 9] = [
    ("volume_read_iops", Field::Reads),
    ("volume_write_iops", Field::Writes),
    ("volume_read_bytes_per_second", Field::Bytes),
    ("volume_write_bytes_per_second", Field::Bytes),
    ("volume_write_bytes_per_second", Field::WriteBytes),
    ("program_cpu_cores", Field::Resource(0)),
    ("program_memory_bytes", Field::Resource(1)),
    ("program_received_bytes_per_second", Field::Resource(2)),
    ("program_sent_bytes_per_second", Field::Resource(2)),
];

/// Whether hourly means may stand in for steps. At shorter intervals they would teach the models a staircase.
fn uses_hourly_means(step_ms: u64) -> bool {
    step_ms >= HOUR_MS / 12 && HOUR_MS.is_multiple_of(step_ms)
}

/// Returns the starts of the steps that the point at `start_ms` covers, given the `starts` of all points before `to_ms`.
///
/// A full store drops its minutes and keeps one mean per hour, which still holds the daily and weekly rhythms.
fn covered_steps(
    starts: &BTreeSet<u64>,
    start_ms: u64,
    to_ms: u64,
    step_ms: u64,
) -> impl Iterator<Item = u64> + use<> {
    let end_ms = start_ms + HOUR_MS;
    let is_hourly = uses_hourly_means(step_ms)
        && start_ms.is_multiple_of(HOUR_MS)
        && end_ms <= to_ms
        && starts.range(start_ms + 1..end_ms).next().is_none();
    (start_ms..if is_hourly { end_ms } else { start_ms + 1 }).step_by(step_ms as usize)
}

/// Reads the steps that start from `from_ms` up to `to_ms`, keyed by their start.
async fn read(
    consensus: &Consensus,
    telemetry: &Telemetry,
    (from_ms, to_ms): (u64, u64),
    step_ms: u64,
) -> Result<BTreeMap<u64, Sample>, Box<Unread>> {
    let mut samples = BTreeMap::<u64, Sample>::new();
    let mut starts = BTreeSet::new();
    for (metric, field) in METRICS {
        let query =
            Query { metric: metric.to_owned(), labels: Vec::new(), from_ms, to_ms, step_ms };
        let found = reload::read(consensus, telemetry, query).await?;
        starts.extend(found.iter().flat_map(|series| &series.points).map(|point| point.0));
        for series in found {
            let volume =
                series.labels.get("volume_id").and_then(|id| id.parse().ok()).map(VolumeId);
            let points = series.points.iter().flat_map(|&(start_ms, value)| {
                covered_steps(&starts, start_ms, to_ms, step_ms).map(move |step| (step, value))
            });
            for (start_ms, value) in points {
                let sample = samples.entry(start_ms).or_default();
                let sum = match (&field, volume, series.labels.get("program")) {
                    (Field::Reads, Some(id), _) => &mut sample.volumes.entry(id).or_default().reads,
                    (Field::Writes, Some(id), _) => {
                        &mut sample.volumes.entry(id).or_default().writes
                    }
                    (Field::Bytes, Some(id), _) => &mut sample.volumes.entry(id).or_default().bytes,
                    (Field::WriteBytes, Some(id), _) => {
                        &mut sample.volumes.entry(id).or_default().write_bytes
                    }
                    (&Field::Resource(index), _, Some(name)) => {
                        &mut sample.programs.entry(name.clone()).or_default()[index]
                    }
                    _ => continue,
                };
                *sum += value as f32;
            }
        }
        // A page without volumes has nothing to learn from.
        if samples.is_empty() {
            break;
        }
    }
    Ok(samples)
}

/// The result of [`load`].
pub(super) struct Loaded {
    /// The end of the last step.
    pub(super) end_ms: Option<u64>,
    /// The query whose failure cut the load short.
    pub(super) unread: Option<Box<Unread>>,
}

/// Feeds the recorded steps to the node's new models.
pub(super) async fn load(loops: &Arc<Loops>, step_ms: u64) -> Result<Loaded, JoinError> {
    let frame_ms = loops.consensus.view().state.telemetry_interval_ms();
    // A frame is recorded at its end, so a step of a single frame appears to start where it ends.
    let length_ms = if step_ms > frame_ms { step_ms } else { 0 };
    let shared = Arc::clone(loops);
    let steps = super::isolation::isolated(move || {
        shared.predictor.models().series.engine.config().history
    });
    let end_ms = loops.consensus.wall_ms() / step_ms * step_ms;
    let first_ms = end_ms.saturating_sub(steps.await? as u64 * step_ms);
    let first_ms = first_ms - if uses_hourly_means(step_ms) { first_ms % HOUR_MS } else { 0 };
    let mut previous_ms = None;
    let mut loaded_ms = None;
    for from_ms in (first_ms..end_ms).step_by((PAGE_STEPS * step_ms) as usize) {
        let page = (from_ms, end_ms.min(from_ms + PAGE_STEPS * step_ms));
        let page = tokio::select! {
            page = read(&loops.consensus, &loops.telemetry, page, step_ms) => page,
            () = loops.consensus.closing.cancelled() => break,
        };
        let page = match page {
            Ok(page) => page,
            Err(unread) => return Ok(Loaded { end_ms: loaded_ms, unread: Some(unread) }),
        };
        let mut samples = Vec::new();
        for (start_ms, mut sample) in page {
            // Isolated samples come from a longer telemetry interval, and would suggest a false period.
            if previous_ms.replace(start_ms) == start_ms.checked_sub(step_ms) {
                sample.time_ms = start_ms + length_ms;
                let since = loaded_ms.replace(sample.time_ms).map(|last| sample.time_ms - last);
                sample.gap = since.map_or(0, |since| (since / step_ms).saturating_sub(1) as usize);
                samples.push(sample);
            }
        }
        let shared = Arc::clone(loops);
        super::isolation::isolated(move || replay(&shared, samples, step_ms, end_ms)).await?;
    }
    Ok(Loaded { end_ms: loaded_ms, unread: None })
}

/// Blocks, and pauses after each step to leave CPU time for the rest of the node.
fn replay(loops: &Loops, samples: Vec<Sample>, step_ms: u64, end_ms: u64) {
    let predictor = &loops.predictor;
    let mut allowance = Allowance::default();
    for mut sample in samples.into_iter().take_while(|_| !loops.consensus.closing.is_cancelled()) {
        let began = Instant::now();
        attribute(&loops.consensus, &mut sample);
        let series = {
            let mut models = predictor.models();
            models.observe(&sample);
            2 * models.volumes.len() + 3 * models.programs.len()
        };
        let steps =
            (BACKTEST_FORECASTS / series.max(1)).clamp(BACKTEST_STEPS_MIN, BACKTEST_STEPS_MAX);
        if sample.time_ms + steps as u64 * step_ms >= end_ms {
            allowance.train(predictor, Duration::from_millis(step_ms), &loops.consensus.closing);
            predictor.models().series.engine.forecast();
        }
        std::thread::sleep(began.elapsed().min(Duration::from_secs(1)));
    }
}

/// The history does not say which program used a volume, so the load counts as that of its present writer.
fn attribute(consensus: &Consensus, sample: &mut Sample) {
    let state = &consensus.view().state;
    for (&id, volume) in &mut sample.volumes {
        let holder = state.attachments_of(id).min_by_key(|a| a.mode == AttachMode::ReadOnly);
        let requests = volume.requests();
        volume.programs.extend(holder.map(|holder| (holder.holder.program.clone(), requests)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hourly_mean_covers_its_hour_unless_finer_points_exist() {
        const MINUTE_MS: u64 = 60_000;
        let starts = [0, 60, 80, 140, 180].map(|minute| minute * MINUTE_MS).into();
        let covered = |minute: u64, step: u64| -> Vec<_> {
            let steps =
                covered_steps(&starts, minute * MINUTE_MS, 200 * MINUTE_MS, step * MINUTE_MS);
            steps.map(|start_ms| start_ms / MINUTE_MS).collect()
        };
        assert_eq!(covered(0, 20), [0, 20, 40]);
        assert_eq!(covered(0, 5).len(), 12);
        assert_eq!(covered(0, 1), [0]);
        for minute in [60, 80, 140, 180] {
            assert_eq!(covered(minute, 20), [minute]);
        }
    }
}
