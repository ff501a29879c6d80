#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Averages telemetry frames into the steps of the forecasts.

use std::collections::BTreeMap;

use tidewater_proto::ids::VolumeId;

use crate::{predict::forecast::INDICATORS, telemetry::Frame};

/// The mean load during one step. Rates are per second.
#[derive(Debug, Default)]
pub(super) struct Sample {
    /// Unix time at the end of the step.
    pub(super) time_ms: u64,
    /// Steps without telemetry since the previous sample.
    pub(super) gap: usize,
    /// A volume that is absent was idle.
    pub(super) volumes: BTreeMap<VolumeId, VolumeSample>,
    /// The CPU, memory and network use of each profiled program.
    pub(super) programs: BTreeMap<String, [f32; INDICATORS]>,
}

#[derive(Debug, Default)]
pub(super) struct VolumeSample {
    pub(super) reads: f32,
    pub(super) writes: f32,
    /// Of reads and writes together.
    pub(super) bytes: f32,
    pub(super) write_bytes: f32,
    /// The sum of each frame's p99 in seconds times its request rate.
    pub(super) weighted_p99: f32,
    /// The reads and the writes of each segment.
    pub(super) segments: BTreeMap<u32, [f32; 2]>,
    pub(super) programs: BTreeMap<String, f32>,
}

impl VolumeSample {
    pub(super) fn requests(&self) -> f32 {
        self.reads + self.writes
    }

    pub(super) fn p99_seconds(&self) -> f32 {
        self.weighted_p99 / self.requests().max(f32::MIN_POSITIVE)
    }
}

/// Collects the frames of the current step. Steps end at multiples of their length, so all meta nodes agree on them.
#[derive(Debug)]
pub(super) struct Sampler {
    step_ms: u64,
    sum: Sample,
    frames: f32,
    /// The number of frames in which each program was profiled.
    profiled: BTreeMap<String, f32>,
    /// The end of the last step, once known.
    closed_ms: Option<u64>,
    /// Steps without telemetry since the last sample.
    gap: usize,
}

impl Sampler {
    /// `closed_ms` is the end of the last step that the models have seen.
    pub(super) fn new(step_ms: u64, closed_ms: Option<u64>) -> Self {
        let (sum, profiled) = Default::default();
        Self { step_ms, sum, frames: 0.0, profiled, closed_ms, gap: 0 }
    }

    /// Adds a frame, and returns the step that it completes.
    pub(super) fn push(&mut self, frame: &Frame) -> Option<Sample> {
        // A frame without servers is a gap. A frame longer than a step predates a change of the interval.
        if !frame.servers.is_empty() && frame.interval_ms <= self.step_ms {
            self.add(frame);
        }
        let began_ms = frame.time_ms.saturating_sub(frame.interval_ms);
        // After the clock steps back, the step starts again.
        let closed_ms = self.closed_ms.filter(|&closed| closed < frame.time_ms);
        let closed_ms = closed_ms.unwrap_or(began_ms - began_ms % self.step_ms);
        let steps = (frame.time_ms - closed_ms + frame.interval_ms / 2) / self.step_ms;
        let time_ms = closed_ms + steps * self.step_ms;
        self.closed_ms = Some(time_ms);
        self.gap += steps.checked_sub(1)? as usize;
        self.close(time_ms)
    }

    fn add(&mut self, frame: &Frame) {
        self.frames += 1.0;
        for (&id, volume) in &frame.volumes {
            let sum = self.sum.volumes.entry(id).or_default();
            let rates = volume.load.rates;
            sum.reads += rates.reads as f32;
            sum.writes += rates.writes as f32;
            sum.bytes += rates.bytes() as f32;
            sum.write_bytes += rates.write_bytes as f32;
            sum.weighted_p99 += (volume.load.latency.p99_us as f64 / 1e6 * rates.iops()) as f32;
            for (program, rates) in &volume.programs {
                *sum.programs.entry(program.clone()).or_default() += rates.iops() as f32;
            }
        }
        for (segment, rates) in &frame.segments {
            if let Some(sum) = self.sum.volumes.get_mut(&segment.volume) {
                let [reads, writes] = sum.segments.entry(segment.index).or_default();
                *reads += rates.reads as f32;
                *writes += rates.writes as f32;
            }
        }
        for (name, program) in &frame.programs {
            let Some(used) = program.resources else { continue };
            let values = [used.cpu, used.memory_bytes, used.received_bytes + used.sent_bytes];
            for (sum, value) in
                self.sum.programs.entry(name.clone()).or_default().iter_mut().zip(values)
            {
                *sum += value as f32;
            }
            *self.profiled.entry(name.clone()).or_default() += 1.0;
        }
    }

    fn close(&mut self, time_ms: u64) -> Option<Sample> {
        let mut sample = std::mem::take(&mut self.sum);
        let frames = std::mem::take(&mut self.frames);
        let profiled = std::mem::take(&mut self.profiled);
        if frames < 1.0 {
            self.gap += 1;
            return None;
        }
        for volume in sample.volumes.values_mut() {
            let VolumeSample {
                reads,
                writes,
                bytes,
                write_bytes,
                weighted_p99,
                segments,
                programs,
            } = volume;
            let parts = segments.values_mut().flatten().chain(programs.values_mut());
            for value in [reads, writes, bytes, write_bytes, weighted_p99].into_iter().chain(parts)
            {
                *value /= frames;
            }
        }
        for (values, frames) in sample.programs.values_mut().zip(profiled.into_values()) {
            *values = values.map(|value| value / frames);
        }
        sample.time_ms = time_ms;
        sample.gap = std::mem::take(&mut self.gap);
        Some(sample)
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::ids::ServerId;

    use super::*;

    #[test]
    fn frames_are_averaged_per_step_and_missing_steps_are_counted() {
        let mut sampler = Sampler::new(3_000, None);
        let mut push = |second: u64, reads| {
            let mut frame =
                Frame { time_ms: second * 1_000, interval_ms: 1_000, ..Frame::default() };
            frame.servers.entry(ServerId(1)).or_default();
            frame.volumes.entry(VolumeId(1)).or_default().load.rates.reads = reads;
            let summary = |s: &Sample| (s.time_ms, s.gap, s.volumes[&VolumeId(1)].reads as u32);
            sampler.push(&frame).as_ref().map(summary)
        };
        assert_eq!([push(1, 10.0), push(2, 20.0)], [None, None]);
        assert_eq!(push(3, 60.0), Some((3_000, 0, 30)));
        assert_eq!(push(12, 5.0), Some((12_000, 2, 5)));
        assert_eq!(push(5, 7.0), None, "the clock stepped back");
        assert_eq!(push(6, 7.0), Some((6_000, 0, 7)));
    }
}
