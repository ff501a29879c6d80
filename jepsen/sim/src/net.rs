//! The simulated network: partitions, latency, and lost, duplicated, reordered or corrupt frames.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use tidewater_chunkserver::shard::{Client, Lane, Outlet, PeerShard, SimOutlet};
use tidewater_proto::{
    entry::Payload,
    frame::Frame,
    geometry::{CHUNK_BYTES, Extent},
    ids::{Position, ServerId},
    peer::{FromPrimary, PeerMessage, ToPrimary},
    rpc::{self, PathFault},
};

use crate::{
    bandwidth::Uplink,
    filters::{Filters, Rule},
    mutant::Mutant,
    nemesis::Ending,
    queue::{MS, Micros},
    random::Random,
    world::{Event, World},
};

/// One-way delay of a good network.
const DELAY: std::ops::Range<Micros> = 40..400;
/// Time after which a connection attempt to an unreachable host fails.
const CONNECT_TIMEOUT: Micros = 500 * MS;
/// Pause after a connection failed.
const RECONNECT: Micros = 50 * MS;

/// The largest frame that passes a link that drops large packets.
const SMALL_BYTES_MAX: usize = 512;

/// A network endpoint. The metadata cluster counts as one; its internal traffic is modelled as a delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Site {
    Server(ServerId),
    Client(u32),
    Meta,
    /// A server as the origin of its second connection, which carries rebuild traffic.
    Bulk(ServerId),
}

impl Site {
    /// The host that this endpoint is on.
    fn host(self) -> Self {
        if let Self::Bulk(server) = self { Self::Server(server) } else { self }
    }
}

/// Identifies a connection by its initiator and its destination server.
pub(crate) type LinkKey = (Site, ServerId);

/// Rates of frame faults, per thousand frames.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FrameFaults {
    pub(crate) lost: u64,
    pub(crate) doubled: u64,
    pub(crate) late: u64,
    /// Rate of frames with one payload bit flipped.
    pub(crate) damaged: u64,
}

/// Endpoint state of an open connection.
enum Ends {
    Peer { outlet: SimOutlet, connection: u64 },
    Client { client: Client, replies: SimOutlet },
}

/// A connection, open or closed.
#[derive(Default)]
pub(crate) struct Link {
    /// Changes on reconnect, so that frames of an earlier connection are dropped.
    generation: u64,
    ends: Option<Ends>,
    /// The remote host lost power and the initiator has not noticed yet.
    dead: bool,
    /// A frame was lost. The connection must eventually break, as TCP never skips data.
    holed: bool,
    /// Per-direction state, indexed by `forward`.
    ways: [Way; 2],
}

#[derive(Default)]
struct Way {
    /// Arrival time of the latest frame, used to keep frames in order.
    last: Micros,
    /// Frames held back by a partition.
    held: Vec<Frame>,
}

/// All connections and active network faults.
#[derive(Default)]
pub(crate) struct Net {
    pub(crate) links: BTreeMap<LinkKey, Link>,
    generations: u64,
    /// Closed bulk connections by generation, with the receiving server and its connection number. The
    /// receiver still reads their in-flight frames until a newer connection exists.
    ended: BTreeMap<u64, (ServerId, u64)>,
    /// Ids of the active partitions for each (source, destination) pair.
    cuts: BTreeMap<(Site, Site), BTreeSet<u64>>,
    /// The (source, destination) pairs on which a large frame stalls its connection, with the id of the fault.
    pub(crate) small_only: BTreeMap<(Site, Site), u64>,
    pub(crate) filters: Filters,
    pub(crate) frame_faults: FrameFaults,
    /// Maximum extra delay for traffic from each site.
    pub(crate) slow: BTreeMap<Site, Micros>,
    /// The servers whose bandwidth is finite, and how often one had to wait.
    pub(crate) uplinks: BTreeMap<ServerId, Uplink>,
    pub(crate) bursts: u64,
}

impl Net {
    /// Blocks traffic from `from` to `to` as part of partition `number`.
    pub(crate) fn cut(&mut self, number: u64, from: Site, to: Site) {
        self.cuts.entry((from, to)).or_default().insert(number);
    }

