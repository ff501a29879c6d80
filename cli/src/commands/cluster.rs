//! `tidewater cluster`: the Raft group of meta nodes.

use std::path::PathBuf;

use clap::Subcommand;
use serde::Serialize;
use tidewater_base::status_of;
use tidewater_client::Cluster;
use tidewater_proto::{
    geometry::{CHUNK_BYTES, SEGMENT_BYTES},
    rpc,
};

use super::{
    HostNames, MetaArg, ServerArg, maintenance,
    repeat::{Comparison, RepeatFlag},
    upgrade,
};
use crate::{
    commands::Context,
    failure::{Code, Failure},
    output::{item, or_dash},
    units::ByteSize,
};

/// A node as `ID=HOST:PORT`.
#[derive(Clone, Debug)]
pub(crate) struct NodeArg {
    id: u64,
    address: String,
}

impl std::str::FromStr for NodeArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const FORM: &str = "expected ID=HOST:PORT, such as 1=10.0.0.1:7400";
        let (id, address) = text.split_once('=').ok_or(FORM)?;
        let id = id.trim_start_matches('m').parse().map_err(|_| FORM)?;
        if id == 0 || !address.contains(':') {
            return Err(FORM);
        }
        Ok(Self { id, address: address.to_owned() })
    }
}

/// Parses a default number of replicas. In the request, 0 stands for `auto`.
fn parse_replicas(text: &str) -> Result<u32, &'static str> {
    if text.eq_ignore_ascii_case("auto") {
        return Ok(0);
    }
    text.parse().ok().filter(|count| (1..=5).contains(count)).ok_or("expected 1 to 5, or auto")
}

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Initialise a cluster from newly started meta nodes
    Init {
        /// Voting member as ID=HOST:PORT (repeatable)
        #[arg(long = "node", required = true)]
        nodes: Vec<NodeArg>,
        /// Segment size; cannot be changed later
        #[arg(long, default_value = "1GiB")]
        segment_size: ByteSize,
        #[command(flatten)]
        repeat: RepeatFlag,
    },
    /// Show the cluster's identity, leader and progress
    Info,
    /// Change the cluster's defaults; existing volumes stay as they are
    Set {
        /// Replicas of new volumes; auto is 2 with a witness and fewer than three storage hosts, and otherwise 3
        #[arg(long, visible_alias = "replicas", value_name = "N|auto", value_parser = parse_replicas)]
        default_replicas: u32,
    },
    /// Check and finalize a rolling upgrade
    #[command(subcommand)]
    Upgrade(upgrade::Verb),
    /// List the meta nodes
    Members,
    /// Add a meta node as a learner, then promote it to voter
    AddMember {
        /// New member as ID=HOST:PORT
        node: NodeArg,
    },
    /// Remove a meta node from the cluster
    RemoveMember {
        /// Host name, or meta node id such as m2
        id: MetaArg,
    },
    /// Record the new addresses of meta nodes that have moved; works without a leader
    SetAddresses {
        /// A running member and its new address, as ID=HOST:PORT; its host's name can stand for ID (repeatable)
        #[arg(long = "node", required = true)]
        nodes: Vec<maintenance::MovedNode>,
    },
    /// Save the current metadata to a file, for `meta restore`; it contains no volume data
    Backup {
        /// File to create
        file: PathBuf,
    },
    /// Finish a restore without permanently lost chunkservers or key slots
    FinishRestore {
        /// Lost host or chunkserver, which must stay offline; data stored only there is lost (repeatable)
        #[arg(long = "without", required_unless_present = "without_keys")]
        without: Vec<ServerArg>,
        /// Accept that no chunkserver has intact key slots; encrypted volumes may appear as plain ones
        #[arg(long)]
        without_keys: bool,
    },
    /// Transfer leadership to another meta node; a witness takes it back after an hour
    TransferLeader {
        /// Host name or id of the node that should lead
        to: MetaArg,
    },
}

