//! Client connections, request validation and replies.

use std::{
    cell::Cell,
    collections::{BTreeMap, HashMap},
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tidewater_proto::{
    entry::Payload,
    frame::Frame,
    geometry::Extent,
    ids::{ReplicaId, SegmentId, SessionId, VolumeId},
    link::PROGRESS_BYTES,
    peer::{Action, HELD_NOTICE, Refusal, Reply, Request, USES_RESERVE},
    record::Route,
    rpc,
    snapshot::LIVE,
};

use crate::{
    hash::IntegerHash,
    replica::{Mark, RequestId, Time},
    shard::{
        Outlet, Shard, ShardEvent, User,
        admission::{claimant, payload_bytes},
        erasure::Thaws,
        locations::Locating,
        snapshots::Snapshots,
        stats::{
            telemetry::Origin,
            usage::{Kind, Usage},
        },
    },
    sharing::{Holdings, SharedBudget},
    store::Contents,
};

/// Limit on unanswered requests per shard. Further requests are refused as busy.
const OPEN: SharedBudget = SharedBudget { common: 8_192, reserve: 2_048, modest: 8 };
/// Bytes of replies queued to one client before its requests are refused as busy.
const REPLY_BYTES_MAX: usize = 64 << 20;
/// Interval between the notices to a client whose request is arriving slowly, well below its timeout.
const NOTICE_INTERVAL: Duration = Duration::from_millis(200);

/// Bytes that a request writes or reads.
fn moved_bytes(request: &Request<Payload>) -> u64 {
    match &request.action {
        Action::Read { extent } | Action::ReadSnapshot { extent, .. } => extent.len(),
        _ => payload_bytes(request) as u64,
    }
}

/// Unanswered requests and the connections to reply on.
#[derive(Default)]
pub(in crate::shard) struct OpenRequests {
    last: u64,
    open: HashMap<RequestId, Open, IntegerHash>,
    held: Holdings,
    connections: u64,
    sessions: BTreeMap<SessionKey, Rc<Connections>>,
}

/// Identifies a client session. The id alone is not enough: a client chooses it, and could supersede another client's
/// connections.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SessionKey {
    volume: VolumeId,
    id: SessionId,
    /// The name in the client's certificate. Empty in plaintext.
    name: String,
}

/// The connections of one client session.
#[derive(Default)]
struct Connections {
    open: Cell<usize>,
    /// Newest connection that has carried a request. A handshake is not enough, because an abandoned
    /// connection's hello can arrive late.
    newest: Cell<u64>,
}

impl OpenRequests {
    /// Number of unanswered requests.
    pub(in crate::shard) fn len(&self) -> usize {
        self.open.len()
    }

    /// Whether a request is unanswered and its client is still connected.
    pub(in crate::shard) fn contains(&self, id: RequestId) -> bool {
        self.open.contains_key(&id)
    }
}

struct Open {
    outlet: Rc<dyn Outlet>,
    usage: Arc<Usage>,
    origin: Rc<Origin>,
    segment: SegmentId,
    id: u64,
    /// `None` for a `Locate` request, which is not a client's operation and is not counted.
    kind: Option<Kind>,
    bytes: u64,
    came: Time,
    locating: Option<Box<Locating>>,
}

/// A client's connection.
pub struct Client {
    session: SessionKey,
    /// The state that all connections of this session share. Cached from `OpenRequests::sessions` to avoid a look-up
    /// for each request.
    connections: Rc<Connections>,
    connection: u64,
    outlet: Rc<dyn Outlet>,
    pub(in crate::shard) origin: Rc<Origin>,
    user: User,
    usage: Arc<Usage>,
    /// The time and the received bytes at the start of an incomplete frame, or at the last notice about it.
    arriving: Cell<(Time, usize)>,
}

/// The counters and the origin under which a client's operations are recorded.
type Account<'a> = (&'a Usage, &'a Rc<Origin>);

impl Client {
    pub(in crate::shard) fn account(&self) -> Account<'_> {
        (&self.usage, &self.origin)
    }
}

impl Shard {
    /// Registers a client after its handshake. Replies go to `outlet`.
    ///
    /// Once this connection carries a request, the session's older connections are rejected. Otherwise a
    /// delayed request could run again after its retry was answered without a log entry.
    pub fn client_connected(&mut self, who: &rpc::HelloClient, outlet: Rc<dyn Outlet>) -> Client {
        self.named_client_connected(String::new(), who, outlet)
    }

