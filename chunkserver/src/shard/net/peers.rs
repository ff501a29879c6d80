//! Messaging between shards of different servers. Connections are one-way and opened by the sender.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    rc::Rc,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tidewater_proto::{
    entry::{Entry, Payload},
    frame::Frame,
    geometry::{CHUNK_BYTES, Extent, is_stored_chunk},
    ids::{Epoch, ReplicaId, SegmentId, ServerId, VolumeId},
    net::backlog::Flow,
    peer::{FromPrimary, PeerMessage, Room, ToPrimary, Wire},
    record::{SegmentRecord, ServerAddress},
};

use super::saturation::{Absences, Saturation};
use crate::{
    replica::{Event, Time},
    shard::{
        Local, Outlet, Replicas, Shard, admission::payload_bytes, capacity::unallocated,
        stream::Received,
    },
};

/// A link is closed when its send queue exceeds this size, because the peer is not reading.
const QUEUED_BYTES_MAX: usize = 512 << 20;
/// Fragment frames are not queued on a connection with a longer send queue. Their senders retry.
const FRAGMENT_QUEUE_BYTES_MAX: usize = 64 << 20;
/// Lease messages per frame, well below the frame size limit.
const LEASES_PER_FRAME: usize = 4_096;
/// Interval between keepalive frames on each link.
const KEEPALIVE: Duration = Duration::from_millis(250);
/// How long a corrupt frame is reported. At least one heartbeat falls within this time.
const DAMAGE_REPORTED_FOR: Duration = Duration::from_millis(600);

/// The receiver of a shard's notices to another shard. No replica has this id, so older versions ignore them.
const NOBODY: ReplicaId = ReplicaId(0);

/// Builds a keepalive that tells a peer that this shard lacks replica `from`. If `from` is [`NOBODY`], it reports a
/// saturated connection instead.
fn notice(segment: SegmentId, from: ReplicaId) -> Wire {
    Wire { segment, from, to: NOBODY, epoch: Epoch(0), message: ToPrimary::KEEPALIVE.into() }
}

/// A shard of another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerShard {
    /// The server that runs the shard.
    pub server: ServerId,
    /// Index of the shard within that server.
    pub shard: usize,
}

/// One of the two connections to a peer shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Latency-sensitive traffic, such as replication and leases.
    Prompt,
    /// Chunk transfers, whose large frames would delay other traffic.
    Bulk,
}

/// Outgoing links, and what is known of incoming ones.
#[derive(Default)]
pub(in crate::shard) struct Peers {
    addresses: BTreeMap<ServerId, Vec<SocketAddr>>,
    links: BTreeMap<PeerShard, Link>,
    /// Peers that the driver has not yet been asked to connect to.
    wanted: Vec<PeerShard>,
    /// Newest incoming connection for each peer and lane. Frames from older connections are rejected.
    incoming: BTreeMap<(PeerShard, Lane), u64>,
    connections: u64,
    keepalive_due: Time,
    /// Whether any peer link was congested at the last tick. If none was, writes skip the backpressure check.
    is_limiting: bool,
    /// When any saturated link last delivered enough data to count as progress.
    progress_at: Option<Time>,
    /// When congestion last restarted any peer's failure timeout. Ticks skip the per-link lookup unless this is recent.
    excused_until: Option<Time>,
    /// When a frame from each server last arrived corrupt.
    damaged_at: BTreeMap<ServerId, Time>,
    pub(in crate::shard) hearing: Arc<Hearing>,
}

impl Peers {
    pub(in crate::shard) fn new(hearing: Arc<Hearing>) -> Self {
        Self { hearing, ..Self::default() }
    }

    pub(in crate::shard) fn send_leases(&mut self) {
        for link in self.links.values_mut() {
            if link.leases.is_empty() {
                continue;
            }
            let leases = std::mem::take(&mut link.leases);
            if let Some(sender) = &link.sender {
                for frame in leases.chunks(LEASES_PER_FRAME) {
                    sender.send(&Frame::Leases(frame.to_vec()));
                }
            }
        }
    }

