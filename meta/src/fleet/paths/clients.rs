//! The stuck requests and unreachable servers that clients report in their heartbeats.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::{ServerId, SessionId, VolumeId},
    rpc,
};

use crate::{
    fleet::{Heartbeat, Millis},
    state::ClusterState,
};

/// How long a report stays valid. Long enough to outlast one failed heartbeat.
const REPORT_TTL: Millis = 6_000;
/// Entries of each kind that are kept per session.
const ENTRIES_MAX: usize = 64;
/// How long the balancers avoid a link after its last report.
const AVOIDED_FOR: Millis = 60_000;
/// A server with a longer gap between heartbeats may have been too stalled to answer a probe.
const STALL: Millis = 800;
/// A higher disk latency also counts as a stall, because a shard writes small journal batches on its event loop.
const STALL_LATENCY_US: u64 = 150_000;
/// The time after a stall in which clients repeat their probes and withdraw their reports.
const REPROBED_AFTER: Millis = 3_000;

/// The path from any client of a volume to a server.
pub(crate) type Link = (VolumeId, ServerId);

/// The problems in a session's latest heartbeat.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    pub(crate) at: Millis,
    pub(crate) stuck: Vec<rpc::StuckRequests>,
    pub(crate) unreachable: BTreeSet<Link>,
    /// The unreachable links whose probes were corrupted in transit.
    pub(crate) corrupting: BTreeSet<Link>,
}

/// The links that scheduling must take into account.
#[derive(Clone, Debug, Default)]
pub(crate) struct Links {
    /// Links that are reported now, although their server is responsive.
    pub(crate) broken: BTreeSet<Link>,
    /// When each recently broken link was last broken.
    pub(crate) avoided: BTreeMap<Link, Millis>,
    /// Links that are reported now, whatever the state of their server.
    pub(crate) reported: BTreeSet<Link>,
}

impl Links {
    /// Whether a link of `volume` broke recently, so that moves for load or balance could stall its clients.
    pub(crate) fn pins(&self, volume: VolumeId) -> bool {
        self.avoided.range((volume, ServerId(0))..=(volume, ServerId(u64::MAX))).next().is_some()
    }
}

/// The leader's record of the reports. Clients repeat them, so a new leader starts empty.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientReports {
    sessions: BTreeMap<SessionId, Report>,
    /// The time of each server's last heartbeat, and the time from which failed probes count, after a stall or a restart.
    servers: BTreeMap<ServerId, (Millis, Millis)>,
    links: Links,
}

impl ClientReports {
    /// Replaces the reports of `request.sessions`. Ignores entries about other sessions, and about volumes that
    /// their session does not read.
    pub(crate) fn record(
        &mut self,
        state: &ClusterState,
        request: &rpc::SessionHeartbeats,
        now: Millis,
    ) {
        let sessions: BTreeSet<_> = request.sessions.iter().copied().map(SessionId).collect();
        for session in &sessions {
            self.sessions.remove(session);
        }
        let reads = |session, volume| {
            let session = SessionId(session);
            let volume = VolumeId(volume);
            let row = state.attachments.get(&session).filter(|_| sessions.contains(&session));
            row.is_some_and(|row| {
                row.volume == volume
                    || state.snapshots.ancestors(row.volume).any(|key| key.volume == volume)
            })
        };
        let empty = || Report { at: now, ..Report::default() };
        for entry in request.stuck.iter().filter(|entry| reads(entry.session, entry.volume)) {
            let report = self.sessions.entry(SessionId(entry.session)).or_insert_with(empty);
            if report.stuck.len() < ENTRIES_MAX {
                report.stuck.push(*entry);
            }
        }
        let corrupting: BTreeSet<_> = (request.corrupting.iter())
            .map(|entry| (entry.session, (VolumeId(entry.volume), ServerId(entry.server))))
            .collect();
        for entry in request.unreachable.iter().filter(|entry| reads(entry.session, entry.volume)) {
            let report = self.sessions.entry(SessionId(entry.session)).or_insert_with(empty);
            if report.unreachable.len() < ENTRIES_MAX {
                let link = (VolumeId(entry.volume), ServerId(entry.server));
                report.unreachable.insert(link);
                report
                    .corrupting
                    .extend(corrupting.contains(&(entry.session, link)).then_some(link));
            }
        }
    }

    pub(in crate::fleet) fn heard(
        &mut self,
        server: ServerId,
        beat: &Heartbeat,
        is_new_run: bool,
        now: Millis,
    ) {
        let (heard, responsive_from) = self.servers.entry(server).or_insert((now, now));
        let is_busy =
            beat.latencies.iter().any(|s| s.subject == server && s.micros > STALL_LATENCY_US);
        if is_new_run || is_busy || beat.is_starved() || beat.leaving || now > *heard + STALL {
            *responsive_from = now + REPROBED_AFTER;
        }
        *heard = now;
    }

    /// Drops expired reports and derives the links from the others.
    pub(crate) fn review(&mut self, state: &ClusterState, now: Millis) {
        let Self { sessions, servers, links } = self;
        sessions
            .retain(|id, report| now < report.at + REPORT_TTL && state.attachments.contains(id));
        servers.retain(|id, _| state.servers.contains(id));
        links.avoided.retain(|_, at| now < *at + AVOIDED_FOR);
        (links.broken, links.reported) = Default::default();
        for report in sessions.values() {
            for &link in &report.unreachable {
                links.reported.insert(link);
                // A killed server refuses probes before its heartbeats are missed, so require a server heartbeat after
                // the report.
                let is_responsive = |&(heard, from): &(Millis, Millis)| {
                    let is_confirmed = heard >= report.at || links.avoided.contains_key(&link);
                    is_confirmed && report.at >= from && now <= heard + STALL
                };
                if servers.get(&link.1).is_some_and(is_responsive) {
                    links.broken.insert(link);
                    links.avoided.insert(link, now);
                }
            }
        }
    }

    /// The links as of the last review.
    pub(crate) fn links(&self) -> &Links {
        &self.links
    }

    /// Each report with the name of the attached volume and a description of its holder.
    pub(crate) fn with_holders<'a>(
        &'a self,
        state: &'a ClusterState,
    ) -> impl Iterator<Item = (&'a Report, &'a str, String)> {
        self.sessions.iter().filter_map(|(session, report)| {
            let row = state.attachments.get(session)?;
            let holder = format!("program {:?} on host {:?}", row.holder.program, row.holder.host);
            Some((report, state.volumes.get(&row.volume)?.name.as_str(), holder))
        })
    }

    /// The responsive servers that the clients on each host cannot reach, and whether corruption is a cause.
    pub(crate) fn broken_by_host<'a>(
        &self,
        state: &'a ClusterState,
    ) -> BTreeMap<&'a str, (BTreeSet<ServerId>, bool)> {
        let mut hosts = BTreeMap::<_, (BTreeSet<_>, bool)>::new();
        for (session, report) in &self.sessions {
            let Some(row) = state.attachments.get(session) else { continue };
            for link in report.unreachable.intersection(&self.links.broken) {
                let (servers, is_corrupting) = hosts.entry(row.holder.host.as_str()).or_default();
                servers.insert(link.1);
                *is_corrupting |= report.corrupting.contains(link);
            }
        }
        hosts
    }
}