    /// Removes partition `number`.
    pub(crate) fn heal_fault(&mut self, number: u64) {
        self.small_only.retain(|_, fault| *fault != number);
        self.cuts.retain(|_, numbers| {
            numbers.remove(&number);
            !numbers.is_empty()
        });
    }

    /// Removes all partitions, filters and extra delays.
    pub(crate) fn heal(&mut self) {
        self.cuts.clear();
        self.small_only.clear();
        self.filters = Filters::default();
        self.slow.clear();
    }

    pub(crate) fn is_cut(&self, from: Site, to: Site) -> bool {
        self.cuts.contains_key(&(from, to))
    }

    /// Whether large frames cannot pass from `from` to `to`.
    pub(crate) fn is_faulty(&self, from: Site, to: Site) -> bool {
        self.is_cut(from, to) || self.small_only.contains_key(&(from, to))
    }

    /// Whether a frame of `bytes` can pass from `from` to `to`.
    pub(crate) fn passes(&self, (from, to): (Site, Site), bytes: usize) -> bool {
        if bytes > SMALL_BYTES_MAX { !self.is_faulty(from, to) } else { !self.is_cut(from, to) }
    }

    /// The connections that a large frame has stalled.
    pub(crate) fn stalled(&self) -> Vec<LinkKey> {
        let keys = self.links.keys().copied();
        keys.filter(|&key| self.is_stalled(key, true) || self.is_stalled(key, false)).collect()
    }

    /// The open connections on which TCP would receive no acknowledgement.
    pub(crate) fn unacknowledged(&self) -> Vec<LinkKey> {
        let is_stuck = |&(&key, link): &(&LinkKey, &Link)| {
            let (near, far) = ends(key, true);
            let is_held = link.ways.iter().any(|way| !way.held.is_empty());
            link.ends.is_some() && (link.dead || is_held || self.is_cut(far, near))
        };
        self.links.iter().filter(is_stuck).map(|(&key, _)| key).collect()
    }

    /// Whether a firewall drops the packets of an established connection, in both directions.
    fn is_filtered(&self, key: LinkKey) -> bool {
        let (dialler, dialled) = ends(key, true);
        self.filters.rule(dialler, dialled) == Some(Rule::Drop)
    }

    fn is_stalled(&self, key: LinkKey, forward: bool) -> bool {
        self.small_only.contains_key(&ends(key, forward))
            && self
                .links
                .get(&key)
                .is_some_and(|link| !link.ways[usize::from(forward)].held.is_empty())
    }

    /// Draws the one-way delay of a message sent by `from`.
    pub(crate) fn delay(&self, from: Site, random: &mut Random) -> Micros {
        let slow = self.slow.get(&from).map_or(0, |slow| random.within(0..*slow));
        random.within(DELAY) + slow
    }

    /// Removes a connection but keeps its in-flight frames deliverable.
    fn end(&mut self, key: LinkKey) {
        let Some(link) = self.links.remove(&key) else { return };
        if let (Some(Ends::Peer { connection, .. }), false) = (link.ends, link.dead) {
            self.ended.insert(link.generation, (key.1, connection));
        }
    }

    pub(crate) fn is_up(&self, key: LinkKey) -> bool {
        self.links.get(&key).is_some_and(|link| link.ends.is_some())
    }
}

fn ends((site, server): LinkKey, forward: bool) -> (Site, Site) {
    let site = site.host();
    let server = Site::Server(server);
    if forward { (site, server) } else { (server, site) }
}

pub(crate) fn size(frame: &Frame) -> usize {
    let mut head = bytes::BytesMut::new();
    let payload = tidewater_proto::frame::encode(frame, &mut head);
    head.len() + payload.map_or(0, |payload| payload.len())
}

