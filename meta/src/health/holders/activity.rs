//! The signs of life that reach the leader without a holder's heartbeats.
//!
//! A holder that is cut off from the meta nodes still uses the chunkservers, which name it in their telemetry reports.

use std::collections::BTreeMap;

use tidewater_proto::{
    ids::{ServerId, SessionId, VolumeId},
    rpc,
};

use crate::{fleet::Millis, state::ClusterState};

/// Chunkservers report at least every 2 s, so a longer gap means that reports were lost.
const REPORT_GAP_MAX: Millis = 6_000;
/// Time after a gap in which a running holder shows in the reports again, or reaches the leader itself.
const REPORTING_MIN: Millis = 10_000;

/// The first and the last report of a server since its last gap.
#[derive(Clone, Copy, Debug)]
struct Reporting {
    since: Millis,
    last: Millis,
}

#[derive(Debug, Default)]
pub(crate) struct Activity {
    servers: BTreeMap<ServerId, Reporting>,
    /// When a chunkserver last reported a request of each session.
    used: BTreeMap<SessionId, Millis>,
    /// Until when a gateway keeps each session for a client that may reconnect.
    kept: BTreeMap<SessionId, Millis>,
}

impl Activity {
    pub(crate) fn record(&mut self, state: &ClusterState, report: &rpc::ServerReport, now: Millis) {
        let server = ServerId(report.server);
        if !state.servers.contains(&server) {
            return;
        }
        let known = self.servers.get(&server).filter(|known| now <= known.last + REPORT_GAP_MAX);
        let since = known.map_or(now, |known| known.since);
        self.servers.insert(server, Reporting { since, last: now });
        for client in &report.clients {
            let names = (&client.program, &client.instance);
            for row in state.attachments_of(VolumeId(client.volume)) {
                let holder = &row.holder;
                if names == (&holder.program, &holder.instance) || names == holder.own_names() {
                    self.used.insert(row.session, now);
                }
            }
        }
    }

    pub(crate) fn keep(&mut self, session: SessionId, until: Millis) {
        let known = self.kept.entry(session).or_default();
        *known = until.max(*known);
    }

    pub(super) fn prune(&mut self, state: &ClusterState) {
        self.servers.retain(|server, _| state.servers.contains(server));
        self.used.retain(|session, _| state.attachments.contains(session));
        self.kept.retain(|session, _| state.attachments.contains(session));
    }

    /// The time since a chunkserver last reported a request of the session, if any has.
    pub(super) fn unused_for(&self, session: SessionId, now: Millis) -> Option<Millis> {
        self.used.get(&session).map(|&used| now.saturating_sub(used))
    }

    pub(super) fn is_kept(&self, session: SessionId, now: Millis) -> bool {
        self.kept.get(&session).is_some_and(|&until| now < until)
    }

    /// Whether every primary of `volume` is reporting, so that no request to the volume can go unnoticed.
    pub(super) fn covers(&self, state: &ClusterState, volume: VolumeId, now: Millis) -> bool {
        state.segments_of(volume, 0).all(|record| {
            self.servers.get(&record.primary_member().server).is_some_and(|reporting| {
                now <= reporting.last + REPORT_GAP_MAX
                    && reporting.last >= reporting.since + REPORTING_MIN
            })
        })
    }
}
