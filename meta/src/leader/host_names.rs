//! Records the host of each meta node in Raft, so that the name is still known when the node is down.

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::{ids::MetaId, rpc};

use super::health::peers::Probed;
use crate::{
    config::MetaConfig,
    consensus::Consensus,
    state::{ClusterState, command::Command, hosts::Op},
};

const TICK: Duration = Duration::from_secs(1);

/// Runs on every meta node until it stops.
pub(crate) async fn run(consensus: &Consensus, config: &MetaConfig, probed: &Probed) {
    loop {
        tokio::time::sleep(TICK).await;
        if consensus.led_term().is_some() {
            record(consensus, config, probed).await;
        }
    }
}

/// Adds this node's names to its answer to the leader's probe.
pub(crate) fn report(config: &MetaConfig, health: &mut rpc::ProcessHealth) {
    health.host = config.host.clone().unwrap_or_default();
    health.machine_name = config.machine_name.clone().unwrap_or_default();
}

/// Commits the names from the latest probes, if they differ from the recorded ones.
pub(crate) async fn record(consensus: &Consensus, config: &MetaConfig, probed: &Probed) {
    let mut reports: BTreeMap<_, _> = probed.reports().into_iter().collect();
    report(config, reports.entry(MetaId(consensus.id)).or_default());
    let members = consensus.members();
    let mut hosts = Vec::new();
    {
        let state = &consensus.view().state;
        if state.restoring().is_some() {
            return;
        }
        for (&id, member) in members.membership().nodes() {
            let reported = reports.get(&MetaId(id)).and_then(|own| name(state, own, &member.addr));
            hosts.extend(reported.or(state.meta_host(id)).map(|host| (id, host.to_owned())));
        }
        if state.hosts.meta_nodes.iter().eq(hosts.iter().map(|(id, host)| (id, host))) {
            return;
        }
    }
    let command = Command::Host(Op::NameMetaNodes { hosts });
    consensus.attempt(command, "cannot record the hosts of the meta nodes").await;
}

fn name<'a>(
    state: &'a ClusterState,
    report: &'a rpc::ProcessHealth,
    address: &str,
) -> Option<&'a str> {
    if !report.host.is_empty() {
        return Some(&report.host);
    }
    // Older configurations name a host only in its chunkserver's file, and that name need not be the machine's.
    (!report.machine_name.is_empty())
        .then(|| state.host_at(address).unwrap_or(&report.machine_name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;

    #[test]
    fn a_configured_name_precedes_the_chunkservers_label_and_the_machines_name() {
        for (servers, host, address, expected) in [
            (1, "configured", "127.0.0.1:7400", "configured"),
            (1, "", "127.0.0.1:7400", "host-1"),
            (1, "", "127.0.0.2:7400", "machine"),
            (2, "", "127.0.0.1:7400", "machine"),
        ] {
            let report = rpc::ProcessHealth {
                host: host.into(),
                machine_name: "machine".into(),
                ..Default::default()
            };
            assert_eq!(name(&World::new(servers).state, &report, address), Some(expected));
        }
    }
}