    /// Like [`client_connected`](Self::client_connected), for a client whose certificate has this `name`.
    pub(in crate::shard) fn named_client_connected(
        &mut self,
        name: String,
        who: &rpc::HelloClient,
        outlet: Rc<dyn Outlet>,
    ) -> Client {
        let user = User { program: who.program.clone(), volume: VolumeId(who.volume) };
        let (user, usage) = self.stats.users.connected(user, self.local.now());
        self.open.connections += 1;
        let session = SessionKey { volume: VolumeId(who.volume), id: SessionId(who.session), name };
        let connection = self.open.connections;
        let connections = Rc::clone(self.open.sessions.entry(session.clone()).or_default());
        connections.open.update(|open| open + 1);
        let program = who.program.clone();
        let instance = who.instance.clone();
        let for_clone = (who.for_clone != 0).then_some(VolumeId(who.for_clone));
        let origin = Rc::new(Origin { session: session.id, program, instance, for_clone });
        Client {
            session,
            connections,
            connection,
            outlet,
            origin,
            user,
            usage,
            arriving: Cell::default(),
        }
    }

    /// Drops the open requests of a closed connection, so that they no longer count towards the limit.
    pub fn client_gone(&mut self, client: &Client) {
        for (_, open) in
            self.open.open.extract_if(|_, open| Rc::ptr_eq(&open.outlet, &client.outlet))
        {
            self.open.held.release(open.segment.volume, 1);
        }
        self.stats.users.gone(&client.user, self.local.now());
        if let Some(session) = self.open.sessions.get(&client.session) {
            session.open.update(|open| open - 1);
            if session.open.get() == 0 {
                self.open.sessions.remove(&client.session);
            }
        }
    }

    /// Records that `received` bytes of a client's incomplete frame have arrived. `is_first` marks the first call for
    /// the frame. Returns a notice for the client while the frame makes slow progress, because the client would
    /// otherwise close the connection as silent and start the frame again.
    pub fn client_progress(
        &self,
        client: &Client,
        received: usize,
        is_first: bool,
    ) -> Option<Frame> {
        let now = self.local.now();
        let (since, before) = client.arriving.get();
        let is_due =
            !is_first && now.since(since) >= NOTICE_INTERVAL && received >= before + PROGRESS_BYTES;
        if is_first || is_due {
            client.arriving.set((now, received));
        }
        is_due.then_some(Frame::Reply { id: HELD_NOTICE, reply: Reply::Refused(Refusal::Busy) })
    }

    /// Handles a client frame. Returns false if the connection must be closed.
    pub fn client_frame(&mut self, client: &Client, frame: Frame) -> bool {
        let Frame::Request { id, request } = frame else { return false };
        if client.connection < client.connections.newest.get() {
            return false;
        }
        client.connections.newest.set(client.connection);
        self.client_request(client, id, request);
        self.drain();
        true
    }

    fn may_open(&self, segment: SegmentId) -> bool {
        let held = &self.open.held;
        // A request for a segment without a local replica is always admitted: it is refused at once, with a redirect
        // that the client needs.
        OPEN.admits_anyone(held, 1)
            || self
                .replicas
                .of_segment(segment)
                .is_none_or(|replica| OPEN.admits(held, claimant(replica, &self.local), 1))
    }

    fn client_request(&mut self, client: &Client, id: u64, request: Request<Payload>) {
        let outlet = &client.outlet;
        if !self.may_open(request.segment) || outlet.queued_bytes() > REPLY_BYTES_MAX {
            self.count_refused(&client.usage);
            outlet.send(&Frame::Reply { id, reply: Reply::Refused(Refusal::Busy) });
            return;
        }
        let kind = match &request.action {
            Action::Locate(asked) => return self.locate_request(client, id, &request, asked),
            Action::Visits => {
                let reply = self.visits(request.segment);
                outlet.send(&Frame::Reply { id, reply });
                return;
            }
            Action::Read { .. }
            | Action::Extents { .. }
            | Action::ReadSnapshot { .. }
            | Action::MapSnapshot { .. } => Kind::Read,
            Action::Flush { .. } => Kind::Flush,
            Action::Write { .. }
            | Action::Zero { .. }
            | Action::Compare { .. }
            | Action::CopyUp { .. }
            | Action::Copy { .. } => Kind::Write,
        };
        let ours = self.open_request(client, id, &request, Some(kind), None);
        if let Err(refusal) = self.check(&request) {
            self.reply(ours, Reply::Refused(refusal));
            return;
        }
        let charged = client.origin.charged_volume(request.segment, kind);
        let Some(request) = self.with_sharing(|s, cx| s.submit(cx, charged, ours, request)) else {
            return;
        };
        match kind {
            Kind::Write => self.admit_write(ours, request),
            Kind::Read | Kind::Flush => self.serve(ours, request),
        }
    }