/// Flips one payload bit without updating the checksums.
fn damage(mut frame: Frame, place: u64) -> Frame {
    use tidewater_proto::{
        entry::Change,
        peer::{Action, Reply},
    };
    if let Frame::Fragment(_, data) = &mut frame {
        flip(data, place);
    }
    let carried: Option<&mut Payload> = match &mut frame {
        Frame::Request { request, .. } => match &mut request.action {
            Action::Write { data, .. }
            | Action::Compare { data, .. }
            | Action::CopyUp { data, .. } => Some(data),
            Action::ReadSnapshot { .. } | Action::MapSnapshot { .. } => None,
            Action::Read { .. } | Action::Zero { .. } | Action::Copy { .. } => None,
            Action::Extents { .. } | Action::Flush { .. } | Action::Locate(_) | Action::Visits => {
                None
            }
        },
        Frame::Reply { reply: Reply::Data(data), .. } => Some(data),
        Frame::Peer(wire) => match &mut wire.message {
            PeerMessage::Primary(FromPrimary::Append { entry, .. })
            | PeerMessage::Answer(ToPrimary::Tail { entry, .. }) => match &mut entry.change {
                Change::Write { data, .. } => Some(data),
                Change::Activate
                | Change::Zero { .. }
                | Change::Code { .. }
                | Change::Inherit { .. }
                | Change::Copy { .. } => None,
            },
            PeerMessage::Primary(FromPrimary::CopyChunk { image, .. }) => image.as_mut(),
            _ => None,
        },
        _ => None,
    };
    if let Some(payload) = carried {
        flip(&mut payload.data, place);
    }
    frame
}

fn flip(data: &mut bytes::Bytes, place: u64) {
    if let Some(at) = ((place >> 3) as usize).checked_rem(data.len()) {
        let mut bytes = data.to_vec();
        bytes[at] ^= 1 << (place & 7);
        *data = bytes.into();
    }
}

/// Mutant: makes a member report an empty log to a new primary.
fn shorten_answer(mut frame: Frame) -> Frame {
    if let Frame::Peer(wire) = &mut frame
        && let PeerMessage::Answer(ToPrimary::Answer { last, .. }) = &mut wire.message
    {
        *last = Position::default();
    }
    frame
}

impl World {
    /// Sends a frame over a connection, if it is up.
    pub(crate) fn send(&mut self, key: LinkKey, forward: bool, frame: Frame) {
        let Some(link) = self.net.links.get(&key).filter(|link| link.ends.is_some()) else {
            return;
        };
        let generation = link.generation;
        let frame_faults = self.net.frame_faults;
        if self.random.chance(frame_faults.lost) {
            if let Some(link) = self.net.links.get_mut(&key) {
                link.holed = true;
            }
            return;
        }
        let frame = match self.mutant {
            Some(Mutant::ForgedLease) => self.forge_lease(key, frame),
            Some(Mutant::AlteredEntry) => self.alter_entry(frame),
            Some(Mutant::AlteredCopy) if self.migrations.running().is_some() => alter_copy(frame),
            Some(Mutant::SkippedTail) => shorten_answer(frame),
            _ => frame,
        };
        let way = ends(key, forward);
        let is_corrupted = self.net.filters.corrupts(way, || size(&frame), &mut self.random);
        // Without a payload that has checksums of its own, the frame's checksum fails.
        if is_corrupted && damage(frame.clone(), 0) == frame {
            return self.queue.put(0, Event::Ends(Ending::Garbled(key)));
        }
        let damaged = self.random.chance(frame_faults.damaged) || is_corrupted;
        let frame = if damaged { damage(frame, self.random.bits()) } else { frame };
        if self.random.chance(frame_faults.doubled) {
            let later = self.random.within(MS..100 * MS);
            let frame = frame.clone();
            self.queue.put(later, Event::Frame { key, generation, forward, frame });
        }
        let mut at = self.queue.now() + self.net.delay(way.0, &mut self.random);
        at += self.net.filters.retransmissions(way, || size(&frame), &mut self.random);
        if self.random.chance(frame_faults.late) {
            at += self.random.within(MS..50 * MS);
        } else if let Some(link) = self.net.links.get_mut(&key) {
            let way = &mut link.ways[usize::from(forward)];
            at = at.max(way.last);
            way.last = at;
        }
        self.queue.put_at(at, Event::Frame { key, generation, forward, frame });
    }

