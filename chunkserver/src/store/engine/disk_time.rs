//! Bounds a destage round by the time that hard disks need for it.
//!
//! The overlay's limit is in bytes, but an overlay of scattered blocks can occupy a hard disk for minutes. A server
//! without a faster tier therefore also estimates each disk's time for the changed chunks, and corrects the estimates by
//! the measured duration of its rounds.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeMap, time::Duration};

use crate::store::extent_slots::ChunkId;

/// The expected duration of the next round at which client writes wait.
const ROUND_MAX: Duration = Duration::from_secs(2);
/// Limits of the correction. The upper one keeps a round's fixed costs from shrinking the rounds to nothing.
const SCALE_MIN: f64 = 1.0 / 64.0;
const SCALE_MAX: f64 = 8.0;

/// The estimated time to destage the active generation.
#[derive(Debug)]
pub(super) struct DiskTime {
    chunks: BTreeMap<ChunkId, (u16, Duration)>,
    devices: BTreeMap<u16, Duration>,
    /// The time of the busiest device. A round writes to all devices at once.
    longest: Duration,
    /// The time of the busiest device for the frozen generation.
    frozen: Duration,
    /// The ratio of measured to estimated time, which corrects the estimates.
    scale: f64,
}

impl Default for DiskTime {
    fn default() -> Self {
        let (chunks, devices, longest, frozen) = Default::default();
        Self { chunks, devices, longest, frozen, scale: 1.0 }
    }
}

impl DiskTime {
    /// Replaces the estimate for a chunk.
    pub(super) fn set(&mut self, chunk: ChunkId, device: u16, time: Duration) {
        if let Some((device, old)) = self.chunks.insert(chunk, (device, time)) {
            *self.devices.entry(device).or_default() -= old;
        }
        *self.devices.entry(device).or_default() += time;
        self.longest = self.devices.values().copied().max().unwrap_or_default();
    }

    /// The share of the limit that the active generation uses. It may exceed 1.
    pub(super) fn fill(&self) -> f64 {
        self.scale * self.longest.div_duration_f64(ROUND_MAX)
    }

    /// The bytes that fit below the limit, if they cost as much as the `bytes` in both generations.
    pub(super) fn room_bytes(&self, bytes: u64) -> u64 {
        let time = (self.longest + self.frozen).mul_f64(self.scale);
        if time.is_zero() {
            return u64::MAX;
        }
        ((1.0 - self.fill()).max(0.0) * ROUND_MAX.div_duration_f64(time) * bytes as f64) as u64
    }

    /// Starts a new generation.
    pub(super) fn freeze(&mut self) {
        *self = Self { frozen: self.longest, scale: self.scale, ..Self::default() };
    }

    /// The expected duration of the running round, unless it has nothing to write to a hard disk.
    pub(super) fn expected(&self) -> Option<Duration> {
        (!self.frozen.is_zero()).then(|| self.frozen.mul_f64(self.scale))
    }

    /// Records the duration of the running round. A small round consists of fixed costs, and corrects nothing.
    pub(super) fn finish(&mut self, took: Duration) {
        let is_small = |time: Duration| time < ROUND_MAX / 4;
        if self.expected().is_some_and(|expected| !is_small(expected) || !is_small(self.frozen)) {
            let measured = took.div_duration_f64(self.frozen);
            self.scale = self.scale.midpoint(measured).clamp(SCALE_MIN, SCALE_MAX);
        }
        self.frozen = Duration::ZERO;
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::ids::ReplicaId;

    use super::*;

    const SEEK: Duration = Duration::from_millis(10);

    /// Adds one seek per chunk, to each of `devices` in turn, and returns how many fit.
    fn fill(time: &mut DiskTime, devices: u32) -> u32 {
        let is_full = |chunk: &u32| {
            time.set((ReplicaId(1), *chunk), (chunk % devices) as u16, SEEK);
            time.fill() >= 1.0
        };
        (0..u32::MAX).find(is_full).expect("the limit is finite") + 1
    }

    #[test]
    fn each_device_has_its_own_limit_and_an_overwrite_counts_once() {
        assert_eq!([1, 4].map(|devices| fill(&mut DiskTime::default(), devices)), [200, 797]);
        let mut time = DiskTime::default();
        assert_eq!(time.room_bytes(0), u64::MAX);
        (0..1_000).for_each(|_| time.set((ReplicaId(1), 0), 1, SEEK * 50));
        assert_eq!(time.room_bytes(100), 300);
    }

    #[test]
    fn rounds_converge_on_the_limit_whatever_the_real_speed() {
        for percent in [5, 100, 500] {
            let mut time = DiskTime::default();
            let round = |_| {
                let took = SEEK * fill(&mut time, 1) * percent / 100;
                time.freeze();
                time.finish(took);
                took
            };
            let rounds: Vec<_> = (0..12).map(round).collect();
            assert!(rounds[11].abs_diff(ROUND_MAX) < ROUND_MAX / 10, "{percent} %: {rounds:?}");
        }
    }

    #[test]
    fn a_small_round_does_not_change_the_limit() {
        let mut time = DiskTime::default();
        time.set((ReplicaId(1), 0), 1, SEEK);
        time.freeze();
        time.finish(SEEK * 30);
        assert_eq!(fill(&mut time, 1), 200);
    }
}
