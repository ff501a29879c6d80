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
use crate::{fleet::Millis, state::ClusterState};

/// How long a reporter's newest report is reused for intervals in which no report arrives.
pub(super) const HOLD: Millis = 5_000;
/// A round-trip time is measured again after this time, and forgotten after ten times as long.
const ROUND_TRIP_AGE: Millis = 60_000;
/// The shortest round-trip time is used only after this many measurements. It is remembered for one to two windows of
/// `WINDOW_MEASUREMENTS`.
const MEASUREMENTS_MIN: u32 = 3;
const WINDOW_MEASUREMENTS: u32 = 30;
/// Limits on profiled instances and on pairs of host and server (INV-BOUND). Further ones are ignored.
const INSTANCES_MAX: usize = 20_000;
const ROUND_TRIPS_MAX: usize = 200_000;

/// The measurements between one host and one server, in microseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RoundTrips {
    /// When a measurement was last requested or received.
    at: Millis,
    count: u32,
    latest: u64,
    /// The shortest time in the present window, and in the one before.
    lows: [u64; 2],
}

impl RoundTrips {
    fn add(&mut self, now: Millis, micros: u64) {
        self.lows = match self.count {
            0 => [micros; 2],
            count if count.is_multiple_of(WINDOW_MEASUREMENTS) => [micros, self.lows[0]],
            _ => [micros.min(self.lows[0]), self.lows[1]],
        };
        self.at = now;
        self.count = self.count.wrapping_add(1);
        self.latest = micros;
    }

    pub(super) fn latest(&self) -> Option<u64> {
        (self.count > 0).then_some(self.latest)
    }

    /// The shortest recent round-trip time, once there are enough samples. This excludes queueing, which moving the
    /// data to another server would not remove.
    pub(super) fn unloaded(&self) -> Option<u64> {
        (self.count >= MEASUREMENTS_MIN).then_some(self.lows[0].min(self.lows[1]))
    }
}

#[derive(Debug, Default)]
pub(super) struct Collector {
    /// The newest report of each reporter, with its arrival time.
    servers: BTreeMap<ServerId, (Millis, rpc::ServerReport)>,
    instances: BTreeMap<Instance, (Millis, rpc::ResourceReport)>,
    pub(super) sessions: Sessions,
    window: Window,
    pub(super) sizes: BTreeMap<SegmentId, u64>,
    /// By host and server.
    round_trips: BTreeMap<(String, ServerId), RoundTrips>,
    /// Increases whenever the measurements may have changed.
    pub(super) round_trips_version: u64,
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

    pub(super) fn add_usage(
        &mut self,
        state: &ClusterState,
        now: Millis,
        usage: rpc::SessionUsage,
    ) {
        self.sessions.record(state, now, usage, &mut self.window.throttled);
    }

    pub(super) fn add_round_trips(&mut self, now: Millis, report: &rpc::RoundTripReport) {
        for trip in &report.round_trips {
            let key = (report.host.clone(), ServerId(trip.server));
            if self.round_trips.len() < ROUND_TRIPS_MAX || self.round_trips.contains_key(&key) {
                self.round_trips.entry(key).or_default().add(now, trip.micros);
                self.round_trips_version += 1;
            }
        }
    }

    /// Whether `host` should measure its round trip to `server`. Only one caller per period gets `true`.
    pub(super) fn claim_round_trip(&mut self, now: Millis, host: &str, server: ServerId) -> bool {
        let key = (host.to_owned(), server);
        let is_due = match self.round_trips.get(&key) {
            Some(known) => now.saturating_sub(known.at) >= ROUND_TRIP_AGE,
            None => self.round_trips.len() < ROUND_TRIPS_MAX,
        };
        if is_due {
            self.round_trips.entry(key).or_default().at = now;
        }
        is_due
    }

    /// The measurements of `host` and of all hosts that sort after it.
    pub(super) fn round_trips(
        &self,
        host: &str,
    ) -> impl Iterator<Item = (&str, ServerId, &RoundTrips)> {
        let trips = self.round_trips.range((host.to_owned(), ServerId(0))..);
        trips.map(|((host, server), times)| (host.as_str(), *server, times))
    }

    /// Returns the reports of the current interval, and starts an empty window for the next.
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
    pub(super) fn prune(&mut self, state: &ClusterState, now: Millis) {
        self.servers.retain(|_, (at, _)| now.saturating_sub(*at) < HOLD);
        self.instances.retain(|_, (at, _)| now.saturating_sub(*at) < HOLD);
        self.sessions.prune(now);
        self.sizes.retain(|segment, _| state.volumes.contains(&segment.volume));
        self.hurried.retain(|server| state.servers.contains(server));
        self.round_trips_version += 1;
        self.round_trips.retain(|(_, server), times| {
            state.servers.contains(server) && now.saturating_sub(times.at) < 10 * ROUND_TRIP_AGE
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::window::tests::report;

    #[test]
    fn a_queue_does_not_lengthen_a_round_trip_but_a_lasting_change_does() {
        let mut times = RoundTrips::default();
        let mut add = |micros| {
            times.add(0, micros);
            times.unloaded()
        };
        assert_eq!([9_000, 200, 8_000].map(&mut add), [None, None, Some(200)]);
        let later: Vec<_> = (3..=2 * WINDOW_MEASUREMENTS).map(|_| add(1_000)).collect();
        assert_eq!(later[later.len() - 2..], [Some(200), Some(1_000)]);
    }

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
