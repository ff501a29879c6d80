//! Checks chunkservers and their devices.

use tidewater_proto::{
    ids::{SegmentId, ServerId, VolumeId},
    rpc,
};

use super::disks::location;
use crate::{
    diagnosis::{Finding, Findings, Observations, Problem},
    fleet::{Statuses, probation::FAILURES},
    state::ClusterState,
};

/// Checks a chunkserver. `volumes` are affected if it is full.
pub(crate) fn check_server(findings: &mut Findings, server: &rpc::Server, volumes: &[VolumeId]) {
    let id = ServerId(server.address.as_ref().map_or(0, |address| address.server));
    let mut add = |finding, volumes: &[VolumeId], message: &str| {
        findings.add(finding, volumes, || (id.to_string(), message.to_owned()));
    };
    if !server.alive {
        add(
            Finding::NodeDown,
            &[],
            "the server is not sending heartbeats; it has stopped, or cannot reach the meta nodes",
        );
    }
    if server.slow {
        let message = "the server is much slower than its peers; its work moves to other servers";
        add(Finding::NodeSlow, &[], message);
    }
    if server.low_on_space {
        let message = "the server is low on space; writes that need a new chunk on it fail";
        add(Finding::NodeFull, volumes, message);
    }
    for device in server.devices.iter().filter(|device| device.failed) {
        let host = server.topology.as_ref().map_or("", |topology| &topology.host);
        let place = location(host, server.disks.iter().filter(|disk| disk.device == device.name));
        let message = format!("the device has failed and is out of service{place}");
        findings.add(Finding::DeviceFailed, &[], || (format!("{id}/{}", device.name), message));
    }
}

pub(crate) fn unstable(observed: &Observations) -> Vec<Problem> {
    let found = observed.servers.iter().filter_map(|(server, status)| {
        let seconds = status.probation.failed_within?.div_ceil(1_000);
        let message = format!(
            "the server has crashed or fallen silent {FAILURES} times in {seconds} s, so spares replace its \
             replicas where possible; check its log, its memory and its link to the meta nodes"
        );
        Some((server.to_string(), message))
    });
    found.collect()
}

pub(crate) fn not_rejoining(state: &ClusterState, servers: &Statuses) -> Vec<Problem> {
    let found = servers.iter().filter_map(|(server, status)| {
        let record = state.segment(status.probation.fails_to_rejoin?)?;
        record.former.iter().chain(&record.learners).find(|replica| replica.server == server)?;
        let name = &state.volumes.get(&record.segment.volume)?.name;
        let primary = record.primary_member().server;
        let message = format!(
            "the server is up but keeps failing to rejoin {name}#{}, led by {primary}; check the link between \
             them, its MTU, and the server's log",
            record.segment.index
        );
        Some((server.to_string(), message))
    });
    found.collect()
}

/// The volumes that have a replica on `server`.
pub(crate) fn volumes_on(state: &ClusterState, server: ServerId) -> Vec<VolumeId> {
    let from = |volume| {
        let mut segments = state.index.on_server_from(server, SegmentId { volume, index: 0 });
        segments.next().map(|segment| segment.volume)
    };
    std::iter::successors(from(VolumeId(0)), |last| from(VolumeId(last.0 + 1))).collect()
}

pub(crate) fn full_disks(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let mut found = Vec::new();
    for (server, health) in observed.server_reports(state) {
        let full = health.sick_disks.iter().filter(|disk| health.full_disks.contains(&disk.name));
        found.extend(full.map(|disk| (format!("{server}/{}", disk.name), disk.reason.clone())));
    }
    found
}

/// A device that is both sick and paused is listed once. A full disk has its own finding.
pub(crate) fn sick_devices(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let mut found = Vec::new();
    for (server, health) in observed.server_reports(state) {
        let is_sick = |name: &str| health.sick_disks.iter().any(|disk| disk.name == name);
        let paused = health.paused_devices.iter().filter(|disk| !is_sick(&disk.name));
        let sick = health.sick_disks.iter().filter(|disk| !health.full_disks.contains(&disk.name));
        let host = state.servers.get(&server).map_or("", |row| &row.topology.host);
        for disk in sick.chain(paused) {
            let place = location(host, health.disks.iter().filter(|own| own.device == disk.name));
            found.push((format!("{server}/{}", disk.name), format!("{}{place}", disk.reason)));
        }
    }
    found
}

pub(crate) fn overdue_scrubs(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let mut found = Vec::new();
    for (server, health) in observed.server_reports(state) {
        let Some(scrub) = &health.late_scrub else { continue };
        let percent = scrub.age_ms.saturating_mul(100) / scrub.interval_ms.max(1);
        let left = scrub.remaining_bytes >> 20;
        let rate = scrub.bytes_per_second >> 10;
        let message = format!(
            "a scrub pass has used {percent} % of its interval, and has {left} MiB left at up to {rate} KiB/s; \
             raise scrub-bytes-per-second or scrub-interval"
        );
        found.push((server.to_string(), message));
    }
    found
}
