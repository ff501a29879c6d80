//! The checks that the CLI runs itself if there is no leader, or the leader has no `Health` service.

use std::collections::BTreeSet;

use futures::{StreamExt as _, TryStreamExt as _, future::join_all, stream};
use tidewater_base::status_of;
use tidewater_client::MetaCode;
use tidewater_meta::findings::{Finding, Findings, check_restore, check_segment, check_server};
use tidewater_proto::{ids::ServerId, record::SegmentRecord, rpc};

use crate::{
    commands::{Context, node, segment, volume},
    failure::Failure,
};

/// Volumes whose segments are listed concurrently.
const LISTINGS_MAX: usize = 16;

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

/// The other meta nodes refuse a removed host, so it cannot judge them.
pub(super) fn on_removed_host(removal: Failure) -> Vec<rpc::FindingGroup> {
    let message = format!("{}; {}", removal.message, removal.hint.unwrap_or_default());
    let mut findings = Findings::default();
    findings.add(Finding::MetaNoLeader, &[], || ("cluster".to_owned(), message));
    findings.groups()
}

/// Lists every segment, which is slow in a large cluster.
pub(super) async fn with_older_leader(
    context: &Context,
    status: &rpc::StatusReply,
) -> Result<rpc::HealthReport, Failure> {
    let servers = node::list(context).await?;
    let mut findings = check_meta_nodes(status).await;
    for server in &servers {
        check_server(&mut findings, server, &[]);
    }
    let warnings = match context.cluster.list_warnings(rpc::Empty {}).await {
        Err(error) if error.code == MetaCode::Unsupported => Vec::new(),
        reply => reply?.warnings,
    };
    for warning in warnings {
        findings.add_received(warning);
    }
    let mut volumes = volume::list(context, false).await?;
    let mut report = rpc::HealthReport { volumes: volumes.len() as u64, ..Default::default() };
    if let Some(restore) = &status.restore {
        check_restore(&mut findings, restore.reported.len(), restore.servers, &[]);
        return Ok(rpc::HealthReport { groups: findings.groups(), ..report });
    }
    volumes.extend(volume::list(context, true).await?);
    let down = servers.iter().filter(|server| !server.alive);
    let down: BTreeSet<_> = down.map(|server| ServerId(node::id_of(server))).collect();
    let listings = volumes.iter().map(|volume| segment::all(context, volume.id));
    let mut listings = stream::iter(listings).buffered(LISTINGS_MAX);
    for volume in &volumes {
        let name = volume.deleted_ms.is_none().then_some(volume.name.as_str());
        for segment in listings.try_next().await?.unwrap_or_default() {
            let record = SegmentRecord::try_from(&segment).map_err(anyhow::Error::from)?;
            check_segment(&mut findings, &record, name, &down);
            report.segments += 1;
        }
    }
    Ok(rpc::HealthReport { groups: findings.groups(), ..report })
}

/// Probes each meta node and reports those that are unreachable, have the wrong id or have a hung disk.
async fn check_meta_nodes(status: &rpc::StatusReply) -> Findings {
    let answers = join_all(status.nodes.iter().map(|node| status_of(&node.address))).await;
    let mut findings = Findings::default();
    for (node, answer) in status.nodes.iter().zip(answers) {
        let why = match answer {
            Ok(status) if status.node == node.id => {
                for disk in status.health.unwrap_or_default().sick_disks {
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