    /// Mutant: forges a grant for every lease request in the frame.
    fn forge_lease(&mut self, key: LinkKey, frame: Frame) -> Frame {
        let Frame::Leases(wires) = &frame else { return frame };
        let mut forged = Vec::new();
        for wire in wires {
            if let PeerMessage::Primary(FromPrimary::LeaseAsk { number }) = wire.message {
                let mut grant = wire.clone();
                grant.from = wire.to;
                grant.to = wire.from;
                grant.message = ToPrimary::LeaseGrant { number }.into();
                forged.push(grant);
            }
        }
        let Site::Server(asker) = key.0 else { return frame };
        let back = (Site::Server(key.1), asker);
        if let Some(link) = self.net.links.get(&back) {
            let generation = link.generation;
            let frame = Frame::Leases(forged);
            self.queue.put(MS, Event::Frame { key: back, generation, forward: true, frame });
        }
        frame
    }

    /// Mutant: replaces the data of 0.3% of appended entries, with matching checksums.
    fn alter_entry(&mut self, mut frame: Frame) -> Frame {
        use tidewater_proto::entry::Change;
        if let Frame::Peer(wire) = &mut frame
            && let PeerMessage::Primary(FromPrimary::Append { entry, .. }) = &mut wire.message
            && let Change::Write { extent, data } = &mut entry.change
            && self.random.chance(3)
        {
            *data = Payload::new(*extent, vec![7; data.data.len()].into());
        }
        frame
    }

    /// Delivers a frame, unless its connection is closed or partitioned or the receiver is paused.
    pub(crate) fn arrive(&mut self, key: LinkKey, generation: u64, forward: bool, frame: Frame) {
        let (from, to) = ends(key, forward);
        self.overwrites.count_copy(&frame);
        // Forged grants cross partitions.
        let forged = self.mutant == Some(Mutant::ForgedLease) && matches!(frame, Frame::Leases(_));
        let stalls =
            self.net.small_only.contains_key(&(from, to)) && size(&frame) > SMALL_BYTES_MAX;
        let cut = self.net.is_cut(from, to) && !forged
            || stalls
            || self.net.is_stalled(key, forward)
            || self.net.is_filtered(key);
        let paused = self.paused_until(key.1).filter(|_| forward);
        if let (Some(&(_, connection)), Site::Bulk(from)) = (self.net.ended.get(&generation), key.0)
        {
            let shard = self.servers.get_mut(&key.1).and_then(|s| s.shard());
            if let Some(shard) = shard.filter(|_| !cut && paused.is_none()) {
                shard.peer_frame(PeerShard { server: from, shard: 0 }, connection, frame);
                self.after(key.1);
            }
            return;
        }
        let Some(link) = self.net.links.get_mut(&key) else { return };
        if link.generation != generation || link.dead {
            return;
        }
        if cut {
            link.ways[usize::from(forward)].held.push(frame);
            return;
        }
        let Some(ends) = &link.ends else { return };
        if !forward {
            if let Site::Client(client) = key.0 {
                self.client_hears(client, key.1, frame);
            }
            return;
        }
        let server = key.1;
        if let Some(until) = paused {
            self.queue.put_at(until, Event::Frame { key, generation, forward, frame });
            return;
        }
        let Some(shard) = self.servers.get_mut(&server).and_then(|s| s.shard()) else { return };
        let keep = match (ends, key.0) {
            (Ends::Peer { connection, .. }, Site::Server(from) | Site::Bulk(from)) => {
                shard.peer_frame(PeerShard { server: from, shard: 0 }, *connection, frame)
            }
            (Ends::Client { client, .. }, _) => {
                let mut frame = frame;
                if self.mutant == Some(Mutant::UncheckedToken)
                    && let Frame::Request { request, .. } = &mut frame
                    && let Some(record) = self.meta.core.record(request.segment)
                {
                    request.token = request.token.max(record.token);
                }
                shard.client_frame(client, frame)
            }
            (Ends::Peer { .. }, Site::Client(_) | Site::Meta) => false,
        };
        self.after(server);
        if !keep {
            self.break_link(key, false);
        }
    }