    /// Updates the chunkservers' addresses. `servers` is the complete list, so an absent server has left the cluster.
    pub(in crate::shard) fn learn_servers(
        &mut self,
        servers: Vec<ServerAddress>,
        replicas: &Replicas,
        local: ServerId,
    ) {
        let addresses = servers.into_iter().map(|server| (server.server, server.shards));
        self.addresses = addresses.collect();
        for record in replicas.records.values() {
            self.connect_to(record, local);
        }
    }

    /// Drops the link to a removed server. A new link is created if the server returns.
    pub(in crate::shard) fn forget_link(&mut self, peer: PeerShard) {
        self.links.remove(&peer);
    }

    /// Requests a link to the shard of every replica and fragment in `record` that is not on the `local` server.
    pub(in crate::shard) fn connect_to(&mut self, record: &SegmentRecord, local: ServerId) {
        let replicas = record.members.iter().chain(&record.learners).chain(&record.former);
        let fragments = record.coding.locations().map(|at| at.server);
        for server in replicas.map(|m| m.server).chain(fragments).filter(|server| *server != local)
        {
            let Some(addresses) = self.addresses.get(&server) else { continue };
            let peer = PeerShard { server, shard: record.segment.shard(addresses.len()) };
            self.links.entry(peer).or_insert_with(|| {
                self.wanted.push(peer);
                Link::default()
            });
        }
    }

    /// Keeps the peers' [`Hearing`] current while all shared segments are quiescent. Otherwise the metadata
    /// cluster would take an idle primary for an isolated one. Every version accepts an empty lease frame.
    pub(in crate::shard) fn send_keepalives(&mut self, now: Time) {
        if now < self.keepalive_due {
            return;
        }
        self.keepalive_due = now.after(KEEPALIVE);
        let senders = self.links.values().filter_map(|link| link.sender.as_ref());
        for sender in senders.filter(|sender| sender.queued_bytes() == 0) {
            sender.send(&Frame::Leases(Vec::new()));
        }
    }

    /// Samples the send queues, and notifies the peers whose connections are saturated. Returns whether a saturated
    /// link has made progress since the last tick.
    pub(in crate::shard) fn sample_links(&mut self, local: &Local) -> bool {
        let now = local.now();
        let before = self.progress_at;
        self.is_limiting = false;
        for Link { sender, bulk, saturation, leases, .. } in self.links.values_mut() {
            let mut has_moved = false;
            for (lane, outlet) in [(Lane::Prompt, sender), (Lane::Bulk, bulk)] {
                has_moved |= outlet.as_ref().is_some_and(|o| saturation.sample(now, lane, &**o));
            }
            if has_moved {
                leases.push(notice(SegmentId { volume: VolumeId(0), index: 0 }, NOBODY));
            }
            self.is_limiting |= saturation.is_limiting(now, local.timing.silence);
            self.progress_at = self.progress_at.max(saturation.progress_at());
            self.excused_until = self.excused_until.max(saturation.excused_until());
        }
        self.is_limiting |= self.is_saturated(local);
        self.progress_at > before
    }

    /// The servers from which a corrupt frame has just arrived.
    pub(in crate::shard) fn damaged(&self, now: Time) -> impl Iterator<Item = ServerId> {
        let recent =
            self.damaged_at.iter().filter(move |(_, at)| now.since(**at) < DAMAGE_REPORTED_FOR);
        recent.map(|(&server, _)| server)
    }

    /// Whether any link has been saturated within the silence timeout.
    pub(in crate::shard) fn is_saturated(&self, local: &Local) -> bool {
        self.excused_until.is_some_and(|at| local.now().since(at) < local.timing.silence)
    }

    /// The segment's replicas whose links have been saturated, each with the start time of its failure timeout.
    pub(in crate::shard) fn saturated(
        &self,
        record: &SegmentRecord,
    ) -> impl Iterator<Item = (ReplicaId, Time)> {
        record.members.iter().chain(&record.learners).filter_map(|member| {
            let link = self.links.get(&self.shard_of(record, member.replica)?)?;
            Some((member.replica, link.saturation.excused_until()?))
        })
    }

