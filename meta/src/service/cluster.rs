//! Handlers for cluster initialisation, status, Raft membership and events.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use openraft::{
    BasicNode, ChangeMembers, Instant as _, RaftMetrics,
    async_runtime::watch::WatchReceiver,
    errors::{InitializeError, RaftError},
};
use tidewater_proto::{
    feature_level::{OLDEST, SUPPORTED},
    geometry::SEGMENT_BYTES,
    ids::{MetaId, ServerId},
    meta_client::{CallTimeouts, MetaClient, endpoint},
    rpc,
};
use tokio::time::Instant;

use super::{run_to_completion, upgrade};
use crate::{
    consensus::{Consensus, Failure, Reply},
    leader::witnesses,
    narrative::VolumeNames,
    raft::TypeConfig,
    state::{
        ClusterState,
        apply::restore::awaited,
        command::{Command, InitCluster},
        outcome::{Rejected, UPGRADE_REMEDY},
        rows::RestoreRow,
    },
};

/// Time allowed for a new node to catch up, including a snapshot transfer.
const JOIN_TIMEOUT: Duration = Duration::from_mins(2);
/// Time allowed for live nodes to answer a Raft heartbeat.
const HEARD_WITHIN: Duration = Duration::from_secs(2);
/// Time allowed for a new cluster's first election.
const ELECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for a leadership transfer. Shorter than the client's RPC timeout.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeouts for checking a node's identity during initialisation.
const CHECK: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(1), total: Duration::from_secs(1) };
const EVENTS_DEFAULT: u32 = 1_000;

/// The last log index replicated to node `id`. Known only on the leader.
fn replicated(metrics: &RaftMetrics<TypeConfig>, id: u64) -> Option<u64> {
    metrics.replication.as_ref()?.get(&id)?.as_ref().map(|log_id| log_id.index)
}

pub(super) fn status(consensus: &Consensus) -> rpc::StatusReply {
    let metrics = consensus.metrics();
    let members = metrics.membership_config.membership();
    let voters: BTreeSet<u64> = members.voter_ids().collect();
    let leader = match &*consensus.disk.withdrawal.borrow() {
        Some(withdrawal) => withdrawal.leader.as_ref().map(|leader| leader.id),
        None => metrics.current_leader,
    };
    let cpu_shortage = consensus.peers.links.own_shortage().into();
    let health = Some(rpc::ProcessHealth { cpu_shortage, ..consensus.disk.health() });
    let matched = |id: u64| {
        let own = if id == consensus.id { metrics.last_log_index } else { None };
        replicated(&metrics, id).or(own).unwrap_or_default()
    };
    let nodes = members.nodes().map(|(&id, basic)| rpc::MetaNode {
        id,
        address: basic.addr.clone(),
        voter: voters.contains(&id),
        leader: leader == Some(id),
        matched: matched(id),
    });
    let view = consensus.view();
    let cluster = view.state.cluster();
    rpc::StatusReply {
        cluster: cluster.map_or_else(String::new, |c| c.uuid.clone()),
        segment_bytes: cluster.map_or(0, |c| c.segment_bytes),
        node: consensus.id,
        leader,
        leader_address: leader
            .and_then(|id| members.get_node(&id))
            .map_or_else(String::new, |basic| basic.addr.clone()),
        term: metrics.current_term,
        applied: view.revision().0,
        nodes: nodes.collect(),
        supported_level: SUPPORTED,
        health,
        commit_allowance_ms: consensus.commit_allowance().as_millis() as u64,
        state_hash: format!("{:016x}", view.state.hash()),
        witnesses: view.state.witnesses().collect(),
        default_replicas: view.state.default_replicas().into(),
        feature_level: view.state.feature_level(),
        restore: view.state.restoring().map(|row| restore_status(&view.state, row)),
    }
}

fn restore_status(state: &ClusterState, row: &RestoreRow) -> rpc::RestoreStatus {
    rpc::RestoreStatus {
        servers: row.servers,
        keys_damaged: row.are_keys_damaged(),
        reported: row.reported.keys().map(|server| server.0).collect(),
        awaited: awaited(state, row).into_iter().map(|server| server.0).collect(),
    }
}

