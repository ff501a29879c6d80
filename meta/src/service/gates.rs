//! What the leader tells gates and redirectors about access, and which of them an upgrade has left behind.

use std::collections::BTreeSet;

use tidewater_proto::{
    feature_level::RELEASE_0_5,
    rpc::{self, GateAccess},
    tls::{self, Mode},
};

use crate::{fleet::Millis, leader::failover::Failover, state::ClusterState};

pub(super) fn access(state: &ClusterState) -> GateAccess {
    if state.feature_level() < RELEASE_0_5 {
        return GateAccess::Upgrading;
    }
    match tls::current() {
        Ok(Some(credentials)) if credentials.mode() != Mode::Require => GateAccess::Plaintext,
        Ok(None) => GateAccess::Plaintext,
        Ok(Some(_)) | Err(_) => GateAccess::Certified,
    }
}

/// The running agents of an earlier release, and the redirectors that the other agents' gates have reported.
pub(super) fn outdated(
    state: &ClusterState,
    failover: &Failover,
    term: u64,
    now: Millis,
) -> Vec<rpc::OutdatedRelay> {
    let term = failover.lead(term);
    let mut found = Vec::new();
    for (name, row) in state.failover.programs.iter() {
        let Some(supervisor) = term.supervisors.get(name) else { continue };
        let relay = |instance, host| rpc::OutdatedRelay { program: name.clone(), instance, host };
        let mut redirectors = BTreeSet::new();
        for heard in supervisor.agents().filter(|heard| heard.is_fresh(row, now)) {
            let report = &heard.report;
            redirectors.extend(report.plaintext_redirectors.iter().copied());
            if report.supported_level < RELEASE_0_5 {
                let host = report.agent.address.ip().to_string();
                found.push(relay(Some(report.agent.instance.clone()), host));
            }
        }
        found.extend(redirectors.iter().map(|host| relay(None, host.to_string())));
    }
    found
}
