//! The receiving end of [`network`](super::network).

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use openraft::raft::{AppendEntriesRequest, VoteRequest};
use serde::{Serialize, de::DeserializeOwned};
use tidewater_proto::rpc::{RaftBytes, SnapshotPart, raft_server};
use tonic::{Request, Response, Status, Streaming};

use super::{
    Raft, Snapshot, TypeConfig,
    acknowledged::{self, Floors, refusal},
    disk::DiskMonitor,
    messages::AppendReply,
    network::{SnapshotHeader, TO_NODE},
    origin::{Origin, check_release},
    peers::Peers,
    snapshot::{SnapshotData, SnapshotDir, Snapshots},
};
use crate::sync::lock;

/// Handles Raft RPCs from other meta nodes.
pub(crate) struct RaftService {
    pub(crate) node: u64,
    pub(crate) origin: Origin,
    pub(crate) raft: Raft,
    pub(crate) peers: Arc<Peers>,
    /// The data directory.
    pub(crate) dir: PathBuf,
    pub(crate) disk: Arc<DiskMonitor>,
    pub(crate) is_stale: AtomicBool,
    pub(crate) snapshots: Arc<Mutex<Snapshots>>,
}

type Answer = Result<Response<RaftBytes>, Status>;

impl RaftService {
    /// Checks that the message is for this node, and that this node is fit to handle it. Returns the
    /// sender's floors.
    fn check_target<T>(&self, request: &Request<T>) -> Result<Floors, Status> {
        let target = request.metadata().get(TO_NODE).and_then(|to| to.to_str().ok());
        if target.and_then(|to| to.parse().ok()) != Some(self.node) {
            return Err(Status::failed_precondition(format!("this is meta node {}", self.node)));
        }
        self.origin.check(request.metadata())?;
        let floors = acknowledged::floors_of(request.metadata());
        match floors.get(&self.node) {
            Some(&floor) if self.origin.reached() < floor => Err(self.give_up(floor)),
            _ if self.is_stale.load(Ordering::Acquire) => Err(refusal()),
            _ => Ok(floors),
        }
    }

    /// Stops this node for good, because its log lacks the acknowledged entry `floor`.
    fn give_up(&self, floor: u64) -> Status {
        if !self.is_stale.swap(true, Ordering::AcqRel) {
            let found = self.origin.reached();
            tracing::error!(
                acknowledged = floor,
                found,
                "the data directory is empty or an older copy; stopping, because this node may have forgotten a vote"
            );
            if let Err(error) =
                self.disk.run(|| acknowledged::write_marker(&self.dir, floor, found))
            {
                tracing::error!(%error, "cannot mark the data directory as stale");
            }
            let raft = self.raft.clone();
            tokio::spawn(async move { raft.shutdown().await });
        }
        refusal()
    }

    fn decode<T: DeserializeOwned>(&self, request: &Request<RaftBytes>) -> Result<T, Status> {
        self.check_target(request)?;
        parse(&request.get_ref().data)
    }

    fn ballot(&self, request: &Request<RaftBytes>) -> Result<VoteRequest<TypeConfig>, Status> {
        let message: VoteRequest<TypeConfig> = self.decode(request)?;
        let last = message.last_log_id.as_ref().map_or(0, |last| last.index);
        self.origin.check_may_vote(request.metadata(), last)?;
        let candidate = message.vote.leader_id.voted_for;
        // A candidate of an old release lacks the entry that raised the level, so it cannot win. Refuse it early,
        // because its higher terms would depose the leader.
        if let Some(level) = self.peers.level(candidate).filter(|_| self.origin.is_raised()) {
            check_release(candidate, level)?;
        }
        if self.peers.acknowledged.floors().get(&candidate).is_some_and(|&floor| last < floor) {
            return Err(Status::failed_precondition("the candidate has lost acknowledged entries"));
        }
        Ok(message)
    }