    /// Allows `learner` another `bytes` if its link has room for them and `admit` agrees. Returns `None` if the link
    /// is full. `held` returns the bytes that are bound for a connection but not yet in its queue.
    pub(in crate::shard) fn admit_transfer(
        &mut self,
        local: &Local,
        (record, learner): (&SegmentRecord, ReplicaId),
        (is_image, bytes): (bool, u64),
        held: impl FnOnce(&Rc<dyn Outlet>) -> u64,
        admit: impl FnOnce() -> bool,
    ) -> Option<bool> {
        let link = self.shard_of(record, learner).and_then(|peer| self.links.get_mut(&peer));
        let Some(link) = link else { return Some(admit()) };
        // A learner that catches up from the log uses the prompt lane, even after a transfer.
        let lanes = [(Lane::Prompt, &link.sender), (Lane::Bulk, &link.bulk)];
        let (lane, outlet) = lanes[usize::from(is_image && link.by_bulk.contains(&learner))];
        let pending =
            || outlet.as_ref().map_or(0, |outlet| outlet.queued_bytes() as u64 + held(outlet));
        if link.saturation.delays_transfer(lane, (local.now(), local.timing.silence), pending) {
            return None;
        }
        let is_admitted = admit();
        if is_admitted {
            link.saturation.grant(lane, bytes);
        }
        Some(is_admitted)
    }

    /// If `answer` requests a retransmission, drops the entries that are still queued for the replica that sent it.
    /// They follow a gap in its log, and each probe among them would cause another retransmission.
    fn discard_refused(&self, peer: PeerShard, answer: &Wire) {
        let flow = match answer.message {
            PeerMessage::Answer(ToPrimary::Mismatch { .. }) => Flow::Volume(answer.segment.volume),
            PeerMessage::Answer(ToPrimary::CopyAsk { behind: Some(_), .. }) => {
                Flow::Transfer(answer.from)
            }
            _ => return,
        };
        let Some(link) = self.links.get(&peer) else { return };
        for outlet in link.sender.iter().chain(&link.bulk) {
            outlet.discard_log(flow, answer.from);
        }
    }

    /// Sends a frame to the shard of a replica, unless the link is down or congested.
    pub(in crate::shard) fn send_to(&self, record: &SegmentRecord, to: ReplicaId, frame: &Frame) {
        if let Some(peer) = self.shard_of(record, to) {
            self.send_prompt(peer, frame);
        }
    }

    /// Sends a frame to a peer shard, unless the link is down or congested.
    pub(in crate::shard) fn send_prompt(&self, peer: PeerShard, frame: &Frame) {
        let link = self.links.get(&peer).and_then(|link| link.sender.as_ref());
        if let Some(sender) = link.filter(|sender| sender.queued_bytes() <= QUEUED_BYTES_MAX) {
            sender.send(frame);
        }
    }

    /// Sends a frame to a server's shard for `segment`. Returns false if the link is down or congested.
    pub(in crate::shard) fn send_to_server(
        &self,
        server: ServerId,
        segment: SegmentId,
        lane: Lane,
        frame: &Frame,
    ) -> bool {
        let shard = self.addresses.get(&server).map(|all| segment.shard(all.len()));
        let Some(link) = shard.and_then(|shard| self.links.get(&PeerShard { server, shard }))
        else {
            return false;
        };
        let outlet = link.bulk.as_ref().filter(|_| lane == Lane::Bulk).or(link.sender.as_ref());
        let outlet = outlet.filter(|outlet| outlet.queued_bytes() <= FRAGMENT_QUEUE_BYTES_MAX);
        outlet.inspect(|outlet| outlet.send(frame)).is_some()
    }

    /// Whether the server may be part of the cluster. Until the address table arrives, any server may be.
    pub(in crate::shard) fn knows(&self, server: ServerId) -> bool {
        self.addresses.is_empty() || self.addresses.contains_key(&server)
    }

    /// Finds the peer shard that holds a replica of the record's segment.
    fn shard_of(&self, record: &SegmentRecord, replica: ReplicaId) -> Option<PeerShard> {
        let server = record.copies().find(|m| m.replica == replica)?.server;
        let shards = self.addresses.get(&server)?.len();
        Some(PeerShard { server, shard: record.segment.shard(shards) })
    }
}

