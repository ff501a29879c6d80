//! Serves partly inherited chunks to clients that predate feature level 4.
//!
//! Such a client reads a range either from the clone or from its parent. The shard therefore reads the inherited
//! blocks from the ancestors on its behalf, under its attachment, and replies with the complete data.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    error::Error,
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use tidewater_proto::{
    entry::Payload,
    frame::Frame,
    geometry::Extent,
    header::VERSION,
    ids::{OpId, SegmentId, SessionId, Token, VolumeId},
    inherited::{BlockSet, copy_blocks},
    link::{self, FrameReader, FrameSender, LinkError},
    meta_client::{CallTimeouts, MetaClient, RESPONSE_BYTES_MAX},
    peer::{Action, Refusal, Reply, Request},
    record::{Route, SegmentRecord, ServerAddress},
    rpc::{self, attachments_client::AttachmentsClient},
    snapshot::{Origin, UNPLACED, id_at},
    tls, transport,
};
use tokio::{sync::Semaphore, task::spawn_local, time::timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{Outlet, Shard};

/// Reads of one client that are completed at a time. Each has its own connection to an ancestor's primary.
const READS_MAX: usize = 8;
/// The least that a read counts towards the limit on a client's queued replies (INV-BOUND).
const READ_BYTES_MIN: usize = 64 << 10;
const TIMEOUT: Duration = Duration::from_secs(5);
const CALL: CallTimeouts = CallTimeouts { per_try: Duration::from_secs(2), total: TIMEOUT };

type Failure = Box<dyn Error>;

/// A client's read of a clone's segment.
#[derive(Clone, Copy)]
struct Read {
    session: SessionId,
    parent: VolumeId,
    segment: u32,
    extent: Extent,
}

struct Connection {
    reader: FrameReader,
    sender: FrameSender,
    _writing: AbortOnDropHandle<Result<(), LinkError>>,
}

/// What one client's connection has learned about the ancestors. Any failure discards it.
#[derive(Default)]
struct Known {
    meta: Option<Rc<MetaClient>>,
    ancestors: BTreeMap<VolumeId, Rc<rpc::AttachReply>>,
    idle: BTreeMap<(SocketAddr, VolumeId), Vec<Connection>>,
}

struct Ancestors {
    cluster: String,
    meta: Arc<[String]>,
    client: rpc::HelloClient,
    known: RefCell<Known>,
    turns: Semaphore,
    held_bytes: Cell<usize>,
}

/// The connection to a client that has not announced `block_maps`.
pub(super) struct ReleasedClient {
    sender: FrameSender,
    /// The unanswered reads of clones, by request id.
    reads: RefCell<BTreeMap<u64, Read>>,
    ancestors: Rc<Ancestors>,
}

impl ReleasedClient {
    pub(super) fn new(
        shard: &Shard,
        meta: Arc<[String]>,
        client: rpc::HelloClient,
        sender: FrameSender,
    ) -> Self {
        let cluster = shard.local.cluster.clone();
        let turns = Semaphore::new(READS_MAX);
        let (known, held_bytes) = Default::default();
        let ancestors = Rc::new(Ancestors { cluster, meta, client, known, turns, held_bytes });
        Self { sender, reads: RefCell::default(), ancestors }
    }

    /// Must see each of the client's frames before the shard does.
    pub(super) fn observe(&self, shard: &Shard, frame: &Frame) {
        if let Frame::Request { id, request: Request { segment, op, action, .. } } = frame
            && let &(Action::Read { extent } | Action::ReadSnapshot { extent, .. }) = action
            && let Some(record) = shard.replicas.records.get(segment)
            && let Origin::Clone { volume: parent, .. } = record.snapshots.origin
        {
            let read = Read { session: op.session, parent, segment: segment.index, extent };
            self.reads.borrow_mut().insert(*id, read);
        }
    }
}

impl Outlet for ReleasedClient {
    fn send(&self, frame: &Frame) {
        let &Frame::Reply { id, ref reply } = frame else { return self.sender.send(frame) };
        let read = self.reads.borrow_mut().remove(&id);
        let Reply::PartlyInherited(partial) = reply else { return self.sender.send(frame) };
        let busy = Reply::Refused(Refusal::Busy);
        let Some(read) = read else { return self.sender.send(&Frame::Reply { id, reply: busy }) };
        let ancestors = Rc::clone(&self.ancestors);
        let sender = self.sender.clone();
        let (inherited, own) = (**partial).clone();
        let bytes = own.data.len().max(READ_BYTES_MIN);
        ancestors.held_bytes.update(|held| held + bytes);
        spawn_local(async move {
            let _turn = ancestors.turns.acquire().await;
            if !sender.is_closed() {
                let reply = timeout(TIMEOUT, ancestors.complete(read, inherited, &own)).await;
                let reply = reply.map_err(Failure::from).flatten().unwrap_or_else(|error| {
                    tracing::debug!(%error, "cannot read the ancestors of a clone");
                    ancestors.known.take();
                    busy
                });
                sender.send(&Frame::Reply { id, reply });
            }
            ancestors.held_bytes.update(|held| held - bytes);
        });
    }

    fn queued_bytes(&self) -> usize {
        self.sender.queued_bytes() + self.ancestors.held_bytes.get()
    }

    fn sent_bytes(&self) -> u64 {
        self.sender.sent_bytes()
    }

    fn close(&self) {
        self.sender.close();
    }
}

impl Ancestors {
    /// Fills the `missing` blocks of `own`, each from the nearest ancestor that has it.
    async fn complete(
        &self,
        read: Read,
        mut missing: BlockSet,
        own: &Payload,
    ) -> Result<Reply, Failure> {
        let mut data = own.data.to_vec();
        let mut next = Some(read.parent);
        while let Some(volume) = next.filter(|_| !missing.is_empty()) {
            let ancestor = self.describe(read.session, volume).await?;
            next = ancestor.parent.as_ref().map(|parent| VolumeId(parent.volume_id));
            let (inherited, found) = match self.read(&ancestor, volume, read).await? {
                Reply::Data(found) => (BlockSet::NONE, found),
                Reply::PartlyInherited(partial) => *partial,
                Reply::Inherited => continue,
                corrupt @ Reply::Refused(Refusal::Corrupt) => return Ok(corrupt),
                reply => return Err(format!("the reply was {reply:?}").into()),
            };
            if found.data.len() != data.len() || found.verify(read.extent).is_err() {
                return Err("the data does not match its checksums".into());
            }
            copy_blocks(read.extent, missing - inherited, &found.data, &mut data);
            missing = missing & inherited;
        }
        copy_blocks(read.extent, missing, &vec![0; data.len()], &mut data);
        Ok(Reply::Data(Payload::new(read.extent, data.into())))
    }

    async fn describe(
        &self,
        session: SessionId,
        volume: VolumeId,
    ) -> Result<Rc<rpc::AttachReply>, Failure> {
        if let Some(known) = self.known.borrow().ancestors.get(&volume) {
            return Ok(Rc::clone(known));
        }
        let meta = self.known.borrow().meta.clone();
        let meta = meta.map_or_else(|| MetaClient::for_cluster(&self.meta).map(Rc::new), Ok)?;
        self.known.borrow_mut().meta = Some(Rc::clone(&meta));
        let request = rpc::AncestorRequest { session: session.0, volume: volume.0 };
        let call = |channel| async move {
            let client = AttachmentsClient::new(channel);
            client.max_decoding_message_size(RESPONSE_BYTES_MAX).open_ancestor(request).await
        };
        let ancestor = Rc::new(meta.call_service(CALL, call).await?);
        self.known.borrow_mut().ancestors.insert(volume, Rc::clone(&ancestor));
        Ok(ancestor)
    }

    async fn read(
        &self,
        ancestor: &rpc::AttachReply,
        volume: VolumeId,
        Read { segment: index, extent, .. }: Read,
    ) -> Result<Reply, Failure> {
        let snapshot = id_at(Some(ancestor.snapshot.as_ref().ok_or("no snapshot")?), index);
        if snapshot == UNPLACED {
            return Ok(Reply::Inherited);
        }
        let at = ancestor.segments.binary_search_by_key(&index, |segment| segment.index);
        let record = &ancestor.segments[at.map_err(|_| "no such segment")?];
        let Route { epoch, primary, .. } = Route::from(&SegmentRecord::try_from(record)?);
        let server = ancestor.servers.iter().find(|address| address.server == primary.0);
        let shards = ServerAddress::try_from(server.ok_or("no such server")?)?.shards;
        let segment = SegmentId { volume, index };
        let key = (shards[segment.shard(shards.len())], volume);
        let idle = self.known.borrow_mut().idle.get_mut(&key).and_then(Vec::pop);
        let mut connection = match idle {
            Some(connection) => connection,
            None => self.connect(key).await?,
        };
        let token = Token(ancestor.attachment.as_ref().ok_or("no attachment")?.token);
        let op = OpId::INTERNAL;
        let action = Action::ReadSnapshot { snapshot, extent };
        let request = Request { segment, epoch, token, op, lowest_open: 0, action };
        connection.sender.send(&Frame::Request { id: 1, request });
        let Some(Frame::Reply { id: 1, reply }) = connection.reader.next().await? else {
            return Err("the connection was closed".into());
        };
        self.known.borrow_mut().idle.entry(key).or_default().push(connection);
        Ok(reply)
    }

    async fn connect(
        &self,
        (address, volume): (SocketAddr, VolumeId),
    ) -> Result<Connection, Failure> {
        let (input, output) = transport::connect(address, tls::current()?.as_ref()).await?;
        let (mut reader, sender, writer) = link::over(input, output);
        let writing = AbortOnDropHandle::new(spawn_local(writer.run()));
        // Use a new session id, because a shard replaces a session's connection when that session connects again.
        let session = uuid::Uuid::new_v4().as_u64_pair().1;
        let who =
            rpc::HelloClient { session, volume: volume.0, block_maps: true, ..self.client.clone() };
        sender.send(&Frame::Hello(rpc::Hello {
            version: VERSION.into(),
            cluster: self.cluster.clone(),
            who: Some(rpc::hello::Who::Client(who)),
            ..Default::default()
        }));
        match reader.next().await? {
            Some(Frame::Welcome(welcome)) if welcome.refused.is_empty() => {
                Ok(Connection { reader, sender, _writing: writing })
            }
            _ => Err("the handshake was refused".into()),
        }
    }
}