/// Finishes a restore without waiting for the listed servers, which are permanently lost.
pub(super) async fn finish_restore(
    consensus: &Consensus,
    request: rpc::FinishRestoreRequest,
) -> Reply<rpc::Empty> {
    let without = request.without.into_iter().map(ServerId).collect();
    consensus.execute(Command::FinishRestore { without }).await
}

/// Initialises the Raft group, unless an earlier attempt did, and then creates the cluster.
pub(super) async fn init_cluster(
    consensus: &Consensus,
    request: rpc::InitClusterRequest,
) -> Reply<rpc::InitClusterReply> {
    let mut voters = BTreeMap::new();
    for voter in &request.nodes {
        if voter.id == 0 || voter.address.is_empty() {
            let reason = "every node needs an address and an id of at least 1";
            return Err(Failure::Invalid { field: "nodes", reason });
        }
        check_address(&voter.address)?;
        voters.insert(voter.id, BasicNode { addr: voter.address.clone() });
    }
    if !voters.contains_key(&consensus.id) || voters.len() != request.nodes.len() {
        let reason = "ids must be distinct and include the node that receives the request";
        return Err(Failure::Invalid { field: "nodes", reason });
    }
    if let Some(cluster) = consensus.view().state.cluster() {
        return Err(Rejected::ClusterExists { uuid: cluster.uuid.clone() }.into());
    }
    // Check every address first, including this node's: correcting one later requires a leader, which a wrong
    // address may prevent.
    let mut level = SUPPORTED;
    for voter in &request.nodes {
        let supported_level = check_new(voter).await?.supported_level;
        consensus.peers.set_level(voter.id, supported_level);
        level = level.min(supported_level);
    }
    match consensus.commit(consensus.raft.initialize(voters)).await? {
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
        Err(error) => return Err(Failure::Raft(error.to_string())),
    }
    wait_for_leader(consensus).await?;
    if let Some(cluster) = consensus.view().state.cluster() {
        return Err(Rejected::ClusterExists { uuid: cluster.uuid.clone() }.into());
    }
    let segment_bytes =
        if request.segment_bytes == 0 { SEGMENT_BYTES } else { request.segment_bytes };
    let uuid = consensus.unique_name();
    let init = InitCluster { uuid: uuid.clone(), segment_bytes, level };
    consensus.propose(Command::InitCluster(init)).await?;
    for voter in &request.nodes {
        witnesses::ask_role(consensus, voter.id).await;
    }
    Ok(rpc::InitClusterReply { cluster: uuid })
}

pub(super) fn check_address(address: &str) -> Reply<()> {
    let invalid = Failure::Invalid { field: "address", reason: "must be HOST:PORT" };
    endpoint(address).map(|_| ()).map_err(|_| invalid)
}

/// Checks that the node at this address has the expected id, belongs to no cluster, and is not too old.
async fn check_new(node: &rpc::MetaNode) -> Reply<rpc::StatusReply> {
    let unfit =
        |why: String| Failure::NoNewNode { id: node.id, address: node.address.clone(), why };
    let client = MetaClient::new(std::slice::from_ref(&node.address));
    let client = client.map_err(|error| unfit(error.to_string()))?;
    let ask = |mut meta: rpc::meta_client::MetaClient<_>| async move {
        meta.status(rpc::StatusRequest {}).await
    };
    let status = client.call(CHECK, ask).await.map_err(|error| unfit(error.to_string()))?;
    if !status.cluster.is_empty() {
        return Err(unfit(format!("it belongs to cluster {}", status.cluster)));
    }
    if status.node != node.id {
        return Err(unfit(format!("it is node {}", status.node)));
    }
    if status.supported_level < OLDEST {
        return Err(unfit(format!("it is older than release 0.4.0: {UPGRADE_REMEDY}")));
    }
    Ok(status)
}

