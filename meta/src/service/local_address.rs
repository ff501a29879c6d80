//! Refuses the registration of an address that the cluster's other hosts cannot use.
//!
//! The connection's peer address is no evidence, because a follower or a proxy may have forwarded the request.

mod rule;

use std::{net::IpAddr, time::Duration};

use futures::future::join_all;
use tidewater_proto::{ids::MetaId, reason::Reason};
use tokio::{net::lookup_host, time::timeout};

use self::rule::{Applicant, MetaNode, Server, is_host_local};
use crate::{
    consensus::{Consensus, Reply},
    reports::Fleet,
    state::{command::RegisterServer, outcome::Rejected},
};

/// Well below the chunkserver's timeout per attempt.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks a registering server, whose network interfaces have `host_addresses`.
pub(super) async fn check(
    consensus: &Consensus,
    fleet: &Fleet,
    new: &RegisterServer,
    host_addresses: &[String],
) -> Reply<()> {
    // The control address only identifies the server, and is never dialled.
    let Some(address) = new.shards.iter().find(|shard| is_host_local(shard.ip())) else {
        return Ok(());
    };
    let metas = meta_nodes(consensus).await;
    let own: Vec<IpAddr> = host_addresses.iter().filter_map(|ip| ip.parse().ok()).collect();
    let view = consensus.view();
    let now = consensus.now();
    let overview = fleet.overview();
    let servers = view.state.servers.iter().map(|(&id, row)| Server {
        id,
        host: &row.topology.host,
        addresses: row.address.shards.iter().map(std::net::SocketAddr::ip).collect(),
        is_up: overview.detector.beat(id).is_some() && !overview.detector.judge(id, now).is_dead(),
    });
    let applicant = Applicant {
        id: view.state.index.stores.get(&new.store).copied(),
        host: &new.topology.host,
        own: &own,
    };
    let Some(remote) = rule::remote_peer(&applicant, &metas, &servers.collect::<Vec<_>>()) else {
        return Ok(());
    };
    let message =
        format!("only this host can use the address {address}, but {remote} is on another host");
    Err(Rejected::conflict(message).because(Reason::LocalAddress).into())
}

/// A node whose name does not resolve in time has no addresses.
async fn meta_nodes(consensus: &Consensus) -> Vec<MetaNode> {
    let members = consensus.members();
    let mut lookups = Vec::new();
    for (&id, node) in members.membership().nodes() {
        let name = node.addr.clone();
        lookups.push(async move {
            let addresses = match timeout(RESOLVE_TIMEOUT, lookup_host(name)).await {
                Ok(Ok(found)) => found.map(|address| address.ip()).collect(),
                Ok(Err(_)) | Err(_) => Vec::new(),
            };
            MetaNode { id: MetaId(id), addresses }
        });
    }
    join_all(lookups).await
}
