#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The slowly changing traits of a volume's load: its mix, its busiest program and its busiest segments.

use std::collections::BTreeMap;

use super::sample::VolumeSample;

/// The number of steps for which a load must last before the planner reacts to it.
pub(super) const SUSTAIN: usize = 3;
/// The weight that earlier steps keep. The sums are dominated by peaks, which are what placement must suit.
const DECAY: f32 = 0.98;
/// Bounds on the entries kept per volume. The busiest stay.
const SEGMENTS_MAX: usize = 64;
const PROGRAMS_MAX: usize = 8;

/// The load of one step.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Recent {
    pub(super) requests: f32,
    pub(super) bytes: f32,
    pub(super) p99_seconds: f32,
}

/// Exponentially decayed sums of a volume's rates.
#[derive(Debug, Default)]
pub(super) struct Profile {
    requests: f32,
    writes: f32,
    bytes: f32,
    segments: BTreeMap<u32, f32>,
    programs: BTreeMap<String, f32>,
    /// The last steps, newest first.
    pub(super) recent: [Recent; SUSTAIN],
    /// Steps since the last request.
    pub(super) idle_steps: usize,
}

fn accumulate<K: Ord + Clone>(sums: &mut BTreeMap<K, f32>, new: &BTreeMap<K, f32>, limit: usize) {
    for sum in sums.values_mut() {
        *sum *= DECAY;
    }
    for (key, rate) in new {
        *sums.entry(key.clone()).or_default() += rate;
    }
    if sums.len() > limit {
        *sums = busiest(sums).into_iter().take(limit).collect();
    }
}

fn busiest<K: Clone>(sums: &BTreeMap<K, f32>) -> Vec<(K, f32)> {
    let mut all: Vec<_> = sums.iter().map(|(key, &sum)| (key.clone(), sum)).collect();
    all.sort_by(|a, b| b.1.total_cmp(&a.1));
    all
}

impl Profile {
    pub(super) fn observe(&mut self, sample: Option<&VolumeSample>) {
        self.recent.rotate_right(1);
        let Some(sample) = sample.filter(|sample| sample.requests() > 0.0) else {
            self.recent[0] = Recent::default();
            self.idle_steps += 1;
            return;
        };
        let (requests, bytes) = (sample.requests(), sample.bytes);
        self.recent[0] = Recent { requests, bytes, p99_seconds: sample.p99_seconds() };
        self.idle_steps = 0;
        self.requests = self.requests * DECAY + requests;
        self.writes = self.writes * DECAY + sample.writes;
        self.bytes = self.bytes * DECAY + bytes;
        accumulate(&mut self.segments, &sample.segments, SEGMENTS_MAX);
        accumulate(&mut self.programs, &sample.programs, PROGRAMS_MAX);
    }

    fn per_request(&self, sum: f32) -> f32 {
        if self.requests > 0.0 { sum / self.requests } else { 0.0 }
    }

    pub(super) fn write_fraction(&self) -> f32 {
        self.per_request(self.writes)
    }

    pub(super) fn request_bytes(&self) -> f32 {
        self.per_request(self.bytes)
    }

    /// The busiest segments with their shares of the requests, busiest first.
    pub(super) fn segments(&self) -> Vec<(u32, f32)> {
        let all = busiest(&self.segments).into_iter();
        all.map(|(index, sum)| (index, self.per_request(sum))).collect()
    }

    /// The named programs with their shares of the requests.
    pub(super) fn programs(&self) -> impl Iterator<Item = (&str, f32)> {
        let named = self.programs.iter().filter(|(name, _)| !name.is_empty());
        named.map(|(name, &sum)| (name.as_str(), self.per_request(sum)))
    }

    /// The busiest named program with its share of the requests.
    pub(super) fn program(&self) -> Option<(&str, f32)> {
        self.programs().max_by(|a, b| a.1.total_cmp(&b.1))
    }
}