    /// Sends the frames that a server has queued on its connections.
    pub(crate) fn carry(&mut self, server: ServerId) {
        let mut outlets = Vec::new();
        let of = |site| self.net.links.range((site, ServerId(0))..=(site, ServerId(u64::MAX)));
        let mut closed = Vec::new();
        for (&key, link) in [Site::Server(server), Site::Bulk(server)].into_iter().flat_map(of) {
            let Some(Ends::Peer { outlet, .. }) = &link.ends else { continue };
            outlets.push((key, outlet.clone()));
            if outlet.is_closed() {
                closed.push(key);
            }
        }
        let mut out = self.transmit(server, &outlets);
        for client in 0..self.clients.len() as u32 {
            let key = (Site::Client(client), server);
            let Some(link) = self.net.links.get(&key) else { continue };
            let Some(Ends::Client { replies, .. }) = &link.ends else { continue };
            out.extend(std::iter::from_fn(|| replies.take()).map(|frame| (key, false, frame)));
            if replies.is_closed() {
                closed.push(key);
            }
        }
        for (key, forward, frame) in out {
            if let Site::Client(client) = key.0 {
                self.check_reply(server, client, &frame);
            }
            self.send(key, forward, frame);
        }
        for key in closed {
            self.break_link(key, false);
        }
    }

    /// Discards the frames queued on a dead server's connections.
    pub(crate) fn drop_queued(&mut self, server: ServerId) {
        for (_, link) in self
            .net
            .links
            .iter_mut()
            .filter(|((from, to), _)| from.host() == Site::Server(server) || *to == server)
        {
            match &link.ends {
                Some(Ends::Peer { outlet, .. }) => while outlet.take().is_some() {},
                Some(Ends::Client { replies, .. }) => while replies.take().is_some() {},
                None => {}
            }
        }
    }

    /// Closes a connection and notifies its initiator.
    pub(crate) fn break_link(&mut self, key: LinkKey, refused: bool) {
        if let (Site::Bulk(from), true) = (key.0, self.net.is_up(key)) {
            self.net.end(key);
            return self.bulk_down(from, key.1);
        }
        let Some(link) = self.net.links.get_mut(&key) else { return };
        self.net.generations += 1;
        link.generation = self.net.generations;
        let dead = std::mem::take(&mut link.dead);
        link.holed = false;
        link.ways = Default::default();
        let ends = link.ends.take();
        match (ends, key.0) {
            (Some(Ends::Client { client, .. }), Site::Client(number)) => {
                // A server that has restarted since does not know this client.
                let shard = self.servers.get_mut(&key.1).and_then(|s| s.shard());
                if let Some(shard) = shard.filter(|_| !dead) {
                    shard.client_gone(&client);
                }
                self.client_loses(number, key.1);
            }
            (Some(Ends::Peer { .. }), Site::Server(from)) => self.link_down(from, key.1, refused),
            _ => {}
        }
    }

    /// Closes a connection on which a frame could not be decoded.
    pub(crate) fn garble(&mut self, key: LinkKey) {
        if let Site::Server(from) = key.0.host()
            && let Some(shard) = self.servers.get_mut(&key.1).and_then(|s| s.shard())
        {
            shard.peer_damaged(PeerShard { server: from, shard: 0 });
        }
        self.break_link(key, false);
    }

    fn link_down(&mut self, from: ServerId, to: ServerId, refused: bool) {
        self.net.end((Site::Bulk(from), to));
        let Some(server) = self.servers.get_mut(&from) else { return };
        let life = server.life();
        let Some(shard) = server.shard() else { return };
        shard.link_down(PeerShard { server: to, shard: 0 }, refused);
        self.after(from);
        self.queue.put(RECONNECT, Event::Connect { from, life, to });
    }