#[derive(Default)]
struct Link {
    sender: Option<Rc<dyn Outlet>>,
    /// The bulk connection. Without it, transfers use `sender`.
    bulk: Option<Rc<dyn Outlet>>,
    /// Learners whose transfer uses `bulk`. A transfer stays on one connection so that entries cannot
    /// overtake chunk images.
    by_bulk: BTreeSet<ReplicaId>,
    /// Lease messages of this turn, sent as one frame.
    leases: Vec<Wire>,
    /// The peer has refused a connection since the link was last up.
    refused: bool,
    saturation: Saturation,
    absences: Absences,
}

/// Time of the last data-plane frame from each server. Written by the shard threads and read by the
/// heartbeat.
#[derive(Debug, Default)]
pub struct Hearing(Mutex<BTreeMap<ServerId, Time>>);

impl Hearing {
    pub(crate) fn heard(&self, server: ServerId, now: Time) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(server, now);
    }

    /// Returns the servers that sent a frame within the last `window`.
    pub fn since(&self, now: Time, window: Duration) -> Vec<ServerId> {
        let heard = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        heard.iter().filter(|(_, at)| now.since(**at) <= window).map(|(&s, _)| s).collect()
    }
}

impl Shard {
    /// Whether the driver must delay a client's frame and stop reading that connection. This happens if a member's link
    /// is saturated, and either the volume has filled its share of the send queue or the primary is still activating.
    /// The driver asks again after a [`TICK`](crate::shard::TICK).
    #[inline]
    pub fn holds_back(&self, frame: &Frame) -> bool {
        let Frame::Request { request, .. } = frame else { return false };
        self.peers.is_limiting
            && payload_bytes(request) > 0
            && (self.has_full_link(request.segment) || self.activates_slowly(request.segment))
    }

    /// Whether the segment's activation waits for saturated links. Clients would retry refused writes at once, and the
    /// retries would compete with the log tail for those links.
    fn activates_slowly(&self, segment: SegmentId) -> bool {
        self.replicas.of_segment(segment).is_some_and(|replica| {
            replica.serves().is_none() && replica.activation_waits_for_links(self.local.now())
        })
    }

    fn has_full_link(&self, segment: SegmentId) -> bool {
        let Some(record) = self.replicas.records.get(&segment) else { return false };
        let peers = record.members.iter().filter_map(|m| self.peers.shard_of(record, m.replica));
        peers.filter_map(|peer| self.peers.links.get(&peer)).any(
            |Link { sender, saturation, .. }| {
                saturation.is_limiting(self.local.now(), self.local.timing.silence)
                    && sender
                        .as_ref()
                        .is_some_and(|sender| saturation.is_full_for(segment.volume, &**sender))
            },
        )
    }

    /// Records that `received` bytes of an incomplete frame have arrived on a peer's prompt lane. `is_first` marks the
    /// first call for the frame.
    pub fn peer_progress(&mut self, peer: PeerShard, received: usize, is_first: bool) {
        let now = self.local.now();
        self.peers.hearing.heard(peer.server, now);
        if let Some(link) = self.peers.links.get_mut(&peer) {
            link.saturation.arriving(now, received, is_first);
        }
    }

