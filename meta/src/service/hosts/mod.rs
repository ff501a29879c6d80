//! The `Hosts` gRPC service.

mod list;
mod maintenance;
mod removal;

use std::{collections::BTreeSet, sync::Arc};

use tidewater_proto::{
    ids::{MetaId, ServerId},
    rpc::{self, hosts_server},
};
use tonic::Request;

pub(super) use self::list::names;
use super::{Answer, answer, cluster, run_to_completion, unary_service};
use crate::{
    consensus::{Consensus, Reply},
    leader::health::peers::Probed,
    state::{
        command::Command,
        hosts::{Op, Purpose},
        outcome::Rejected,
    },
};

unary_service! {
    hosts_server::Hosts, hosts_server::HostsServer<Service>;
    get_host_names(consensus; HostNamesRequest) -> HostNames in list;
    list_hosts(config, reviewer; Empty) -> HostList in list;
    start_host_maintenance(reviewer, jobs, failover; HostMaintenanceRequest) -> HostProgress in maintenance;
    end_host_maintenance(reviewer; HostMaintenanceRequest) -> HostProgress in maintenance;
    begin_host_removal(reviewer, jobs; Host) -> Empty in removal;
    cancel_host_removal(consensus; Host) -> Empty in removal;
    {
        async fn continue_host_removal(&self, request: Request<rpc::Host>) -> Answer<rpc::HostProgress> {
            let all = Arc::clone(&self.0);
            let host = request.into_inner();
            // The revocation may close the caller's own connection.
            let steps = async move {
                // A call outlives its caller's timeout, and must not finish the removal between the steps of the next.
                let _turn = all.removing.lock().await;
                removal::advance(&all.reviewer, &all.jobs, &all.issuing, &all.publishing, &host).await
            };
            answer(run_to_completion(steps).await)
        }
    }
}

fn server_ids(host: &rpc::Host) -> BTreeSet<ServerId> {
    host.servers.iter().map(|server| ServerId(server.id)).collect()
}

fn meta_ids(host: &rpc::Host) -> BTreeSet<u64> {
    host.meta_nodes.iter().map(|node| node.id).collect()
}

fn waiting(waits_for: Vec<String>) -> rpc::HostProgress {
    rpc::HostProgress { waits_for, ..Default::default() }
}

async fn withdraw(consensus: &Consensus, host: &rpc::Host, purpose: Purpose) -> Reply<rpc::Empty> {
    let name = host.name.clone();
    let op = Op::Withdraw { name, purpose, servers: server_ids(host), meta_nodes: meta_ids(host) };
    consensus.execute(Command::Host(op)).await
}

/// Refuses to treat a removal as a maintenance.
fn check_stays(host: &rpc::Host) -> Result<(), Rejected> {
    if host.mode() != rpc::host::Mode::Removing {
        return Ok(());
    }
    let name = &host.name;
    Err(Rejected::conflict(format!(
        "host {name} is being removed; `tidewater host remove {name} --cancel` keeps it"
    )))
}

/// If this leader's host is out of service, hands over to the best voter that is in service. Returns what the caller
/// then waits for.
async fn move_leadership(consensus: &Consensus, probed: &Probed) -> Option<String> {
    let answers = probed.reports();
    let is_healthy =
        |id: u64| answers.iter().any(|(node, health)| node.0 == id && health.sick_disks.is_empty());
    let mut nodes = cluster::status(consensus).nodes;
    {
        let state = &consensus.view().state;
        if !state.is_meta_withdrawn(consensus.id) {
            return None;
        }
        nodes.retain(|node| node.voter && is_healthy(node.id) && !state.is_meta_withdrawn(node.id));
        // Choosing another node would suspend the preference for a witness.
        nodes.sort_by_key(|node| (state.is_witness(node.id), node.matched));
    }
    let to = nodes.last()?.id;
    let moved = cluster::transfer_leader(consensus, rpc::TransferLeaderRequest { to }).await;
    let cause = moved.err().map(|error| format!(": {error}")).unwrap_or_default();
    Some(format!("the leadership must move to {}{cause}", MetaId(to)))
}