    fn bulk_down(&mut self, from: ServerId, to: ServerId) {
        let Some(server) = self.servers.get_mut(&from) else { return };
        let life = server.life();
        let Some(shard) = server.shard() else { return };
        shard.bulk_down(PeerShard { server: to, shard: 0 });
        self.after(from);
        self.queue.put(RECONNECT, Event::ConnectBulk { from, life, to });
    }

    /// Closes a dead server's connections. After a power failure (`silently`), peers are not notified.
    pub(crate) fn lose_links(&mut self, server: ServerId, silently: bool) {
        self.net.ended.retain(|_, (to, _)| *to != server);
        let keys: Vec<_> = self.net.links.keys().copied().collect();
        for key in keys {
            if key.0.host() == Site::Server(server) {
                self.net.links.remove(&key);
            } else if key.1 == server {
                // The shard that knew the client is gone.
                if let Some(link) = self.net.links.get_mut(&key)
                    && silently
                {
                    link.dead = true;
                } else {
                    self.break_link(key, false);
                }
            }
        }
    }

    /// Resets the stale connections to a server that has restarted.
    pub(crate) fn reset_links(&mut self, server: ServerId) {
        let dead = self.net.links.iter().filter(|((_, to), link)| *to == server && link.dead);
        let keys: Vec<_> = dead.map(|(key, _)| *key).collect();
        for key in keys {
            self.break_link(key, false);
        }
    }

    /// Draws the result of TCP's handshake, which needs no running process to complete.
    pub(crate) fn dial(&mut self, from: Site, to: ServerId) -> Result<(), PathFault> {
        let there = Site::Server(to);
        let server = &self.servers[&to];
        let is_lost = self.net.is_cut(from, there)
            || self.net.is_cut(there, from)
            || server.is_powered_off()
            || self.net.filters.loses_handshake(from, there, &mut self.random);
        match self.net.filters.rule(from, there) {
            _ if is_lost => Err(PathFault::NoConnection),
            Some(Rule::Drop | Rule::DropNew) => Err(PathFault::NoConnection),
            None if server.is_up() => Ok(()),
            Some(Rule::Reject) | None => Err(PathFault::Refused),
        }
    }

    /// Checks whether `from` can connect to `to`. The error holds the time until the attempt fails and
    /// whether it was refused.
    fn reach(&mut self, from: Site, to: ServerId) -> Result<(), (Micros, bool)> {
        match self.dial(from, to) {
            Ok(()) if self.paused_until(to).is_none() => Ok(()),
            Err(PathFault::Refused) => Err((0, true)),
            Ok(()) | Err(_) => Err((CONNECT_TIMEOUT, false)),
        }
    }

    /// A server tries to connect to another.
    pub(crate) fn connect(&mut self, from: ServerId, life: u64, to: ServerId) {
        let key = (Site::Server(from), to);
        let alive = self.servers[&from].is_life(life);
        if !alive || self.net.is_up(key) {
            return;
        }
        // The kernel accepts the connection, and a starved server completes the handshake when it next runs.
        if let Some(until) = self.paused_until(to)
            && self.starvation.starves(Site::Server(to))
            && until < self.queue.now() + CONNECT_TIMEOUT
        {
            return self.queue.put_at(until, Event::Connect { from, life, to });
        }
        match self.reach(key.0, to) {
            Err((after, refused)) => {
                self.queue.put(after, Event::NotConnected { from, life, to, refused });
            }
            Ok(()) => {
                self.open_peer(key, from, Lane::Prompt);
                self.queue.put(MS, Event::ConnectBulk { from, life, to });
            }
        }
    }

    /// Opens the bulk connection for rebuild traffic, provided the main connection is up.
    pub(crate) fn connect_bulk(&mut self, from: ServerId, life: u64, to: ServerId) {
        let prompt = (Site::Server(from), to);
        let key = (Site::Bulk(from), to);
        let alive = self.servers[&from].is_life(life);
        if !alive || !self.net.is_up(prompt) || self.net.is_up(key) {
            return;
        }
        // The handshake of a bulk connection is padded.
        let (near, far) = ends(key, true);
        let is_stalled = self.net.is_faulty(near, far) || self.net.is_faulty(far, near);
        match if is_stalled { Err((CONNECT_TIMEOUT, false)) } else { self.reach(near, to) } {
            Ok(()) => self.open_peer(key, from, Lane::Bulk),
            Err((after, _)) => {
                self.queue.put(after + RECONNECT, Event::ConnectBulk { from, life, to });
            }
        }
    }