    fn locate_request(
        &mut self,
        client: &Client,
        id: u64,
        request: &Request<Payload>,
        asked: &rpc::LocateRequest,
    ) {
        match self.begin_locating(client, request, asked) {
            Ok(locating) => {
                let ours = self.open_request(client, id, request, None, Some(Box::new(locating)));
                let action = Action::Extents { extent: Extent::of_blocks(0..1) };
                self.serve(ours, Request { action, ..*request });
            }
            Err(refusal) => {
                client.outlet.send(&Frame::Reply { id, reply: Reply::Refused(refusal) });
            }
        }
    }

    /// Registers a request under a new id.
    fn open_request(
        &mut self,
        client: &Client,
        id: u64,
        request: &Request<Payload>,
        kind: Option<Kind>,
        locating: Option<Box<Locating>>,
    ) -> RequestId {
        // Only live reads get a lease. A snapshot never changes, so its readers need not delay the volume's next holder.
        let grants_lease =
            matches!(&request.action, Action::Locate(asked) if asked.snapshot == LIVE);
        self.open.last += 1;
        let ours = RequestId(self.open.last)
            .marked(Mark::UsesReserve, id & USES_RESERVE != 0)
            .marked(Mark::GrantsLease, grants_lease);
        let came = self.local.now();
        let open = Open {
            outlet: Rc::clone(&client.outlet),
            usage: Arc::clone(&client.usage),
            origin: Rc::clone(&client.origin),
            segment: request.segment,
            id,
            kind,
            bytes: moved_bytes(request),
            came,
            locating,
        };
        self.open.open.insert(ours, open);
        self.open.held.take(request.segment.volume, 1);
        self.pace.serve(came);
        ours
    }

    /// Serves, queues or refuses a write, depending on journal space.
    pub(in crate::shard) fn admit_write(&mut self, id: RequestId, request: Request<Payload>) {
        let replica = self.replicas.of_segment(request.segment);
        let is_slow = match (&request.action, replica) {
            (Action::Write { extent, .. } | Action::Compare { extent, .. }, Some(replica)) => {
                self.store.contents.delays_write(replica.id(), *extent)
            }
            _ => false,
        };
        if self.store.backpressure().waits_for_space()
            || replica.is_some_and(|r| {
                self.admission.is_throttled(r, &self.store.backpressure(), &self.local)
            })
        {
            self.reply(id, Reply::Refused(Refusal::Busy));
        } else if !is_slow && !self.admission.must_queue(&self.store.backpressure()) {
            self.serve(id, request);
        } else if let Err(refusal) = self.admission.enqueue(id, request, is_slow) {
            self.reply(id, Reply::Refused(refusal));
        }
    }

    /// Serves queued writes while the store has room.
    pub(in crate::shard) fn resume_writes(&mut self) {
        while let Some((id, request)) = self.admission.dequeue(&self.store.backpressure()) {
            if let Some(open) = self.open.open.get(&id) {
                let waited = self.local.now().since(open.came);
                self.stats.telemetry.delayed(open.segment.volume, waited);
            }
            self.serve(id, request);
            self.drain();
        }
        while let Some(id) = self.admission.reject(&self.store.backpressure()) {
            self.reply(id, Reply::Refused(Refusal::Busy));
            self.drain();
        }
    }

    pub(in crate::shard) fn serve(&mut self, id: RequestId, mut request: Request<Payload>) {
        let segment = request.segment;
        if let Some(&replica) = self.replicas.by_segment.get(&segment) {
            if !Snapshots::is_internal(id) {
                self.renew_epoch(replica, &mut request);
                self.with_tiering(|tiering, cx| tiering.requested(cx, segment, &request.action));
                if self.with_snapshots(|snapshots, cx| snapshots.is_gated(cx, replica, &request)) {
                    return self.with_snapshots(|snapshots, cx| snapshots.gate(cx, id, request));
                }
            }
            self.announce_room();
            return self.events.push(ShardEvent::Request(replica, id, request));
        }
        self.reply(id, Reply::Refused(self.redirect(segment)));
    }

    /// The refusal of a request for a segment that has no replica here.
    fn redirect(&self, segment: SegmentId) -> Refusal {
        match self.replicas.records.get(&segment) {
            Some(record) => Refusal::WrongEpoch(Route::from(record)),
            None => Refusal::NotPrimary,
        }
    }

    /// Any replica answers, because the counts are advisory and a primary shares them.
    fn visits(&self, segment: SegmentId) -> Reply {
        if self.replicas.by_segment.contains_key(&segment) {
            Reply::Visits(self.tiering.visits(segment, self.local.now()))
        } else {
            Reply::Refused(self.redirect(segment))
        }
    }