async fn wait_for_leader(consensus: &Consensus) -> Reply<()> {
    let wait = consensus.raft.wait(Some(ELECT_TIMEOUT));
    let id = consensus.id;
    let elected = wait.metrics(
        |metrics| metrics.state.is_leader() || metrics.current_leader.is_some_and(|l| l != id),
        "a leader is elected",
    );
    tokio::select! {
        elected = elected => elected
            .map(|_| ())
            .map_err(|_| Failure::NoQuorum { limit_ms: ELECT_TIMEOUT.as_millis() as u64 }),
        () = consensus.closing.cancelled() => Err(Failure::Stopping),
    }
}

pub(super) async fn add_meta_node(
    consensus: &Arc<Consensus>,
    request: rpc::AddMetaNodeRequest,
) -> Reply<rpc::Empty> {
    let consensus = Arc::clone(consensus);
    run_to_completion(async move { add_node(&consensus, request).await }).await
}

pub(super) async fn remove_meta_node(
    consensus: &Arc<Consensus>,
    request: rpc::RemoveMetaNodeRequest,
) -> Reply<rpc::Empty> {
    let consensus = Arc::clone(consensus);
    run_to_completion(async move { remove_node(&consensus, request).await }).await
}

/// Adds a voter. The node first catches up as a learner, so that the quorum never waits for it.
async fn add_node(consensus: &Consensus, request: rpc::AddMetaNodeRequest) -> Reply<rpc::Empty> {
    let id = request.id;
    add_learner(consensus, request).await?;
    let change = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
    consensus.change_members(JOIN_TIMEOUT, change).await?;
    tracing::info!(node = %MetaId(id), "meta node added");
    Ok(rpc::Empty {})
}

/// Adds a learner, and waits until it has caught up. One with the same id and a different address is replaced.
pub(super) async fn add_learner(
    consensus: &Consensus,
    request: rpc::AddMetaNodeRequest,
) -> Reply<()> {
    if request.id == 0 || request.address.is_empty() {
        let reason = "a node needs an address and an id of at least 1";
        return Err(Failure::Invalid { field: "id", reason });
    }
    check_address(&request.address)?;
    consensus.check_leads()?;
    let members = consensus.members().membership().clone();
    if members.get_node(&request.id).is_some_and(|known| known.addr != request.address) {
        if members.voter_ids().any(|id| id == request.id) {
            return Err(Failure::OtherAddress { id: request.id });
        }
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([request.id]));
        consensus.change_members(JOIN_TIMEOUT, change).await?;
    }
    let level = consensus.view().state.feature_level().max(OLDEST);
    if upgrade::level_of(&request.address).await.is_some_and(|supported| supported < level) {
        let message = format!(
            "meta node {} does not support feature level {level}: {UPGRADE_REMEDY}",
            request.id
        );
        return Err(Rejected::conflict(message).into());
    }
    consensus.forget_removed_peers();
    let basic = BasicNode { addr: request.address };
    let add = || consensus.raft.add_learner(request.id, basic.clone(), false);
    consensus.reconfigure(JOIN_TIMEOUT, add).await?;
    await_caught_up(consensus, request.id).await?;
    witnesses::ask_role(consensus, request.id).await;
    Ok(())
}

/// Waits until node `id` has replicated the current log. With openraft's own wait, a timeout would not show
/// whether the quorum or the new node is missing.
async fn await_caught_up(consensus: &Consensus, id: u64) -> Reply<()> {
    let last = consensus.raft.metrics().borrow_watched().last_log_index;
    let caught_up = move |metrics: &RaftMetrics<TypeConfig>| {
        !metrics.state.is_leader() || replicated(metrics, id) >= last
    };
    let what = "the new node to catch up";
    let limit_ms = JOIN_TIMEOUT.as_millis() as u64;
    let wait = consensus.raft.wait(Some(JOIN_TIMEOUT));
    tokio::select! {
        reached = wait.metrics(caught_up, what) => {
            reached.map_err(|_| Failure::Waiting { what, limit_ms })?;
        }
        () = consensus.closing.cancelled() => return Err(Failure::Stopping),
    }
    consensus.check_leads().map(drop)
}

