#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Holds the reports that a meta node has received.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    geometry::{CHUNK_BYTES, SNAPSHOT_AREA},
    ids::{SegmentId, ServerId, VolumeId},
    rpc,
};

use super::{
    sessions::Sessions,
    window::{Instance, Window},
};
use crate::{health::detector::Millis, state::State};

/// How long a reporter's newest report stands in for missing ones.
pub(super) const HOLD: Millis = 5_000;
/// A round-trip time is measured again after this time, and forgotten after ten times as long.
const ROUND_TRIP_AGE: Millis = 60_000;
/// Limits on profiled instances and on pairs of host and server (INV-BOUND). Further ones are ignored.
const INSTANCES_MAX: usize = 20_000;
const ROUND_TRIPS_MAX: usize = 200_000;

#[derive(Debug, Default)]
pub(super) struct Collector {
    /// The newest report of each reporter, with its arrival time.
    servers: BTreeMap<ServerId, (Millis, rpc::ServerReport)>,
    instances: BTreeMap<Instance, (Millis, rpc::ResourceReport)>,
    pub(super) sessions: Sessions,
    window: Window,
    pub(super) sizes: BTreeMap<SegmentId, u64>,
    /// By host and server: when a measurement was last requested or received, and its result in microseconds.
    round_trips: BTreeMap<(String, ServerId), (Millis, Option<u64>)>,
    /// Servers that are asked to report at once.
    pub(super) hurried: BTreeSet<ServerId>,
}

impl Collector {
    pub(super) fn add_server(&mut self, now: Millis, report: rpc::ServerReport) {
        let server = ServerId(report.server);
        self.window.servers.entry(server).or_default().add(&report);
        for size in &report.sizes {
            let segment = SegmentId { volume: VolumeId(size.volume), index: size.index };
            self.sizes.insert(segment, size.bytes.min(u64::from(SNAPSHOT_AREA.end) * CHUNK_BYTES));
        }
        self.hurried.remove(&server);
        self.servers.insert(server, (now, report));
    }

    pub(super) fn add_resources(&mut self, now: Millis, report: rpc::ResourceReport) {
        let instance = (report.program.clone(), report.instance.clone());
        if self.instances.len() >= INSTANCES_MAX && !self.instances.contains_key(&instance) {
            return;
        }
        self.window.instances.entry(instance.clone()).or_default().add(&report);
        self.instances.insert(instance, (now, report));
    }

    pub(super) fn add_usage(&mut self, state: &State, now: Millis, usage: rpc::SessionUsage) {
        self.sessions.record(state, now, usage, &mut self.window.throttled);
    }

    pub(super) fn add_round_trips(&mut self, now: Millis, report: &rpc::RoundTripReport) {
        for trip in &report.round_trips {
            let key = (report.host.clone(), ServerId(trip.server));
            if self.round_trips.len() < ROUND_TRIPS_MAX || self.round_trips.contains_key(&key) {
                self.round_trips.insert(key, (now, Some(trip.micros)));
            }
        }
    }

    /// Whether `host` should measure its round trip to `server`. Only one caller per period gets `true`.
    pub(super) fn claim_round_trip(&mut self, now: Millis, host: &str, server: ServerId) -> bool {
        let key = (host.to_owned(), server);
        let known = self.round_trips.get(&key).copied();
        let is_due = match known {
            Some((at, _)) => now.saturating_sub(at) >= ROUND_TRIP_AGE,
            None => self.round_trips.len() < ROUND_TRIPS_MAX,
        };
        if is_due {
            self.round_trips.insert(key, (now, known.and_then(|(_, micros)| micros)));
        }
        is_due
    }

    /// Round-trip times in microseconds, starting at `host`.
    pub(super) fn round_trips(&self, host: &str) -> impl Iterator<Item = (&str, ServerId, u64)> {
        let trips = self.round_trips.range((host.to_owned(), ServerId(0))..);
        trips.filter_map(|((host, server), (_, micros))| Some((host.as_str(), *server, (*micros)?)))
    }

    /// Ends the open window.
    pub(super) fn take(&mut self, now: Millis) -> Window {
        let window = std::mem::take(&mut self.window);
        self.complete(window, now)
    }

    /// Adds the newest report of each live reporter that `window` lacks.
    pub(super) fn complete(&self, mut window: Window, now: Millis) -> Window {
        for (&server, (at, report)) in &self.servers {
            if now.saturating_sub(*at) < HOLD && !window.servers.contains_key(&server) {
                window.servers.entry(server).or_default().add(report);
            }
        }
        for (instance, (at, report)) in &self.instances {
            if now.saturating_sub(*at) < HOLD && !window.instances.contains_key(instance) {
                window.instances.entry(instance.clone()).or_default().add(report);
            }
        }
        self.sessions.complete(&mut window.throttled, now);
        window
    }

    /// Forgets silent reporters and objects that no longer exist.
    pub(super) fn prune(&mut self, state: &State, now: Millis) {
        self.servers.retain(|_, (at, _)| now.saturating_sub(*at) < HOLD);
        self.instances.retain(|_, (at, _)| now.saturating_sub(*at) < HOLD);
        self.sessions.prune(now);
        self.sizes.retain(|segment, _| state.volumes.contains(&segment.volume));
        self.hurried.retain(|server| state.servers.contains(server));
        self.round_trips.retain(|(_, server), (at, _)| {
            state.servers.contains(server) && now.saturating_sub(*at) < 10 * ROUND_TRIP_AGE
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::window::tests::report;

    #[test]
    fn a_late_report_causes_no_dip_and_a_silent_server_becomes_a_gap() {
        let mut collector = Collector::default();
        collector.add_server(0, report(1, 1_000, 70, 100));
        let mut iops = |now| {
            let frame = collector.take(now).close(0, 0);
            frame.volumes.get(&VolumeId(1)).map(|volume| volume.load.rates.iops())
        };
        assert_eq!([iops(10), iops(1_010), iops(HOLD)], [Some(70.0), Some(70.0), None]);
    }
}
