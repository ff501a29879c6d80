//! openraft's messages to other meta nodes, as JSON over gRPC.

use std::{future::Future, io, sync::Arc, time::Duration};

use futures::FutureExt;
use openraft::{
    BasicNode, EntryPayload, OptionalSend, RaftNetworkFactory,
    entry::RaftEntry,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable},
    network::{RPCOption, RPCTypes, v2::RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tidewater_proto::{
    meta_client::MetaError,
    reason::Reason,
    rpc::{RaftBytes, SnapshotPart},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Request, Response, Status,
    metadata::{Ascii, MetadataValue},
};

use super::{
    Entry, Snapshot, SnapshotMeta, TypeConfig, Vote,
    acknowledged::refusal,
    disk::DiskMonitor,
    messages::{AppendReply, Ballot},
    origin::{Origin, check_release},
    peers::{Client, Peers, connect},
    snapshot::SnapshotData,
};
use crate::state::command::Command;

/// Metadata key for the target node id, so that another node at a reused address rejects the message.
pub(crate) const TO_NODE: &str = "tidewater-to";
/// Largest message between meta nodes.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;
const PART_BYTES: usize = 1 << 20;
/// Parts of a snapshot read ahead of the network.
const PARTS_AHEAD: usize = 4;

/// First part of a snapshot.
#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotHeader {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    /// Name and size of each file, in the order sent.
    pub(crate) files: Vec<(String, u64)>,
}

/// Connects to nodes.
#[derive(Clone)]
pub(crate) struct Factory {
    pub(crate) from: u64,
    pub(crate) origin: Origin,
    pub(crate) peers: Arc<Peers>,
    pub(crate) disk: Arc<DiskMonitor>,
    /// The limit of a request that may wait for the peer's disk. openraft suggests one heartbeat interval or election
    /// timeout, which a slow disk or network exceeds.
    pub(crate) sync_timeout: Duration,
    /// The limit of a request without entries. openraft sends no heartbeat while the previous one is outstanding.
    pub(crate) heartbeat_timeout: Duration,
}

/// The connection to one node.
pub(crate) struct Connection {
    local: Factory,
    target: u64,
    to: MetadataValue<Ascii>,
    /// The target's address in the membership.
    listed: String,
    /// The address in use and its client.
    client: (String, Option<Client>),
}

impl RaftNetworkFactory<TypeConfig> for Factory {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Connection {
        let to = MetadataValue::from(target);
        let listed = node.addr.clone();
        Connection { local: self.clone(), target, to, listed, client: Default::default() }
    }
}

fn unreachable(error: &Status) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(error))
}