async fn remove_node(
    consensus: &Consensus,
    request: rpc::RemoveMetaNodeRequest,
) -> Reply<rpc::Empty> {
    consensus.check_leads()?;
    let members = consensus.members().membership().clone();
    if members.get_node(&request.id).is_none() {
        return Err(Failure::NoMember { id: request.id });
    }
    if members.voter_ids().eq([request.id]) {
        return Err(Failure::LastVoter);
    }
    let ids = BTreeSet::from([request.id]);
    let voter = consensus.raft.voter_ids().any(|id| id == request.id);
    let begun = Instant::now();
    while let Some(silent) = missed_without(consensus, request.id, begun).filter(|_| voter) {
        if begun.elapsed() >= HEARD_WITHIN {
            return Err(Failure::NoQuorumLeft { id: request.id, silent });
        }
        tokio::time::sleep(HEARD_WITHIN / 20).await;
    }
    crate::issuer::custody::check_dispensable(consensus, request.id).await?;
    super::join::retire_meta_id(consensus, request.id).await?;
    let change =
        if voter { ChangeMembers::RemoveVoters(ids) } else { ChangeMembers::RemoveNodes(ids) };
    consensus.change_members(JOIN_TIMEOUT, change).await?;
    tracing::info!(node = %MetaId(request.id), "meta node removed");
    Ok(rpc::Empty {})
}

/// Returns an unresponsive voter if removing `leaving` would leave no majority that has responded after
/// `since`. Such a removal could not be undone.
fn missed_without(consensus: &Consensus, leaving: u64, since: Instant) -> Option<u64> {
    let metrics = consensus.metrics();
    let heard = metrics.heartbeat.unwrap_or_default();
    let answers = |id: &u64| {
        let at = heard.get(id).and_then(|at| at.as_ref());
        *id == consensus.id || at.is_some_and(|at| at.elapsed() <= since.elapsed())
    };
    let stay: Vec<u64> = consensus.raft.voter_ids().filter(|id| *id != leaving).collect();
    let (here, silent): (Vec<u64>, Vec<u64>) = stay.into_iter().partition(answers);
    silent.first().copied().filter(|_| here.len() <= silent.len())
}

pub(super) async fn transfer_leader(
    consensus: &Consensus,
    request: rpc::TransferLeaderRequest,
) -> Reply<rpc::Empty> {
    consensus.check_leads()?;
    if !consensus.raft.voter_ids().any(|id| id == request.to) {
        return Err(Failure::Invalid { field: "to", reason: "no such voter" });
    }
    witnesses::record_chosen_leader(consensus, request.to).await?;
    if request.to == consensus.id {
        return Ok(rpc::Empty {});
    }
    let asked = consensus.commit(consensus.raft.trigger().transfer_leader(request.to)).await?;
    asked.map_err(|error| Failure::Raft(error.to_string()))?;
    let what = "the leadership transfer";
    let limit = TRANSFER_TIMEOUT;
    let leads = |metrics: &RaftMetrics<TypeConfig>| metrics.current_leader == Some(request.to);
    let moved = consensus.raft.wait(Some(limit)).metrics(leads, what).await;
    let limit_ms = limit.as_millis() as u64;
    moved.map(|_| rpc::Empty {}).map_err(|_| Failure::Waiting { what, limit_ms })
}

/// Lists events after a revision, oldest first. A page never splits the events of one revision.
pub(super) async fn list_events(
    consensus: &Consensus,
    request: rpc::ListEventsRequest,
) -> Reply<rpc::ListEventsReply> {
    consensus.linearized().await?;
    let limit = if request.limit == 0 { EVENTS_DEFAULT } else { request.limit } as usize;
    let view = consensus.view();
    let names = VolumeNames::new(&view.state);
    let mut events = Vec::new();
    let mut last = 0;
    let after = view.state.events.iter().filter(|(_, e)| e.revision > request.after_revision);
    for (_, row) in after {
        if events.len() >= limit && row.revision != last {
            break;
        }
        last = row.revision;
        events.push(names.event(row));
    }
    Ok(rpc::ListEventsReply { events })
}
