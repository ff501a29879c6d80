//! Checks the stuck requests and unreachable servers that clients report.

use std::collections::BTreeSet;

use tidewater_proto::{
    ids::{ServerId, VolumeId},
    rpc::StuckCause,
};

use super::network::{CORRUPTED, HARDWARE};
use crate::{
    diagnosis::{Observations, Problem},
    fleet::{Detector, Millis},
    state::ClusterState,
};

/// The age of a request at which health reports it.
const STUCK_AFTER: Millis = 10_000;

/// Finds the stuck requests. A request's wait includes the time since its last report, because it is not known to have ended.
pub(crate) fn stuck(state: &ClusterState, detector: &Detector, now: Millis) -> Vec<Problem> {
    let mut found = Vec::new();
    for (report, name, holder) in detector.clients.with_holders(state) {
        for entry in &report.stuck {
            let waited = entry.waited_ms.saturating_add(now.saturating_sub(report.at));
            let owner = state.volumes.get(&VolumeId(entry.volume));
            let Some(owner) = owner.filter(|_| waited >= STUCK_AFTER) else { continue };
            let place = match entry.server {
                0 => "without a known server".to_owned(),
                server => format!("on {}", ServerId(server)),
            };
            let cause = match entry.cause() {
                StuckCause::Unreachable => "the client cannot reach the server",
                StuckCause::Unanswered => "the server does not answer",
                StuckCause::Refused => "the server keeps refusing the request",
                StuckCause::Corrupted => CORRUPTED,
                StuckCause::NoSpace => "there is no space; delete or trim data, or add capacity",
                StuckCause::Unspecified => "the client cannot look up or place the segment",
            };
            let seconds = waited / 1_000;
            let index = entry.index;
            let count = entry.requests;
            let message = format!(
                "{holder} has waited {seconds} s for {}#{index} {place} ({count} waiting): {cause}",
                owner.name
            );
            found.push((name.to_owned(), message));
        }
    }
    found
}

pub(crate) fn unreachable_servers(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let clients = &observed.detector.clients;
    let mut found = BTreeSet::new();
    for (report, name, holder) in clients.with_holders(state) {
        for link @ (_, server) in report.unreachable.intersection(&clients.links().broken) {
            let shards = state.servers.get(server).into_iter().flat_map(|row| &row.address.shards);
            let addresses: Vec<_> = shards.map(ToString::to_string).collect();
            let addresses = addresses.join(", ");
            let message = if report.corrupting.contains(link) {
                format!(
                    "between {holder} and {server}, {CORRUPTED}; check {HARDWARE} from that host to {addresses}"
                )
            } else {
                format!(
                    "{holder} cannot reach {server}, which is up; check firewalls, routes and the MTU from that host \
                     to {addresses}"
                )
            };
            found.insert((name.to_owned(), message));
        }
    }
    found.into_iter().collect()
}