fn malformed(error: &(impl std::error::Error + 'static)) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(error))
}

fn bad_address() -> RPCError<TypeConfig> {
    unreachable(&Status::invalid_argument("invalid meta node address"))
}

fn raises_level(entry: &Entry) -> bool {
    let EntryPayload::Normal(proposal) = &entry.payload else { return false };
    matches!(proposal.command.unattributed(), Command::RaiseFeatureLevel { .. })
}

impl Connection {
    /// Fails unless the target runs release 0.4.0 or later. An older node would ignore the fields that it does not know,
    /// and keep a diverged state after its upgrade. The target is asked only if it has never answered this process.
    async fn check_target_release(&self, limit: Duration) -> Result<(), RPCError<TypeConfig>> {
        let peers = &self.local.peers;
        let level = match peers.level(self.target) {
            Some(level) => Some(level),
            None => peers.ask_level(self.target, &self.listed, limit).await,
        };
        let level = level.ok_or_else(|| Status::unavailable("the meta node does not answer"));
        level.and_then(|level| check_release(self.target, level)).map_err(|why| unreachable(&why))
    }

    fn client(&mut self) -> Result<Client, RPCError<TypeConfig>> {
        let address = self.local.peers.address(self.target, &self.listed);
        if self.client.0 != address {
            self.client = (address.clone(), connect(&address));
        }
        self.client.1.clone().ok_or_else(bad_address)
    }

    fn ballot_client(&self) -> Result<Client, RPCError<TypeConfig>> {
        self.local.peers.ballot_client(self.target, &self.listed).ok_or_else(bad_address)
    }

    /// Wraps a message with the target node id, the sender's cluster id and the known floors.
    fn address<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(TO_NODE, self.to.clone());
        self.local.origin.sign(request.metadata_mut());
        self.local.peers.acknowledged.sign(request.metadata_mut());
        request
    }

    fn timeout(&self, action: RPCTypes, after: Duration) -> Timeout<TypeConfig> {
        Timeout { action, id: self.local.from, target: self.target, timeout: after }
    }

    /// Performs one RPC within `limit`.
    async fn call<Q, A, F>(
        &self,
        action: RPCTypes,
        limit: Duration,
        message: &Q,
        send: impl FnOnce(Request<RaftBytes>) -> F,
    ) -> Result<A, RPCError<TypeConfig>>
    where
        Q: Serialize,
        A: DeserializeOwned,
        F: Future<Output = Result<Response<RaftBytes>, Status>>,
    {
        // A node whose disk hangs sends nothing, so that the others elect a new leader. A leadership transfer would
        // need the Raft core, which may be blocked.
        if self.local.disk.withdrawal.borrow().is_some() {
            return Err(unreachable(&Status::unavailable("the disk of this meta node hangs")));
        }
        let data = serde_json::to_vec(message).map_err(|error| malformed(&error))?;
        let request = self.address(RaftBytes { data: data.into() });
        let answer = tokio::time::timeout(limit, send(request)).await;
        let answer = answer.map_err(|_| RPCError::Timeout(self.timeout(action, limit)))?;
        let response = answer.map_err(|status| {
            if MetaError::from(&status).reason == Reason::LostEntries {
                self.local.peers.acknowledged.mark_stale(self.target);
            }
            unreachable(&status)
        })?;
        if action == RPCTypes::AppendEntries {
            self.local.peers.links.followed_by(self.target, response.metadata());
        }
        serde_json::from_slice(&response.into_inner().data).map_err(|error| malformed(&error))
    }
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.client()?;
        let Factory { peers, sync_timeout, heartbeat_timeout, .. } = &self.local;
        let limit = if rpc.entries.is_empty() { heartbeat_timeout } else { sync_timeout };
        if self.local.origin.is_raised() || rpc.entries.iter().any(raises_level) {
            self.check_target_release(*limit).await?;
        }
        let known = &peers.acknowledged;
        let term = rpc.vote.leader_id.term;
        if let Some(commit) = rpc.leader_commit {
            known.committed(term, commit.index);
        }
        let previous = rpc.prev_log_id;
        // Check this before sending, because later acknowledgements on another connection may overtake this request's reply.
        let must_match = previous.is_some_and(|id| known.has_matched(self.target, term, id.index));
        let send = |request| async move { client.append(request).await };
        match self.call(RPCTypes::AppendEntries, *limit, &rpc, send).await? {
            AppendReply::Success => {
                let last = rpc.entries.last().map(RaftEntry::log_id).or(previous);
                if let Some(last) = last {
                    known.matched(self.target, term, last.index);
                }
                Ok(Ok(last))
            }
            // openraft cannot handle a follower whose log has shrunk: it never replicates to it again.
            AppendReply::Conflict if must_match => {
                known.mark_stale(self.target);
                Err(unreachable(&refusal()))
            }
            AppendReply::Conflict => {
                let impossible =
                    || malformed(&Status::internal("conflict at the start of the log"));
                Ok(Err(AppendError::Conflict {
                    log_id: previous.ok_or_else(impossible)?,
                    hint: None,
                }))
            }
            AppendReply::HigherVote(vote) => Ok(Err(AppendError::HigherVote(vote))),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.ballot_client()?;
        let send = |request| async move { client.vote(request).await };
        self.call(RPCTypes::Vote, self.local.sync_timeout, &Ballot::from(rpc), send).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.ballot_client()?;
        let send = |request| async move { client.pre_vote(request).await };
        self.call(RPCTypes::Vote, self.local.sync_timeout, &Ballot::from(rpc), send).await
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.client()?;
        let send = |request| async move { client.transfer_leader(request).await };
        self.call(RPCTypes::TransferLeader, self.local.sync_timeout, &rpc, send).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut client = self.client().map_err(StreamingError::from)?;
        if self.local.origin.is_raised() {
            let checked = self.check_target_release(self.local.sync_timeout).await;
            checked.map_err(StreamingError::from)?;
        }
        let (parts, queue) = mpsc::channel(PARTS_AHEAD);
        let disk = Arc::clone(&self.local.disk);
        let reader =
            tokio::task::spawn_blocking(move || read_parts(&disk, vote, &snapshot, &parts));
        let request = self.address(ReceiverStream::new(queue));
        let limit = option.hard_ttl();
        let answer = tokio::select! {
            answer = tokio::time::timeout(limit, client.snapshot(request)) => answer,
            closed = cancel => return Err(StreamingError::Closed(closed)),
        };
        // A read error is more informative than the broken stream that it causes.
        if let Some(Ok(Err(error))) = reader.now_or_never() {
            return Err(StreamingError::Network(NetworkError::new(&error)));
        }
        let response = answer
            .map_err(|_| StreamingError::Timeout(self.timeout(RPCTypes::InstallSnapshot, limit)))?
            .map_err(|status| StreamingError::from(unreachable(&status)))?;
        serde_json::from_slice(&response.into_inner().data)
            .map_err(|error| StreamingError::from(malformed(&error)))
    }
}

fn read_parts(
    disk: &DiskMonitor,
    vote: Vote,
    snapshot: &Snapshot,
    parts: &mpsc::Sender<SnapshotPart>,
) -> io::Result<()> {
    let dir = Arc::clone(&snapshot.snapshot);
    let files = disk.run(|| dir.files())?;
    let names: Vec<_> = files.iter().map(|(name, _)| name.clone()).collect();
    let header = serde_json::to_vec(&SnapshotHeader { vote, meta: snapshot.meta.clone(), files })?;
    let closed = |_| io::Error::from(io::ErrorKind::BrokenPipe);
    let first = SnapshotPart { header: header.into(), ..SnapshotPart::default() };
    parts.blocking_send(first).map_err(closed)?;
    for name in names {
        let content = disk.run_bulk(|| std::fs::read(dir.path().join(&name)))?;
        let content = bytes::Bytes::from(content);
        for start in (0..content.len()).step_by(PART_BYTES) {
            let data = content.slice(start..content.len().min(start + PART_BYTES));
            let part = SnapshotPart { header: bytes::Bytes::new(), file: name.clone(), data };
            parts.blocking_send(part).map_err(closed)?;
        }
    }
    Ok(())
}
