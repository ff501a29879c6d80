//! The checks that the CLI runs itself if no leader answers.

use futures::future::join_all;
use tidewater_base::status_of;
use tidewater_meta::findings::{Finding, Findings};
use tidewater_proto::rpc;

use crate::failure::Failure;

pub(super) async fn without_leader(status: &rpc::StatusReply) -> Vec<rpc::FindingGroup> {
    let mut findings = check_meta_nodes(status).await;
    let message = match status.leader {
        None => {
            "there is no meta leader; attached volumes keep working, but metadata cannot change"
                .to_owned()
        }
        Some(leader) => format!(
            "the last known leader, m{leader} at {}, does not answer; it has lost its majority or is overloaded, or \
             this host's path to it is broken",
            status.leader_address
        ),
    };
    findings.add(Finding::MetaNoLeader, &[], || ("cluster".to_owned(), message));
    findings.groups()
}

/// Reports only that this host was removed. It cannot check the meta nodes, because they refuse its connections.
pub(super) fn on_removed_host(removal: Failure) -> Vec<rpc::FindingGroup> {
    let message = format!("{}; {}", removal.message, removal.hint.unwrap_or_default());
    let mut findings = Findings::default();
    findings.add(Finding::MetaNoLeader, &[], || ("cluster".to_owned(), message));
    findings.groups()
}

/// Probes each meta node and reports those that are unreachable, have the wrong id or have a hung disk.
async fn check_meta_nodes(status: &rpc::StatusReply) -> Findings {
    let answers = join_all(status.nodes.iter().map(|node| status_of(&node.address))).await;
    let mut findings = Findings::default();
    for (node, answer) in status.nodes.iter().zip(answers) {
        let why = match answer {
            Ok(status) if status.node == node.id => {
                let health = status.health.unwrap_or_default();
                if health.cpu_shortage() == rpc::CpuShortage::Lasting {
                    let message = format!(
                        "the meta node at {} lacks CPU time; check its CPU limit and the load of its host",
                        node.address
                    );
                    findings.add(Finding::CpuStarved, &[], || (format!("m{}", node.id), message));
                }
                for disk in health.sick_disks {
                    findings
                        .add(Finding::MetaDiskHung, &[], || (format!("m{}", node.id), disk.reason));
                }
                continue;
            }
            Ok(status) => format!("a different meta node (m{}) responded", status.node),
            Err(error) => format!("no response: {error}"),
        };
        let subject = format!("m{}", node.id);
        let message = format!("the meta node at {} is unavailable: {why}", node.address);
        findings.add(Finding::MetaNodeDown, &[], || (subject, message));
    }
    findings
}
