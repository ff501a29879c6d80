#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Maps volumes and programs to the series of the forecast engine.
//!
//! A volume has a series for reads, one for writes, and one for each of its busiest segments. A profiled program
//! has CPU, memory and network series, which are also the leading indicators of its volumes.

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::ids::VolumeId;

use super::{outlook::Outlook, profile::Profile, sample::Sample};
use crate::predict::forecast::{Config, Engine, INDICATORS, SeriesKey, View};

pub(crate) const RESOURCES: [&str; INDICATORS] = ["cpu", "memory", "network"];
const SEGMENT_SERIES: usize = 2;
/// A segment keeps its series while it ranks this high, so that close rivals do not reset each other's history.
const SEGMENT_RANK_MAX: usize = 8;
/// A volume's profile remembers a day, and at least this many steps.
const PROFILE_STEPS_MIN: usize = 96;

#[derive(Debug, Default)]
pub(crate) struct VolumeModel {
    pub(super) profile: Profile,
    /// The series of reads and of writes, unless the memory limit refused them.
    pub(super) keys: Option<[SeriesKey; 2]>,
    pub(super) segments: Vec<(u32, SeriesKey)>,
    pub(crate) outlook: Outlook,
}

impl VolumeModel {
    /// The volume's series, by metric name.
    pub(crate) fn series(&self) -> impl Iterator<Item = (String, SeriesKey)> {
        let totals = ["reads", "writes"].map(str::to_owned).into_iter();
        let segments = self.segments.iter().map(|&(index, key)| (format!("segment-{index}"), key));
        totals.zip(self.keys.into_iter().flatten()).chain(segments)
    }

    /// The name of the program that sends most of the requests.
    pub(crate) fn program(&self) -> Option<&str> {
        self.profile.program().map(|(name, _)| name)
    }
}

#[derive(Debug)]
pub(crate) struct ProgramModel {
    /// One series for each of [`RESOURCES`].
    pub(crate) keys: [SeriesKey; INDICATORS],
    silent_steps: usize,
}

/// The forecast engine with a key allocator.
pub(crate) struct Series {
    pub(crate) engine: Engine,
    next_key: SeriesKey,
    /// Series that did not fit in the memory limit at the last step.
    pub(crate) refused: usize,
}

impl Series {
    /// Adds `N` series if they fit in `percent` of the memory limit.
    fn add<const N: usize>(&mut self, percent: usize) -> Option<[SeriesKey; N]> {
        let config = self.engine.config();
        let needed = self.engine.memory_bytes() + N * config.series_bytes();
        if needed > config.memory_bytes / 100 * percent {
            self.refused += N;
            return None;
        }
        Some([(); N].map(|()| {
            self.next_key += 1;
            self.engine.track(self.next_key, [None; INDICATORS]);
            self.next_key
        }))
    }
}

/// Everything that one meta node has learned from telemetry.
pub(crate) struct Models {
    pub(crate) interval_ms: u64,
    /// The end of the newest step, or 0 before the first.
    pub(crate) time_ms: u64,
    pub(crate) steps: u64,
    pub(crate) series: Series,
    pub(crate) volumes: BTreeMap<VolumeId, VolumeModel>,
    pub(crate) programs: BTreeMap<String, ProgramModel>,
    pub(crate) program_scores: BTreeMap<String, f32>,
}

impl Models {
    pub(super) fn new(interval_ms: u64) -> Self {
        let engine = Engine::new(Config::new(Duration::from_millis(interval_ms)));
        Self {
            interval_ms,
            time_ms: 0,
            steps: 0,
            series: Series { engine, next_key: 0, refused: 0 },
            volumes: BTreeMap::new(),
            programs: BTreeMap::new(),
            program_scores: BTreeMap::new(),
        }
    }

