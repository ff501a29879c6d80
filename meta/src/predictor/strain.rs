#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Detects sustained server saturation and SLO violations for `health`, and ignores short bursts.

use std::collections::BTreeMap;

use tidewater_proto::ids::{ServerId, VolumeId};

use super::{gauges::Gauges, usage};
use crate::{state::ClusterState, telemetry::Frame};

/// A condition is reported once it has held for this long.
const SUSTAIN_MS: u64 = 30_000;
/// A bucket drains this many times faster while its condition is absent than it fills while the condition holds.
const RECOVERY: u64 = 2;

/// Leaky buckets that ignore bursts of a condition, and pauses in it.
#[derive(Debug, Default)]
struct Sustained<K>(BTreeMap<K, Bucket>);

#[derive(Debug, Default)]
struct Bucket {
    level_ms: u64,
    /// Set when the bucket fills, and kept until it is empty.
    is_raised: bool,
    message: String,
}

impl<K: Ord> Sustained<K> {
    /// Records an interval in which the condition held for the keys of `present`.
    fn observe(&mut self, present: BTreeMap<K, String>, interval_ms: u64) {
        self.0.retain(|key, bucket| {
            if !present.contains_key(key) {
                bucket.level_ms = bucket.level_ms.saturating_sub(RECOVERY * interval_ms);
            }
            bucket.level_ms > 0
        });
        for (key, message) in present {
            let bucket = self.0.entry(key).or_default();
            bucket.level_ms = (bucket.level_ms + interval_ms).min(SUSTAIN_MS);
            bucket.is_raised |= bucket.level_ms == SUSTAIN_MS;
            bucket.message = message;
        }
    }

    fn raised(&self) -> impl Iterator<Item = (&K, String)> {
        let raised = self.0.iter().filter(|(_, bucket)| bucket.is_raised);
        raised.map(|(key, bucket)| (key, bucket.message.clone()))
    }
}

#[derive(Debug, Default)]
pub(super) struct Strain {
    servers: Sustained<ServerId>,
    volumes: Sustained<VolumeId>,
}

impl Strain {
    /// Records a frame. The caller must first update `gauges` with the same frame.
    pub(super) fn observe(&mut self, state: &ClusterState, frame: &Frame, gauges: &Gauges) {
        let is_saturated = |id| gauges.servers.get(id).is_some_and(|g| g.estimate.is_saturated);
        let saturated = gauges.servers.iter().filter_map(|(&id, gauge)| {
            let requests = gauge.usage.requests.reads + gauge.usage.requests.writes;
            // Background work may use all of a server that has no clients.
            (gauge.estimate.is_saturated && requests > 0.0).then(|| {
                let message = format!(
                    "a device or the shard threads are saturated at {requests:.0} requests/s; see \
                     `tidewater top`, and move volumes or add servers"
                );
                (id, message)
            })
        });
        self.servers.observe(saturated.collect(), frame.interval_ms);

        let missed = frame.volumes.iter().filter_map(|(&id, volume)| {
            let slo = state.slo_of(id)?;
let rates = volume.load.rates;
            let p99_us = volume.load.latency.p99_us;
let iops = rates.iops();
let bytes = rates.bytes();
            let is_held = !frame.is_throttled(id) && volume.servers.keys().any(is_saturated);
            let is_met = usage::meets(slo, p99_us as f64 / 1e6, iops, bytes, is_held);
            (iops > 0.0 && !is_met).then(|| {
                let message = format!(
                    "the SLO is {slo}, but the volume gets {p99_us} us p99, {iops:.0} IOPS, {bytes:.0} B/s"
                );
                (id, message)
            })
        });
        self.volumes.observe(missed.collect(), frame.interval_ms);
    }

    pub(super) fn saturated(&self) -> Vec<(String, String)> {
        self.servers.raised().map(|(id, message)| (id.to_string(), message)).collect()
    }

    pub(super) fn violated(&self, state: &ClusterState) -> Vec<(String, String)> {
        let raised = self.volumes.raised().filter(|(id, _)| state.slo_of(**id).is_some());
        raised.filter_map(|(id, text)| Some((state.volumes.get(id)?.name.clone(), text))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `history` has one character per 10 s, `x` where the condition holds. The result has `!` where the condition is reported.
    fn reported(history: &str) -> String {
        let mut sustained = Sustained::<u8>::default();
        let step = |mark| {
            let present = (mark == 'x').then(|| (0, String::new()));
            sustained.observe(present.into_iter().collect(), 10_000);
            if sustained.raised().count() == 1 { '!' } else { '.' }
        };
        history.chars().map(step).collect()
    }

    #[test]
    fn strain_ignores_short_bursts_and_persists_through_pauses() {
        assert_eq!(reported("xx.xx.x.x."), "..........");
        assert_eq!(reported("xxxx.xx..x"), "..!!!!!!..");
    }
}