    async fn receive(
        &self,
        mut parts: Streaming<SnapshotPart>,
    ) -> Result<(SnapshotHeader, SnapshotData), Status> {
        let missing = || Status::invalid_argument("snapshot ended early");
        let first = parts.message().await?.ok_or_else(missing)?;
        let header: SnapshotHeader = parse(&first.header)?;
        let path = self.disk.run_bulk(|| lock(&self.snapshots).building());
        self.disk.run(|| fs::create_dir(&path)).map_err(|error| failed(&error))?;
        let dir = SnapshotDir::temporary(path);
        let mut received = vec![0_u64; header.files.len()];
        while let Some(part) = parts.message().await? {
            let place = header.files.iter().position(|(name, _)| *name == part.file);
            let place =
                place.ok_or_else(|| Status::invalid_argument("file is not in the header"))?;
            received[place] += part.data.len() as u64;
            self.disk.run(|| append(dir.path(), &part)).map_err(|error| failed(&error))?;
        }
        if !header.files.iter().map(|(_, bytes)| *bytes).eq(received) {
            return Err(missing());
        }
        for (name, _) in &header.files {
            self.disk.run_bulk(|| finish(dir.path(), name)).map_err(|error| failed(&error))?;
        }
        Ok((header, dir))
    }
}

fn append(dir: &Path, part: &SnapshotPart) -> io::Result<()> {
    let plain = Path::new(&part.file).file_name().is_some_and(|name| name == part.file.as_str());
    if !plain {
        return Err(io::ErrorKind::InvalidFilename.into());
    }
    let mut file = fs::File::options().create(true).append(true).open(dir.join(&part.file))?;
    file.write_all(&part.data)
}

/// Syncs a received file. Empty files have no parts, so they are created here.
fn finish(dir: &Path, name: &str) -> io::Result<()> {
    append(dir, &SnapshotPart { file: name.to_owned(), ..SnapshotPart::default() })?;
    fs::File::open(dir.join(name))?.sync_all()
}

fn parse<T: DeserializeOwned>(data: &[u8]) -> Result<T, Status> {
    serde_json::from_slice(data).map_err(|error| Status::invalid_argument(error.to_string()))
}

fn failed(error: &dyn std::error::Error) -> Status {
    Status::unavailable(error.to_string())
}

fn answer<T: Serialize>(value: &T) -> Answer {
    let data = serde_json::to_vec(value).map_err(|error| failed(&error))?;
    Ok(Response::new(RaftBytes { data: data.into() }))
}

#[tonic::async_trait]
impl raft_server::Raft for RaftService {
    async fn append(&self, request: Request<RaftBytes>) -> Answer {
        let floors = self.check_target(&request)?;
        let message: AppendEntriesRequest<TypeConfig> = parse(&request.get_ref().data)?;
        self.peers.links.led_by(message.vote.leader_id.voted_for);
        // A log restored from an older copy can reach the floor, but end in entries that were never committed.
        let previous = message.prev_log_id.map(|log_id| log_id.index);
        let floor = floors.get(&self.node).filter(|&&floor| previous.is_some_and(|p| p <= floor));
        let result = self.raft.append_entries(message).await.map_err(|error| failed(&error))?;
        let response = AppendReply::from(result);
        if let Some(&floor) = floor.filter(|_| response == AppendReply::Conflict) {
            return Err(self.give_up(floor));
        }
        self.peers.acknowledged.merge(&floors);
        let mut reply = answer(&response)?;
        self.peers.links.sign(reply.metadata_mut());
        Ok(reply)
    }

    async fn vote(&self, request: Request<RaftBytes>) -> Answer {
        let message = self.ballot(&request)?;
        answer(&self.raft.vote(message).await.map_err(|error| failed(&error))?)
    }

    async fn pre_vote(&self, request: Request<RaftBytes>) -> Answer {
        let message = self.ballot(&request)?;
        if self.peers.links.opposes(message.vote.leader_id.voted_for) {
            return Err(Status::failed_precondition("this node cannot dial the candidate"));
        }
        if self.peers.timing.awaits_election() {
            return Err(Status::failed_precondition("an earlier election may still succeed"));
        }
        answer(&self.raft.pre_vote(message).await.map_err(|error| failed(&error))?)
    }

    async fn transfer_leader(&self, request: Request<RaftBytes>) -> Answer {
        let message = self.decode(&request)?;
        answer(&self.raft.handle_transfer_leader(message).await.map_err(|error| failed(&error))?)
    }

    async fn snapshot(&self, request: Request<Streaming<SnapshotPart>>) -> Answer {
        self.check_target(&request)?;
        let (header, data) = self.receive(request.into_inner()).await?;
        self.origin.logged.reached(header.meta.last_log_id.map_or(0, |log_id| log_id.index));
        let snapshot = Snapshot { meta: header.meta, snapshot: data };
        let installed = self.raft.install_full_snapshot(header.vote, snapshot).await;
        answer(&installed.map_err(|error| failed(&error))?)
    }
}