    fn open_peer(&mut self, key: LinkKey, from: ServerId, lane: Lane) {
        let far = self.servers.get_mut(&key.1).and_then(|s| s.shard()).expect("reached");
        let connection = far.peer_connected(PeerShard { server: from, shard: 0 }, lane);
        let outlet = SimOutlet::default();
        let near: Rc<dyn Outlet> = Rc::new(outlet.clone());
        self.open_link(key, Ends::Peer { outlet, connection });
        let shard = self.servers.get_mut(&from).and_then(|s| s.shard()).expect("alive");
        shard.link_up(PeerShard { server: key.1, shard: 0 }, lane, near);
        self.after(from);
    }

    /// A server could not connect to another.
    pub(crate) fn not_connected(&mut self, from: ServerId, life: u64, to: ServerId, refused: bool) {
        if self.servers[&from].is_life(life) && !self.net.is_up((Site::Server(from), to)) {
            self.link_down(from, to, refused);
        }
    }

    fn open_link(&mut self, key: LinkKey, ends: Ends) {
        self.net.generations += 1;
        let generation = self.net.generations;
        let link = Link { generation, ends: Some(ends), ..Link::default() };
        self.net.links.insert(key, link);
    }

    /// Connects a client to a running server.
    pub(crate) fn open_client(&mut self, client: u32, to: ServerId, hello: &rpc::HelloClient) {
        let key = (Site::Client(client), to);
        let shard = self.servers.get_mut(&to).and_then(|s| s.shard()).expect("reached");
        let replies = SimOutlet::default();
        let client = shard.client_connected(hello, Rc::new(replies.clone()));
        self.open_link(key, Ends::Client { client, replies });
    }

    /// Ends frame faults and breaks every connection that lost a frame.
    pub(crate) fn end_frame_faults(&mut self) {
        self.net.frame_faults = FrameFaults::default();
        let holed = self.net.links.iter().filter(|(_, link)| link.holed);
        let keys: Vec<_> = holed.map(|(key, _)| *key).collect();
        for key in keys {
            self.break_link(key, false);
        }
    }

    /// After a partition heals, resends the held frames or, at random, breaks their connection.
    pub(crate) fn release_held(&mut self) {
        let keys: Vec<_> = self.net.links.keys().copied().collect();
        for key in keys {
            for forward in [true, false] {
                let (from, to) = ends(key, forward);
                if self.net.is_faulty(from, to) {
                    continue;
                }
                let Some(link) = self.net.links.get_mut(&key) else { continue };
                let held = std::mem::take(&mut link.ways[usize::from(forward)].held);
                if !held.is_empty() && self.random.chance(300) {
                    self.break_link(key, false);
                    break;
                }
                for frame in held {
                    self.send(key, forward, frame);
                }
            }
        }
    }
}

/// Mutant: changes a byte of a chunk image outside every register, where only verification can notice it.
fn alter_copy(mut frame: Frame) -> Frame {
    use tidewater_proto::rpc::stream_body::Kind;
    // A stream checks its images by hash, so make the sender fall back to plain ones.
    if let Frame::Stream(body) = &mut frame
        && matches!(body.kind(), Kind::Want | Kind::Staged)
    {
        body.set_kind(Kind::Refused);
    }
    if let Frame::Peer(wire) = &mut frame
        && let PeerMessage::Primary(FromPrimary::CopyChunk { image: Some(image), .. }) =
            &mut wire.message
    {
        let mut data = image.data.to_vec();
        data[CHUNK_BYTES as usize / 2] ^= 1;
        let chunk = Extent::new(0, CHUNK_BYTES, CHUNK_BYTES).expect("a chunk is an extent");
        *image = Payload::new(chunk, data.into());
    }
    frame
}