pub(crate) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Init { nodes, segment_size, repeat } => {
            init(context, &nodes, segment_size.0, repeat).await
        }
        Verb::Upgrade(verb) => upgrade::run(context, verb).await,
        Verb::Info => {
            let status = status(context).await?;
            context.output.one(&Info::from(&status))
        }
        Verb::Set { default_replicas: replicas } => {
            context.cluster.set_default_replicas(rpc::DefaultReplicas { replicas }).await?;
            context.output.done()
        }
        Verb::Members => {
            let status = status(context).await?;
            let names = HostNames::known_to(&context.cluster).await;
            let members: Vec<_> =
                status.nodes.iter().map(|node| MemberView::new(node, &names)).collect();
            context.output.list(&members)
        }
        Verb::AddMember { node } => {
            let members = status(context).await?.nodes;
            let was_voter = members.iter().any(|member| member.id == node.id && member.voter);
            let request = rpc::AddMetaNodeRequest { id: node.id, address: node.address };
            context.cluster.add_meta_node(request).await?;
            context.output.done_with(!was_voter)
        }
        Verb::RemoveMember { id } => {
            let id = id.resolve(context).await?;
            context.confirm(&format!("Remove meta node {id} from the cluster?"))?;
            let request = rpc::RemoveMetaNodeRequest { id };
            context.cluster.remove_meta_node(request).await?;
            context.output.done()
        }
        Verb::SetAddresses { nodes } => maintenance::set_addresses(context, nodes).await,
        Verb::Backup { file } => maintenance::back_up(context, &file).await,
        Verb::FinishRestore { without, without_keys } => {
            finish_restore(context, without, without_keys).await
        }
        Verb::TransferLeader { to } => {
            let request = rpc::TransferLeaderRequest { to: to.resolve(context).await? };
            context.cluster.transfer_leader(request).await?;
            context.output.done()
        }
    }
}

async fn init(
    context: &Context,
    nodes: &[NodeArg],
    segment_bytes: u64,
    repeat: RepeatFlag,
) -> Result<(), Failure> {
    if segment_bytes == 0
        || !segment_bytes.is_multiple_of(CHUNK_BYTES)
        || segment_bytes > SEGMENT_BYTES
    {
        return Err(Failure::new(
            Code::Usage,
            format!("invalid segment size {}", ByteSize(segment_bytes)),
        )
        .hint("the size must be a multiple of 1MiB, at most 1GiB"));
    }
    let nodes = nodes.iter().map(|n| rpc::MetaNode {
        id: n.id,
        address: n.address.clone(),
        voter: true,
        leader: false,
        matched: 0,
    });
    let request = rpc::InitClusterRequest { nodes: nodes.collect(), segment_bytes };
    // If the node is still starting, do not fall back to the remembered members of a cluster that once had its address.
    let node = Cluster::builder().endpoints(context.cluster.endpoints()).single_node();
    let node = node.timeout(context.timeout).build()?;
    let find = async || initialised(&node, &request).await;
    let create = async || Ok(node.init_cluster(request.clone()).await?.cluster);
    let cluster = repeat.ensure(find, create).await?;
    context.output.one(&cluster.map(|cluster| InitView { cluster, segment_bytes }))
}

/// Returns the id of the node's cluster, if it has one. Members that were added later are no difference.
async fn initialised(
    node: &Cluster,
    request: &rpc::InitClusterRequest,
) -> Result<Option<String>, Failure> {
    let status = node.status(rpc::StatusRequest {}).await?;
    if status.cluster.is_empty() {
        return Ok(None);
    }
    let mut comparison = Comparison::default();
    let sizes = [status.segment_bytes, request.segment_bytes].map(ByteSize);
    comparison.require("--segment-size", &sizes[0], &sizes[1]);
    for rpc::MetaNode { id, address, .. } in &request.nodes {
        let found = status.nodes.iter().find(|member| member.id == *id).map(|own| &own.address);
        comparison.require_optional(&format!("the address of node {id}"), found, Some(address));
    }
    comparison.finish(&format!("cluster {}", status.cluster))?;
    Ok(Some(status.cluster))
}

