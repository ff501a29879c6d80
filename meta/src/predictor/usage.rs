#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Attributes one telemetry frame to the servers that hold its segments.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::ids::{SegmentId, ServerId, VolumeId};

use super::capacity::Requests;
use crate::{
    state::{ClusterState, migration::placement_of, slo::Slo},
    telemetry::{Frame, Rates, ServerLoad},
};

/// A server's load is within its SLOs if none is missed and they cover this share of its requests.
const COVERED_SHARE: f64 = 0.75;

/// One server's client load.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub(super) requests: Requests,
    /// The requests of volumes that met their SLO.
    within_slo: f64,
    /// A volume with requests on the server missed its SLO.
    pub(super) misses_slo: bool,
    /// The server fills a new replica, as its primary or as the learner.
    pub(super) is_copying: bool,
}

impl Usage {
    pub(super) fn is_within_slo(&self) -> bool {
        let all = self.requests.reads + self.requests.writes;
        !self.misses_slo && all > 0.0 && self.within_slo >= COVERED_SHARE * all
    }
}

/// The requests that reach the server at `rank` in a replica set whose primary has rank 0.
pub(super) fn requests_at(rank: usize, rates: Rates) -> Requests {
    let (reads, read_bytes) = if rank == 0 { (rates.reads, rates.read_bytes) } else { (0.0, 0.0) };
    Requests { reads, writes: rates.writes, bytes: read_bytes + rates.write_bytes }
}

/// Whether a load met `slo`. A low throughput misses it only while a server holds the clients back.
pub(super) fn meets(slo: Slo, p99_seconds: f64, requests: f64, bytes: f64, is_held: bool) -> bool {
    let reaches = |floor: Option<u64>, rate: f64| floor.is_none_or(|floor| rate >= floor as f64);
    let is_served = reaches(slo.iops, requests) && reaches(slo.bytes_per_second, bytes);
    slo.p99_us.is_none_or(|p99| p99_seconds * 1e6 <= p99 as f64) && (is_served || !is_held)
}

/// The segments of `volume` that had requests.
pub(super) fn segments_of(
    frame: &Frame,
    volume: VolumeId,
) -> impl Iterator<Item = (SegmentId, Rates)> {
    let range = SegmentId { volume, index: 0 }..=SegmentId { volume, index: u32::MAX };
    frame.segments.range(range).map(|(&segment, &rates)| (segment, rates))
}

/// The usage of every registered server under the present placement. `saturated` lists those that hold clients back.
pub(super) fn of(
    state: &ClusterState,
    frame: &Frame,
    saturated: &BTreeSet<ServerId>,
) -> BTreeMap<ServerId, Usage> {
    let mut usages: BTreeMap<_, _> =
        state.servers.iter().map(|(&id, _)| (id, Usage::default())).collect();
    for (&id, volume) in &frame.volumes {
        let p99 = volume.load.latency.p99_us as f64 / 1e6;
        let total = volume.load.rates;
        let is_held = !frame.is_throttled(id)
            && volume.servers.keys().any(|server| saturated.contains(server));
        let is_met =
            state.slo_of(id).map(|slo| meets(slo, p99, total.iops(), total.bytes(), is_held));
        for (segment, rates) in segments_of(frame, id) {
            let servers = state.segment(segment).map(|record| placement_of(record));
            for (rank, server) in servers.into_iter().flatten().enumerate() {
                let usage = usages.entry(server).or_default();
                let added = requests_at(rank, rates);
                usage.requests.reads += added.reads;
                usage.requests.writes += added.writes;
                usage.requests.bytes += added.bytes;
                let count = added.reads + added.writes;
                usage.within_slo += if is_met == Some(true) { count } else { 0.0 };
                usage.misses_slo |= is_met == Some(false) && count > 0.0;
            }
        }
    }
    for record in state.index.unsettled.iter().filter_map(|&segment| state.segment(segment)) {
        for learner in record.joining() {
            for server in [learner.server, record.primary_member().server] {
                usages.entry(server).or_default().is_copying = true;
            }
        }
    }
    usages
}

/// Whether the server's measured read rate is within 10 % of what the present placement implies. Just after a handover it is not.
pub(super) fn is_consistent(usage: &Usage, load: &ServerLoad) -> bool {
    (usage.requests.reads - load.load.rates.reads).abs() <= 0.1 * load.load.rates.reads
}