    /// Updates a write to the current epoch, if this primary has served without interruption since the write's epoch (rule 1).
    ///
    /// After a refusal the client would resend the write in the new epoch, so each queued payload would cross its link
    /// twice. Other requests are cheap to repeat, and their redirect keeps the client's route current.
    fn renew_epoch(&self, replica: ReplicaId, request: &mut Request<Payload>) {
        if matches!(request.action, Action::Write { .. } | Action::CopyUp { .. })
            && let Some(replica) = self.replicas.get(replica)
            && let Some((first, current)) = replica.term().zip(replica.serves())
            && (first..current).contains(&request.epoch)
        {
            request.epoch = current;
        }
    }

    /// Validates a request's bounds and payload checksums (INV-SUM).
    fn check(&self, request: &Request<Payload>) -> Result<(), Refusal> {
        let within = |extent: &Extent| {
            let ok = extent.end() <= self.local.segment_bytes;
            if ok { Ok(()) } else { Err(Refusal::Invalid) }
        };
        let sound =
            |extent: Extent, data: &Payload| data.verify(extent).map_err(|_| Refusal::BadSum);
        match &request.action {
            Action::Read { extent } | Action::ReadSnapshot { extent, .. } => {
                within(extent)?;
                let limit = tidewater_proto::geometry::PAYLOAD_BYTES_MAX;
                if extent.len() > limit { Err(Refusal::Invalid) } else { Ok(()) }
            }
            Action::Zero { extent, .. }
            | Action::Extents { extent }
            | Action::MapSnapshot { extent, .. } => within(extent),
            Action::Write { extent, data } | Action::CopyUp { extent, data } => {
                within(extent)?;
                sound(*extent, data)
            }
            Action::Compare { extent, expect, data } => {
                within(extent)?;
                sound(*extent, expect)?;
                sound(*extent, data)
            }
            Action::Flush { .. } | Action::Locate(_) | Action::Visits => Ok(()),
            Action::Copy { .. } => Err(Refusal::Invalid),
        }
    }

    fn count_refused(&self, usage: &Usage) {
        self.local.counters.refused.fetch_add(1, Relaxed);
        usage.count_refused();
    }

    /// Sends a reply, unless the request is already answered or its client has disconnected.
    pub(in crate::shard) fn reply(&mut self, id: RequestId, reply: Reply) {
        if Snapshots::is_internal(id) {
            if Thaws::is_thaw(id) {
                self.erasure.thaws.replied(id, reply);
            } else {
                self.snapshots.replied(id, reply);
            }
            return self.local.wake();
        }
        let Some(mut open) = self.open.open.remove(&id) else { return };
        if let Reply::Extents(_) = reply
            && let Some(locating) = open.locating.take()
        {
            self.open.open.insert(id, open);
            return self.events.push(ShardEvent::Locate(id, locating));
        }
        self.open.held.release(open.segment.volume, 1);
        match (open.kind, &reply) {
            (None, _) => {}
            (Some(_), Reply::Refused(_)) => self.count_refused(&open.usage),
            (Some(kind), _) => {
                let now = self.local.now();
                let account = (&*open.usage, &open.origin);
                self.count_answered(
                    account,
                    open.segment,
                    kind,
                    open.bytes,
                    now,
                    now.since(open.came),
                );
            }
        }
        open.outlet.send(&Frame::Reply { id: open.id, reply });
    }

    /// Records a successful operation in the metrics, the telemetry and the latency objectives.
    pub(in crate::shard) fn count_answered(
        &mut self,
        (usage, origin): Account<'_>,
        segment: SegmentId,
        kind: Kind,
        bytes: u64,
        now: Time,
        took: Duration,
    ) {
        let counter = match kind {
            Kind::Read => &self.local.counters.reads,
            Kind::Write => &self.local.counters.writes,
            Kind::Flush => &self.local.counters.flushes,
        };
        counter.fetch_add(1, Relaxed);
        self.pace.answer(now, took);
        usage.count(kind, bytes, took);
        self.stats.telemetry.answered(origin, segment, kind, bytes, took);
        if kind != Kind::Flush {
            self.sharing.answered(origin.charged_volume(segment, kind), bytes, took);
        }
    }
}

/// Returns the unallocated chunks that `action` would write to.
pub(in crate::shard) fn fresh_chunks(
    contents: &Contents,
    replica: ReplicaId,
    action: &Action<Payload>,
) -> Vec<u32> {
    let chunks = match action {
        Action::Write { extent, .. } | Action::Compare { extent, .. } => extent.chunks(),
        Action::Copy { to, .. } => *to..*to + 1,
        Action::Read { .. }
        | Action::Zero { .. }
        | Action::Flush { .. }
        | Action::ReadSnapshot { .. }
        | Action::MapSnapshot { .. }
        | Action::CopyUp { .. }
        | Action::Locate(_)
        | Action::Visits
        | Action::Extents { .. } => 0..0,
    };
    chunks.filter(|&chunk| !contents.holds(replica, chunk)).collect()
}
