//! The `Outages` gRPC service.

use std::{collections::BTreeSet, sync::Arc};

use tidewater_proto::{
    ids::{MetaId, SegmentId, ServerId},
    rpc::{self, outages_server},
};

use super::{cluster, unary_service};
use crate::{
    consensus::{Consensus, Failure, Reply},
    diagnosis::{
        Finding,
        outage::{Voter, quorum_obstacle, quorum_shortfall, segment_obstacle},
    },
    fleet::Liveness,
    leader::health::{
        BATCH, Reviewer,
        peers::{self, Probed},
    },
    reports::Fleet,
};

unary_service! {
    outages_server::Outages, outages_server::OutagesServer<Service>;
    check_outage(consensus, fleet, probed, reviewer; CheckOutageRequest) -> CheckOutageReply;
}

async fn check_outage(
    consensus: &Arc<Consensus>,
    fleet: &Arc<Fleet>,
    probed: &Arc<Probed>,
    reviewer: &Arc<Reviewer>,
    request: rpc::CheckOutageRequest,
) -> Reply<rpc::CheckOutageReply> {
    consensus.authoritative().await?;
    peers::probe(consensus, probed, peers::Wait::ForNodesLastUp).await;
    let hosts = request.hosts;
    let consensus = Arc::clone(consensus);
    let fleet = Arc::clone(fleet);
    let probed = Arc::clone(probed);
    let reviewer = Arc::clone(reviewer);
    let check = move || {
        let voters = voters(&consensus, &probed, &reviewer, &BTreeSet::new());
        let up = reliable_servers(&consensus, &fleet, &hosts);
        let obstacles = hosts.iter().map(|host| {
            let data = data_obstacle(&consensus, &host.name, &up);
            data.or_else(|| quorum_obstacle(&voters, &hosts, host)).unwrap_or_default()
        });
        rpc::CheckOutageReply { obstacles: obstacles.collect() }
    };
    tokio::task::spawn_blocking(check).await.map_err(|_| Failure::Stopping)
}

/// One reason why the cluster needs the chunkservers of `host`, or these meta nodes.
pub(super) fn obstacle(
    reviewer: &Reviewer,
    host: &str,
    meta_nodes: &BTreeSet<u64>,
) -> Option<String> {
    let Reviewer { consensus, fleet, probed, .. } = reviewer;
    data_obstacle(consensus, host, &reliable_servers(consensus, fleet, &[]))
        .or_else(|| quorum_shortfall(&voters(consensus, probed, reviewer, meta_nodes), 0))
}

/// A voter that is `leaving` or out of service does not count as healthy.
fn voters(
    consensus: &Consensus,
    probed: &Probed,
    reviewer: &Reviewer,
    leaving: &BTreeSet<u64>,
) -> Vec<Voter> {
    let findings = reviewer.raised();
    let answers = probed.reports();
    let is_healthy = |id: MetaId| {
        let faults = [Finding::MetaDiskHung, Finding::MetaNodeStale]
            .into_iter()
            .filter_map(|finding| findings.get(&finding));
        (id.0 == consensus.id || answers.iter().any(|(other, _)| *other == id))
            && !leaving.contains(&id.0)
            && !consensus.view().state.is_meta_withdrawn(id.0)
            && faults.flat_map(|all| all.iter()).all(|(subject, _)| *subject != id.to_string())
    };
    Voter::among(&cluster::status(consensus).nodes, is_healthy)
}

/// The servers that send heartbeats, that have no sick disk, and whose hosts are neither absent nor in maintenance.
pub(super) fn reliable_servers(
    consensus: &Consensus,
    fleet: &Fleet,
    hosts: &[rpc::OutageHost],
) -> BTreeSet<ServerId> {
    let absent: BTreeSet<_> =
        hosts.iter().filter(|host| host.absent).map(|host| &host.name).collect();
    let view = consensus.view();
    let overview = fleet.overview();
    let now = consensus.now();
    let reliable = view.state.servers.values().filter(|row| {
        overview.detector.beat(row.id).is_some_and(|beat| beat.health.sick_disks.is_empty())
            && overview.detector.judge(row.id, now) == Liveness::Alive
            && !absent.contains(&row.topology.host)
            && view.state.maintenance_ms(row.id).is_none()
    });
    reliable.map(|row| row.id).collect()
}

fn data_obstacle(consensus: &Consensus, host: &str, up: &BTreeSet<ServerId>) -> Option<String> {
    let mut leaving = BTreeSet::new();
    let mut segments = Vec::new();
    {
        let state = &consensus.view().state;
        for (&id, _) in state.servers.iter().filter(|(_, row)| row.topology.host == host) {
            leaving.insert(id);
            segments.extend(state.index.on_server(id));
            segments.extend(state.index.erasure.on_server(id, SegmentId::default()));
        }
    }
    segments.chunks(BATCH).find_map(|batch| {
        let state = &consensus.view().state;
        batch.iter().find_map(|&id| {
            let obstacle = segment_obstacle(state.segment(id)?, &leaving, up)?;
            let volume = state.volumes.get(&id.volume)?;
            // A deleted volume without redundancy would otherwise block maintenance of its host until the trash expires.
            (volume.trashed.is_none() || volume.replicas > 1)
                .then(|| format!("segment {} of volume {:?} {obstacle}", id.index, volume.name))
        })
    })
}