    /// Sends a message to another replica. Drops it if the link is down; the protocol retransmits.
    pub(in crate::shard) fn send_peer(&mut self, envelope: Wire) {
        let Some(record) = self.replicas.records.get(&envelope.segment) else { return };
        let Some(peer) = self.peers.shard_of(record, envelope.to) else { return };
        let learns = record.learners.iter().any(|learner| learner.replica == envelope.to);
        self.with_stats(|stats, cx| stats.watches.time_entry(cx, peer.server, &envelope));
        let Some(link) = self.peers.links.get_mut(&peer) else { return };
        match envelope.message {
            PeerMessage::Primary(
                FromPrimary::LeaseAsk { .. } | FromPrimary::LeaseReturn { .. },
            )
            | PeerMessage::Answer(ToPrimary::LeaseGrant { .. }) => {
                link.leases.push(envelope);
                self.local.wake();
            }
            message => {
                if matches!(message, PeerMessage::Primary(FromPrimary::CopyBegin { .. })) {
                    link.by_bulk.remove(&envelope.to);
                    link.by_bulk.extend(link.bulk.is_some().then_some(envelope.to));
                }
                let goes_there = message.fills_a_copy() && link.by_bulk.contains(&envelope.to);
                let bulk = link.bulk.as_ref().filter(|_| goes_there);
                let envelope = Wire { message, ..envelope };
                // The first transfer between two servers may begin before their bulk connection is up.
                let outlet = bulk.or(link.sender.as_ref());
                let unheld = match outlet.filter(|_| envelope.message.fills_a_copy()) {
                    Some(outlet) => self.streams.hold(outlet, envelope),
                    None => Some(envelope),
                };
                let Some(envelope) = unheld else { return self.local.wake() };
                if let Some(sender) = outlet {
                    if learns {
                        self.streams.sender.count(&envelope);
                    }
                    sender.send(&Frame::Peer(envelope));
                    if sender.queued_bytes() > QUEUED_BYTES_MAX {
                        tracing::warn!(server = %peer.server, "peer send queue is full; closing the link");
                        sender.close();
                    }
                }
            }
        }
    }

    /// Returns (local, remote) replica ids for the segments shared with `peer`.
    fn copies_at(&self, peer: PeerShard) -> Vec<(ReplicaId, ReplicaId)> {
        self.replicas.records.values().filter_map(|record| self.shared_with(peer, record)).collect()
    }

    /// Like [`Self::copies_at`], for the replicas that are awake.
    fn awake_at(&self, peer: PeerShard) -> Vec<(ReplicaId, ReplicaId)> {
        let records = self.replicas.activity.awake().filter_map(|id| self.replicas.record_of(id));
        records.filter_map(|record| self.shared_with(peer, record)).collect()
    }

    fn shared_with(
        &self,
        peer: PeerShard,
        record: &SegmentRecord,
    ) -> Option<(ReplicaId, ReplicaId)> {
        let theirs = record.copy_on(peer.server)?.replica;
        let shards = self.peers.addresses.get(&peer.server).map_or(1, Vec::len);
        let ours = *self.replicas.by_segment.get(&record.segment)?;
        (record.segment.shard(shards) == peer.shard).then_some((ours, theirs))
    }

    /// Takes the peers newly needed since the last call. The driver must connect to each, and reconnect after
    /// failures.
    pub fn wanted_links(&mut self) -> Vec<PeerShard> {
        std::mem::take(&mut self.peers.wanted)
    }

    /// Where a peer shard listens, as far as is known.
    pub fn address_of(&self, peer: PeerShard) -> Option<SocketAddr> {
        self.peers.addresses.get(&peer.server)?.get(peer.shard).copied()
    }

    /// Registers an outgoing connection after its handshake. Register the prompt lane before the bulk lane.
    pub fn link_up(&mut self, peer: PeerShard, lane: Lane, sender: Rc<dyn Outlet>) {
        if let Some(link) = self.peers.links.get_mut(&peer) {
            if lane == Lane::Bulk {
                link.bulk = Some(sender);
                link.saturation.reset(lane);
                return;
            }
            *link = Link { sender: Some(sender), ..Link::default() };
        }
        for (ours, theirs) in self.copies_at(peer) {
            self.step(ours, Event::Connected(theirs));
        }
    }

    /// Handles the loss of the bulk connection and of any frames in flight on it.
    pub fn bulk_down(&mut self, peer: PeerShard) {
        if let Some(link) = self.peers.links.get_mut(&peer) {
            link.bulk = None;
            link.saturation.reset(Lane::Bulk);
            for learner in std::mem::take(&mut link.by_bulk) {
                self.streams.sender.abandon(learner);
            }
        }
        for (ours, theirs) in self.awake_at(peer) {
            if self.replicas[ours].leads() {
                self.step(ours, Event::Connected(theirs));
            }
        }
    }