/// Fetches the leader's status. Falls back to another node, which may be stale or no longer a member.
pub(crate) async fn status(context: &Context) -> Result<rpc::StatusReply, Failure> {
    let mut status = context.cluster.status(rpc::StatusRequest {}).await?;
    // A non-member knows no leader, so try the other endpoints.
    for endpoint in &context.cluster.known_endpoints() {
        if status.leader.is_some() {
            break;
        }
        if let Ok(other) = status_of(endpoint).await
            && other.leader.is_some()
            && (other.cluster == status.cluster || context.cluster.endpoints().contains(endpoint))
        {
            status = other;
        }
    }
    if status.leader_address.is_empty() || status.leader == Some(status.node) {
        return Ok(status);
    }
    // A removed node may report a leader address that now belongs to another cluster.
    let leader = status_of(&status.leader_address).await.ok();
    let is_same =
        |leader: &rpc::StatusReply| status.cluster.is_empty() || leader.cluster == status.cluster;
    Ok(leader.filter(is_same).unwrap_or(status))
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct InitView {
    cluster: String,
    segment_bytes: u64,
}

item! {
    "Cluster" for InitView, |self, sizes|
    name: self.cluster;
    "CLUSTER" => self.cluster,
    "SEGMENT" => sizes.show(self.segment_bytes),
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Info {
    cluster: String,
    segment_bytes: u64,
    leader: Option<u64>,
    leader_address: String,
    term: u64,
    applied: u64,
    members: usize,
    state_hash: String,
    default_replicas: u32,
    /// Set while the cluster, restored from a backup, waits for its chunkservers.
    restore: Option<Restore>,
}

async fn finish_restore(
    context: &Context,
    without: Vec<ServerArg>,
    without_keys: bool,
) -> Result<(), Failure> {
    let restore = context.cluster.status(rpc::StatusRequest {}).await?.restore;
    if !without_keys && restore.is_some_and(|restore| restore.keys_damaged) {
        let message = "cannot finish the restore: no chunkserver has an intact key-slots.json";
        return Err(Failure::new(Code::Conflict, message)
            .hint("restart a server with an intact file, or accept the loss with --without-keys"));
    }
    let without = ServerArg::resolve_all(context, &without).await?;
    let mut names: Vec<_> = without.iter().map(|id| format!("s{id}")).collect();
    names.extend(without_keys.then(|| "the damaged key slots".to_owned()));
    context.confirm(&format!(
        "Finish the restore without {}? Data stored only there will be lost.",
        names.join(", ")
    ))?;
    context.cluster.finish_restore(rpc::FinishRestoreRequest { without }).await?;
    context.output.done()
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Restore {
    servers: u32,
    reported: Vec<u64>,
    awaited: Vec<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    keys_damaged: bool,
}

impl Restore {
    fn text(&self) -> String {
        let awaited: Vec<_> = self.awaited.iter().map(|id| format!("s{id}")).collect();
        let waits = if awaited.is_empty() {
            String::new()
        } else {
            format!(", waiting for {}", awaited.join(" "))
        };
        let keys = if self.keys_damaged { ", key slots damaged" } else { "" };
        format!("{} of {}{waits}{keys}", self.reported.len(), self.servers)
    }
}

impl From<&rpc::StatusReply> for Info {
    fn from(s: &rpc::StatusReply) -> Self {
        Self {
            cluster: s.cluster.clone(),
            segment_bytes: s.segment_bytes,
            leader: s.leader,
            leader_address: s.leader_address.clone(),
            term: s.term,
            applied: s.applied,
            members: s.nodes.len(),
            state_hash: s.state_hash.clone(),
            default_replicas: s.default_replicas,
            restore: s.restore.clone().map(|r| {
                let rpc::RestoreStatus { servers, reported, awaited, keys_damaged } = r;
                Restore { servers, reported, awaited, keys_damaged }
            }),
        }
    }
}

item! {
    "Cluster" for Info, |self, sizes|
    name: self.cluster;
    "CLUSTER" => self.cluster,
    "SEGMENT" => sizes.show(self.segment_bytes),
    "LEADER" => self.leader.map_or_else(|| "none".to_owned(), |id| format!("m{id}")),
    "ADDRESS" => self.leader_address,
    "TERM" => self.term,
    "APPLIED" => self.applied,
    "MEMBERS" => self.members,
    "STATE-HASH" => self.state_hash,
    "RESTORE" => self.restore.as_ref().map_or_else(|| "none".to_owned(), Restore::text),
    "REPLICAS" => self.default_replicas,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MemberView {
    id: u64,
    address: String,
    voter: bool,
    leader: bool,
    matched: u64,
    /// Empty if unknown.
    host: String,
}

impl MemberView {
    fn new(n: &rpc::MetaNode, names: &HostNames) -> Self {
        let rpc::MetaNode { id, address, voter, leader, matched } = n.clone();
        let host = names.host_of(&format!("m{id}")).unwrap_or_default().to_owned();
        Self { id, address, voter, leader, matched, host }
    }
}

item! {
    "Member" for MemberView, |self, _|
    name: self.id;
    "ID" => format!("m{}", self.id),
    "ADDRESS" => self.address,
    "ROLE" => match (self.leader, self.voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) => "learner",
    },
    // Only the leader tracks replication progress.
    "MATCHED" => if self.matched == 0 { "-".to_owned() } else { self.matched.to_string() },
    "HOST" => or_dash(Some(&self.host)),
}
