#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! What the hosts that run `tidewater iscsi run` have reported about their targets.

use std::{collections::BTreeMap, net::SocketAddr};

use tidewater_proto::{
    iscsi::{PORTALS_MAX, REPORTED_SESSIONS_MAX},
    rpc,
};

use crate::fleet::Millis;

/// Hosts per target.
const HOSTS_MAX: usize = 64;
/// A report counts for this long. Hosts send two per second.
const FRESH_MS: Millis = 5_000;
const TEXT_BYTES_MAX: usize = 512;

/// The latest report of each host, by the target's program and the host's instance.
#[derive(Debug, Default)]
pub(crate) struct IscsiHosts(BTreeMap<String, BTreeMap<String, (rpc::IscsiHost, Millis)>>);

impl IscsiHosts {
    pub(crate) fn heard(&mut self, program: &str, mut host: rpc::IscsiHost, now: Millis) {
        bound(&mut host);
        let hosts = self.0.entry(program.to_owned()).or_default();
        hosts.retain(|_, (_, at)| now.saturating_sub(*at) < FRESH_MS);
        if hosts.len() < HOSTS_MAX || hosts.contains_key(&host.instance) {
            hosts.insert(host.instance.clone(), (host, now));
        }
    }

    /// The fresh reports about one target, by instance.
    pub(crate) fn of(&self, program: &str, now: Millis) -> impl Iterator<Item = &rpc::IscsiHost> {
        let reports = self.0.get(program).into_iter().flat_map(BTreeMap::values);
        reports.filter(move |(_, at)| now.saturating_sub(*at) < FRESH_MS).map(|(host, _)| host)
    }

    pub(crate) fn retain(&mut self, is_defined: impl Fn(&String) -> bool) {
        self.0.retain(|program, _| is_defined(program));
    }
}

/// Limits a report's size, and keeps control characters from the operator's terminal.
fn bound(host: &mut rpc::IscsiHost) {
    for portals in [&mut host.portals, &mut host.floating_portals] {
        portals.retain(|portal| portal.parse::<SocketAddr>().is_ok());
        portals.truncate(PORTALS_MAX);
    }
    host.sessions.truncate(REPORTED_SESSIONS_MAX);
    host.stale_initiators.truncate(REPORTED_SESSIONS_MAX);
    let sessions = host.sessions.iter_mut();
    let of_sessions = sessions.flat_map(|s| [&mut s.initiator, &mut s.address, &mut s.portal]);
    let own = [&mut host.instance, &mut host.problem, &mut host.reserved_by];
    for text in own.into_iter().chain(&mut host.stale_initiators).chain(of_sessions) {
        *text = text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, " ");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_are_bounded_and_expire() {
        let mut hosts = IscsiHosts::default();
        for number in 0..2 * HOSTS_MAX {
            let host = rpc::IscsiHost {
                instance: format!("h{number}"),
                portals: vec!["10.0.0.1:3260".to_owned(), "nowhere".to_owned()],
                problem: "é\n".repeat(TEXT_BYTES_MAX),
                ..Default::default()
            };
            hosts.heard("iscsi/t", host, 0);
        }
        assert_eq!(hosts.of("iscsi/t", FRESH_MS - 1).count(), HOSTS_MAX);
        let first = hosts.of("iscsi/t", 0).next().expect("a report");
        assert_eq!(first.portals, ["10.0.0.1:3260"]);
        assert!(first.problem.len() <= TEXT_BYTES_MAX && !first.problem.contains('\n'));
        assert_eq!(hosts.of("iscsi/t", FRESH_MS).count(), 0);
    }
}
