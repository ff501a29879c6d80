#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The slowly changing traits of a volume's load: its mix, its busiest program and its busiest segments.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tidewater_predict::balancer::SUSTAIN;

use super::sample::VolumeSample;

/// Bounds on the entries kept per volume. The busiest stay.
const SEGMENTS_MAX: usize = 128;
const PROGRAMS_MAX: usize = 8;

/// The load of one step.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Recent {
    pub(super) requests: f32,
    pub(super) bytes: f32,
    pub(super) p99_seconds: f32,
}

/// Decayed sums of the reads and the writes of a volume and of its busiest segments.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Shares {
    totals: [f32; 2],
    segments: BTreeMap<u32, [f32; 2]>,
}

/// Exponentially decayed sums of a volume's rates. They are dominated by peaks, which are what placement must suit.
#[derive(Debug, Default)]
pub(super) struct Profile {
    requests: f32,
    writes: f32,
    bytes: f32,
    write_bytes: f32,
    pub(super) shares: Shares,
    programs: BTreeMap<String, [f32; 1]>,
    /// The last steps, newest first.
    pub(super) recent: [Recent; SUSTAIN],
    /// Steps since the last request.
    pub(super) idle_steps: usize,
}

fn accumulate<K: Ord + Clone, const N: usize>(
    sums: &mut BTreeMap<K, [f32; N]>,
    new: impl Iterator<Item = (K, [f32; N])>,
    decay: f32,
    limit: usize,
) {
    for sum in sums.values_mut().flatten() {
        *sum *= decay;
    }
    for (key, rates) in new {
        for (sum, rate) in sums.entry(key).or_insert([0.0; N]).iter_mut().zip(rates) {
            *sum += rate;
        }
    }
    if sums.len() > limit {
        *sums = busiest(sums).into_iter().take(limit).collect();
    }
}

fn busiest<K: Clone, const N: usize>(sums: &BTreeMap<K, [f32; N]>) -> Vec<(K, [f32; N])> {
    let mut all: Vec<_> = sums.iter().map(|(key, &sum)| (key.clone(), sum)).collect();
    all.sort_by(|a, b| b.1.iter().sum::<f32>().total_cmp(&a.1.iter().sum()));
    all
}

fn ratio(part: f32, whole: f32) -> f32 {
    if whole > 0.0 { (part / whole).max(0.0) } else { 0.0 }
}

impl Profile {
    /// Adds a step. The sums remember about `memory` steps with requests.
    pub(super) fn observe(&mut self, sample: Option<&VolumeSample>, memory: usize) {
        self.recent.rotate_right(1);
        let Some(sample) = sample.filter(|sample| sample.requests() > 0.0) else {
            self.recent[0] = Recent::default();
            self.idle_steps += 1;
            return;
        };
        let requests = sample.requests();
        let bytes = sample.bytes;
        let decay = 1.0 - 1.0 / memory as f32;
        self.recent[0] = Recent { requests, bytes, p99_seconds: sample.p99_seconds() };
        self.idle_steps = 0;
        self.requests = self.requests * decay + requests;
        self.writes = self.writes * decay + sample.writes;
        self.bytes = self.bytes * decay + bytes;
        self.write_bytes = self.write_bytes * decay + sample.write_bytes;
        let programs = sample.programs.iter().map(|(name, &rate)| (name.clone(), [rate]));
        accumulate(&mut self.programs, programs, decay, PROGRAMS_MAX);
        // Samples from the telemetry history have no segments.
        if !sample.segments.is_empty() {
            let Shares { totals, segments } = &mut self.shares;
            *totals = [totals[0] * decay + sample.reads, totals[1] * decay + sample.writes];
            let new = sample.segments.iter().map(|(&index, &rates)| (index, rates));
            accumulate(segments, new, decay, SEGMENTS_MAX);
        }
    }

    fn per_request(&self, sum: f32) -> f32 {
        ratio(sum, self.requests)
    }

    pub(super) fn write_fraction(&self) -> f32 {
        self.per_request(self.writes)
    }

    pub(super) fn request_bytes(&self) -> f32 {
        self.per_request(self.bytes)
    }

    /// The mean size of a read and of a write.
    pub(super) fn sizes(&self) -> [f32; 2] {
        let read = ratio(self.bytes - self.write_bytes, self.requests - self.writes);
        [read, ratio(self.write_bytes, self.writes)]
    }

    /// The busiest segments with their shares of the requests, busiest first.
    pub(super) fn segments(&self) -> Vec<(u32, f32)> {
        let Shares { totals, segments } = &self.shares;
        let share = |sums: [f32; 2]| ratio(sums[0] + sums[1], totals[0] + totals[1]);
        busiest(segments).into_iter().map(|(index, sums)| (index, share(sums))).collect()
    }

    /// The busiest segments with their shares of the reads and of the writes.
    pub(super) fn segment_shares(&self) -> BTreeMap<u32, [f32; 2]> {
        let Shares { totals, segments } = &self.shares;
        let shares = |sums: &[f32; 2]| [0, 1].map(|kind| ratio(sums[kind], totals[kind]));
        segments.iter().map(|(&index, sums)| (index, shares(sums))).collect()
    }

    /// The named programs with their shares of the requests.
    pub(super) fn programs(&self) -> impl Iterator<Item = (&str, f32)> {
        let named = self.programs.iter().filter(|(name, _)| !name.is_empty());
        named.map(|(name, &[sum])| (name.as_str(), self.per_request(sum)))
    }

    /// The busiest named program with its share of the requests.
    pub(super) fn program(&self) -> Option<(&str, f32)> {
        self.programs().max_by(|a, b| a.1.total_cmp(&b.1))
    }
}
