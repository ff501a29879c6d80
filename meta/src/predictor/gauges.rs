#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! What the telemetry frames have shown about each server and volume.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_predict::planner::UTILISATION_MAX;
use tidewater_proto::ids::{ServerId, VolumeId};

use super::{
    capacity::{Capacities, Estimate, Observation},
    highs::Highs,
    outcome::Measured,
    usage::{self, Usage},
};
use crate::{
    health::load_map::LoadMap,
    state::{
        ClusterState,
        migration::Reason,
        predict::{DAY_MS, Recommendation},
    },
    telemetry::Frame,
};

/// The number of frames for which a load must stay within its SLOs to count as proven.
const PROOF_FRAMES: usize = 3;
/// The frames after an overload that missed an SLO, during which no load counts as proven.
const DOUBT_FRAMES: u32 = 200;

/// The measured state of one server.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gauge {
    pub(crate) estimate: Estimate,
    pub(super) usage: Usage,
    /// The utilisation above which the server is overloaded.
    pub(crate) limit: f32,
    /// For how long the measured utilisation has been above the limit, unless its load is within its SLOs.
    pub(super) overloaded_ms: u64,
    /// The load in the last frames if it was within its SLOs, and otherwise zero. Newest first.
    harmless: [f32; PROOF_FRAMES],
    proven: f32,
    doubt_frames: u32,
    highs: Highs,
}

impl Gauge {
    /// The utilisation that the client requests explain.
    pub(super) fn explained(&self) -> f32 {
        self.usage.requests.utilisation(self.estimate.cost)
    }

    /// Like [`Self::explained`], but returns the measured utilisation of an overloaded server if that is higher.
    pub(super) fn present(&self) -> f32 {
        let measured = self.estimate.utilisation.filter(|_| self.overloaded_ms > 0);
        self.explained().max(measured.unwrap_or(0.0))
    }

    /// The utilisation that running copies cause.
    pub(super) fn background(&self) -> f32 {
        let measured = self.estimate.utilisation.filter(|_| self.usage.is_copying);
        (measured.unwrap_or(0.0) - self.explained()).max(0.0)
    }

    /// The highest utilisation that is known to keep the SLOs of the server's volumes.
    pub(super) fn proven(&self) -> f32 {
        if self.doubt_frames > 0 { 0.0 } else { self.proven.max(self.harmless[0]) }
    }

    fn update(&mut self, interval_ms: u64) {
        let measured = self.estimate.utilisation.unwrap_or(0.0);
        let is_high = measured > self.limit;
        let is_within_slo = self.usage.is_within_slo();
        let is_overloaded = is_high && !is_within_slo;
        self.overloaded_ms = if is_overloaded { self.overloaded_ms + interval_ms } else { 0 };
        self.harmless.rotate_right(1);
        self.harmless[0] = if is_within_slo { measured.max(self.explained()) } else { 0.0 };
        let sustained = self.harmless.into_iter().fold(f32::MAX, f32::min);
        self.proven = if is_overloaded { 0.0 } else { self.proven.max(sustained) };
        self.doubt_frames = match self.doubt_frames {
            _ if is_high && self.usage.misses_slo => DOUBT_FRAMES,
            frames => frames.saturating_sub(1),
        };
    }
}

#[derive(Debug, Default)]
pub(crate) struct Gauges {
    pub(super) capacities: Capacities,
    pub(crate) servers: BTreeMap<ServerId, Gauge>,
    /// The p99 latency of each volume, in seconds.
    latencies: BTreeMap<VolumeId, Highs>,
    /// The period for which the planner last chose placements.
    pub(crate) period_ms: Option<u64>,
    /// The end and the length of the last frame.
    frame_ms: (u64, u64),
}

impl Gauges {
    /// Updates the gauges from a frame. `forecast` has the limits that the volumes' SLOs impose.
    pub(super) fn observe(&mut self, state: &ClusterState, frame: &Frame, forecast: &LoadMap) {
        let saturated = self.servers.iter().filter(|(_, gauge)| gauge.estimate.is_saturated);
        let usages = usage::of(state, frame, &saturated.map(|(&id, _)| id).collect());
        let running = state.migrations.running.values();
        let migrating: BTreeSet<_> =
            running.flat_map(|row| row.sources.iter().chain(&row.destinations)).collect();
        let servers = state.servers.iter().map(|(id, row)| {
            let load = frame.servers.get(id);
            let usage = &usages[id];
            let is_plain = !usage.is_copying
                && !migrating.contains(id)
                && load.is_some_and(|load| usage::is_consistent(usage, load));
            Observation { row, load, requests: is_plain.then_some(usage.requests) }
        });
        self.capacities.observe(servers, frame.interval_ms as f64 / 1e3);

        let period_ms = self.period_ms.unwrap_or(DAY_MS);
        self.frame_ms = (frame.time_ms, frame.interval_ms);
        self.servers.retain(|id, _| state.servers.contains(id));
        for (&id, _) in state.servers.iter() {
            let gauge = self.servers.entry(id).or_default();
            gauge.estimate = self.capacities.estimate(id);
            gauge.usage = usages[&id];
            let limit = forecast.servers.get(&id).map_or(1.0, |(outlook, _)| outlook.limit);
            gauge.limit = limit.min(UTILISATION_MAX as f32);
            gauge.update(frame.interval_ms);
            if let Some(utilisation) = gauge.estimate.utilisation {
                gauge.highs.record(frame.time_ms, utilisation, period_ms);
            }
        }
        self.latencies.retain(|id, _| state.volumes.contains(id));
        for (&id, volume) in &frame.volumes {
            let seconds = volume.load.latency.p99_us as f32 / 1e6;
            self.latencies.entry(id).or_default().record(frame.time_ms, seconds, period_ms);
        }
    }

    /// The worst load of a decision's volume and servers in the last frames.
    pub(super) fn lately(&self, decision: &Recommendation, frames: u64) -> Measured {
        let (time_ms, interval_ms) = self.frame_ms;
        let since_ms = time_ms.saturating_sub((frames - 1) * interval_ms);
        self.worst(decision, |highs| highs.recent(since_ms))
    }

    /// The load with which a move that starts now is compared: the present one, or the last period's for a forecast peak.
    pub(super) fn before(&self, decision: &Recommendation) -> Measured {
        match decision.reason {
            Reason::Reactive | Reason::Proximity => self.lately(decision, 3),
            _ => self.worst(decision, Highs::in_period),
        }
    }

    fn worst(&self, decision: &Recommendation, high: impl Fn(&Highs) -> Option<f32>) -> Measured {
        let servers = decision.sources.iter().chain(&decision.targets);
        let loads = servers.filter_map(|server| high(&self.servers.get(server)?.highs));
        Measured {
            utilisation: loads.reduce(f32::max),
            p99_seconds: self.latencies.get(&decision.volume).and_then(&high),
        }
    }
}