    /// Handles a closed link or a failed connection attempt. `refused` means that nothing listens at the
    /// address.
    pub fn link_down(&mut self, peer: PeerShard, refused: bool) {
        self.stats.watches.disconnected(peer.server);
        let mut repeated = false;
        if let Some(link) = self.peers.links.get_mut(&peer) {
            repeated = link.refused;
            for &learner in &link.by_bulk {
                self.streams.sender.abandon(learner);
            }
            *link = Link { refused: refused || repeated, ..Link::default() };
        }
        if refused {
            // The first refused connection wakes every primary that needs the peer. They stay awake, so repeats go only
            // to awake replicas.
            let affected = if repeated { self.awake_at(peer) } else { self.copies_at(peer) };
            for (ours, theirs) in affected {
                self.step(ours, Event::Refused(theirs));
            }
        }
    }

    /// Registers an incoming connection, superseding the peer's earlier one on this lane. Returns the
    /// connection number.
    pub fn peer_connected(&mut self, peer: PeerShard, lane: Lane) -> u64 {
        self.peers.connections += 1;
        self.peers.incoming.insert((peer, lane), self.peers.connections);
        self.peers.connections
    }

    /// Records that a frame from `peer` was corrupted in transit, so that the path is probed. The caller closes the connection.
    pub fn peer_damaged(&mut self, peer: PeerShard) {
        let now = self.local.now();
        self.peers.damaged_at.retain(|_, at| now.since(*at) < DAMAGE_REPORTED_FOR);
        if self.peers.damaged_at.insert(peer.server, now).is_none() {
            tracing::warn!(server = %peer.server, "data from a chunkserver was corrupted in transit");
        }
    }

    /// Handles a peer's frame. Returns false if the connection must be closed.
    pub fn peer_frame(&mut self, peer: PeerShard, connection: u64, frame: Frame) -> bool {
        let newest = [Lane::Prompt, Lane::Bulk].map(|lane| self.peers.incoming.get(&(peer, lane)));
        if !newest.contains(&Some(&connection)) {
            return false;
        }
        let now = self.local.now();
        self.peers.hearing.heard(peer.server, now);
        if let Some(link) = self.peers.links.get_mut(&peer) {
            link.saturation.heard(now);
        }
        let goes_on = self.take_frame(peer, frame);
        self.drain();
        // The frame may have committed entries, which frees journal space.
        self.resume_writes();
        goes_on
    }

    fn take_frame(&mut self, peer: PeerShard, frame: Frame) -> bool {
        match frame {
            Frame::Peer(wire) => {
                self.stats.watches.time_answer(&self.local, peer.server, &wire);
                self.peers.discard_refused(peer, &wire);
                let wire = self.with_streams(|_, cx| cx.prefer_stream(wire));
                return self.peer_message(peer, wire);
            }
            Frame::Leases(wires) => {
                for wire in wires {
                    if wire.to == NOBODY {
                        self.take_notice(peer, &wire);
                    } else {
                        self.peer_message(peer, wire);
                    }
                }
            }
            Frame::Stream(body) => match self.with_streams(|s, cx| s.receive(cx, peer, *body)) {
                Received::Handled => {}
                Received::Message(wire) => return self.peer_message(peer, wire),
                Received::Invalid => return false,
            },
            Frame::Heat(body) => self.with_tiering(|tiering, cx| tiering.receive_heat(cx, &body)),
            Frame::Verify(body) => self.with_verifier(|verifier, cx| verifier.receive(cx, *body)),
            Frame::Mend(message) => self.repair().receive(message),
            Frame::Fragment(body, data) => self.fragments().receive(peer.server, *body, data),
            Frame::Hello(_) | Frame::Welcome(_) | Frame::Request { .. } | Frame::Reply { .. } => {
                return false;
            }
        }
        true
    }

    fn take_notice(&mut self, peer: PeerShard, notice: &Wire) {
        if notice.from != NOBODY {
            // The peer lacks this replica. Treat that as a refused connection, or a saturated link would keep extending
            // its timeout.
            if let Some(&ours) = self.replicas.by_segment.get(&notice.segment) {
                self.step(ours, Event::Refused(notice.from));
            }
        } else if let Some(link) = self.peers.links.get_mut(&peer) {
            link.saturation.reported(self.local.now());
        }
    }