    pub(crate) fn view(&self, key: SeriesKey) -> Option<View<'_>> {
        self.series.engine.view(key)
    }

    /// The horizon in steps of the displayed model, the burst probability and the persistence score. Further ahead,
    /// the HMM has mostly forgotten the present regime.
    pub(crate) const REPORTED_HORIZON: usize = 12;

    /// Drops the volumes for which `exists` is false, and whatever has been silent for the entire history.
    pub(super) fn prune(&mut self, exists: impl Fn(VolumeId) -> bool) {
        let engine = &mut self.series.engine;
        let history = engine.config().history;
        self.volumes.retain(|&id, volume| {
            let keep = exists(id) && volume.profile.idle_steps < history;
            if !keep {
                volume.series().for_each(|(_, key)| engine.forget(key));
            }
            keep
        });
        self.programs.retain(|_, program| {
            let keep = program.silent_steps < history;
            if !keep {
                program.keys.into_iter().for_each(|key| engine.forget(key));
            }
            keep
        });
    }

    /// Advances every series to the step of `sample`, and starts series for new load.
    pub(super) fn observe(&mut self, sample: &Sample) {
        for _ in 0..sample.gap.min(self.series.engine.config().history) {
            self.series.engine.observe(&|_| None);
        }
        self.series.refused = 0;
        let mut values = BTreeMap::new();
        self.observe_programs(sample, &mut values);
        self.observe_volumes(sample, &mut values);
        self.series.engine.observe(&|key| values.get(&key).copied());
        self.time_ms = sample.time_ms;
        self.steps += 1;
    }

    fn observe_programs(&mut self, sample: &Sample, values: &mut BTreeMap<SeriesKey, f32>) {
        for name in sample.programs.keys() {
            if !self.programs.contains_key(name)
                && let Some(keys) = self.series.add(90)
            {
                self.programs.insert(name.clone(), ProgramModel { keys, silent_steps: 0 });
            }
        }
        for (name, program) in &mut self.programs {
            program.silent_steps += 1;
            if let Some(&used) = sample.programs.get(name) {
                program.silent_steps = 0;
                values.extend(program.keys.into_iter().zip(used));
            }
        }
    }

    fn observe_volumes(&mut self, sample: &Sample, values: &mut BTreeMap<SeriesKey, f32>) {
        for (&id, _) in sample.volumes.iter().filter(|(_, load)| load.requests() > 0.0) {
            self.volumes.entry(id).or_default();
        }
        let memory = self.series.engine.config().day.unwrap_or(0).max(PROFILE_STEPS_MIN);
        for (id, volume) in &mut self.volumes {
            let load = sample.volumes.get(id);
            volume.profile.observe(load, memory);
            volume.keys = volume.keys.or_else(|| self.series.add(100));
            let Some(keys) = volume.keys else { continue };
            choose_segments(volume, &mut self.series);
            let rates = load.map_or([0.0; 2], |load| [load.reads, load.writes]);
            let segments = volume.segments.iter().map(|(index, key)| {
                let rates = load.and_then(|load| load.segments.get(index));
                (*key, rates.map_or(0.0, |[reads, writes]| reads + writes))
            });
            let program = volume.program().and_then(|name| self.programs.get(name));
            let indicators = program.map_or([None; INDICATORS], |program| program.keys.map(Some));
            for (key, value) in keys.into_iter().zip(rates).chain(segments) {
                self.series.engine.track(key, indicators);
                values.insert(key, value);
            }
        }
    }
}

/// Gives the busiest segments a series each. Part of the memory stays free for the totals of new volumes.
fn choose_segments(volume: &mut VolumeModel, series: &mut Series) {
    let ranked = volume.profile.segments();
    volume.segments.retain(|&(index, key)| {
        let keep = ranked.iter().take(SEGMENT_RANK_MAX).any(|&(other, _)| other == index);
        if !keep {
            series.engine.forget(key);
        }
        keep
    });
    // The series of a volume's only active segment would repeat its totals.
    for &(index, _) in ranked.iter().take(if ranked.len() > 1 { SEGMENT_SERIES } else { 0 }) {
        if volume.segments.len() < SEGMENT_SERIES
            && volume.segments.iter().all(|&(other, _)| other != index)
            && let Some([key]) = series.add(75)
        {
            volume.segments.push((index, key));
        }
    }
}