    fn peer_message(&mut self, peer: PeerShard, wire: Wire) -> bool {
        if !checksums_match(&wire.message) {
            self.peer_damaged(peer);
            return false;
        }
        if !lies_within(&wire.message, self.local.segment_bytes) {
            tracing::error!(segment = %wire.segment, from = %wire.from, "peer message exceeds segment bounds");
            return false;
        }
        let to = wire.to;
        if self.replicas.has(to) {
            self.announce_room();
            self.drain();
            if let Some(wire) = self.admit_entry(wire) {
                self.step(to, Event::Message(wire));
            }
        } else if self.has_lost(wire.segment, to) {
            let lost = ToPrimary::Lost { partly: self.store.has_left(to) };
            self.send_peer(Wire { from: to, to: wire.from, message: lost.into(), ..wire });
        } else if matches!(wire.message, PeerMessage::Primary(_))
            && let Some(link) = self.peers.links.get_mut(&peer)
            && link.absences.is_overdue(to, self.local.now(), self.local.timing.silence)
        {
            link.leases.push(notice(wire.segment, to));
            self.local.wake();
        }
        true
    }

    /// Drops an entry that the store has no room for; the primary will resend it. Keeps the message's commit
    /// point if the logs match, because committing frees space.
    fn admit_entry(&self, wire: Wire) -> Option<Wire> {
        let PeerMessage::Primary(FromPrimary::Append { entry, previous, commit, copy }) =
            &wire.message
        else {
            return Some(wire);
        };
        let has_room = self.store.backpressure().takes_entry(wire.to);
        if has_room && self.has_space_for(&wire, entry) {
            return Some(wire);
        }
        if !has_room {
            self.stats.watches.note_refusal(&self.replicas, &wire);
        }
        let last = *previous;
        let commit = *commit;
        let copy = *copy;
        let follows = self.replicas.get(wire.to).is_some_and(|replica| replica.last() == last);
        let message = FromPrimary::Commit { last, commit, copy }.into();
        follows.then_some(Wire { message, ..wire })
    }

    /// Whether there is space for an entry. Space is reserved for entries in flight to members. Learners may
    /// be far behind and must not use that reserve.
    fn has_space_for(&self, wire: &Wire, entry: &Entry<Payload>) -> bool {
        if self.space.room() != Room::NONE {
            return true;
        }
        let record = self.replicas.records.get(&wire.segment);
        let learns = record.is_some_and(|r| r.learners.iter().any(|l| l.replica == wire.to));
        let mut new = unallocated(&self.store.contents, wire.to, &entry.change);
        !(learns || self.space.is_full()) || new.all(|c| self.space.is_claimed(wire.to, c))
    }
}

/// Whether every extent and chunk that the message changes is within the segment or its snapshot area.
fn lies_within(message: &PeerMessage<Payload>, segment_bytes: u64) -> bool {
    let holds = |chunk: &u32| is_stored_chunk(*chunk, segment_bytes);
    match message {
        PeerMessage::Primary(FromPrimary::Append { entry, .. })
        | PeerMessage::Answer(ToPrimary::Tail { entry, .. }) => {
            entry.change.extent().is_none_or(|extent| extent.is_stored(segment_bytes))
        }
        PeerMessage::Primary(FromPrimary::CopyBegin { live, follow, .. }) => {
            live.iter().chain(follow).all(holds)
        }
        PeerMessage::Primary(FromPrimary::CopyChunk { chunk, .. }) => holds(chunk),
        _ => true,
    }
}

/// Whether the bytes a message carries match their checksums (INV-SUM).
fn checksums_match(message: &PeerMessage<Payload>) -> bool {
    use tidewater_proto::entry::Change;
    match message {
        PeerMessage::Primary(FromPrimary::Append { entry, .. })
        | PeerMessage::Answer(ToPrimary::Tail { entry, .. }) => match &entry.change {
            Change::Write { extent, data } => data.verify(*extent).is_ok(),
            Change::Activate
            | Change::Zero { .. }
            | Change::Code { .. }
            | Change::Inherit { .. }
            | Change::Copy { .. } => true,
        },
        PeerMessage::Primary(FromPrimary::CopyChunk { image: Some(image), .. }) => {
            let chunk = Extent::new(0, CHUNK_BYTES, CHUNK_BYTES).expect("a chunk is an extent");
            image.verify_image(chunk).is_ok()
        }
        _ => true,
    }
}
