//! A volume of one segment, and a client that writes to it at a fixed depth.

use std::{collections::BTreeMap, rc::Rc};

use tidewater_chunkserver::shard::{Client, Outlet as _, SimOutlet};
use tidewater_proto::{
    entry::Payload,
    frame::Frame,
    geometry::Extent,
    ids::{OpId, SegmentId, ServerId, SessionId},
    peer::{Action, Reply, Request},
    record::SegmentRecord,
    rpc,
};

use super::cluster::{Cluster, SEGMENT_BYTES};
use crate::{bandwidth::PACKET_BYTES, queue::Micros, random::Random};

/// The connection to the primary.
struct Connection {
    server: ServerId,
    client: Client,
    requests: SimOutlet,
    replies: SimOutlet,
    /// A request that has arrived, but that the shard holds back.
    held: Option<Frame>,
}

pub(super) struct Tenant {
    pub(super) segment: SegmentId,
    /// The requests to keep open.
    pub(super) depth: usize,
    /// The least time between two new requests.
    pause: Micros,
    data: Vec<u8>,
    connection: Option<Connection>,
    /// The start time and the action of each open request.
    open: BTreeMap<u64, (Micros, Action<Payload>)>,
    last_number: u64,
    next_at: Micros,
    pub(super) written_bytes: u64,
    /// When a request last succeeded.
    served_at: Micros,
}

pub(super) fn primary(record: &SegmentRecord) -> ServerId {
    record.member(record.primary).expect("the primary is a member").server
}

impl Tenant {
    pub(super) fn new(
        segment: SegmentId,
        (bytes, depth, pause): (u64, usize, Micros),
        random: &mut Random,
    ) -> Self {
        // Transfers must not be able to compress the data.
        let data = (0..bytes / 8).flat_map(|_| random.bits().to_le_bytes()).collect();
        let (connection, open) = Default::default();
        Self {
            segment,
            depth,
            pause,
            data,
            connection,
            open,
            last_number: 0,
            next_at: 0,
            written_bytes: 0,
            served_at: 0,
        }
    }

    /// How long the oldest open request has waited.
    pub(super) fn waited(&self, now: Micros) -> Micros {
        self.open.values().next().map_or(0, |(since, _)| now - since)
    }

    /// How long requests have been open without any succeeding.
    pub(super) fn stalled(&self, now: Micros) -> Micros {
        self.waited(now).min(now - self.served_at)
    }

    /// Follows the primary, takes the replies, and queues new requests.
    pub(super) fn step(&mut self, cluster: &mut Cluster) {
        let (now, record) = (cluster.now(), std::sync::Arc::clone(&cluster.records[&self.segment]));
        let (mut unsent, server) = (Vec::<u64>::new(), primary(&record));
        let is_current = self.connection.as_ref().is_some_and(|known| known.server == server);
        if !is_current && let Some(primary) = cluster.servers.get_mut(&server) {
            let volume = self.segment.volume.0;
            let hello = rpc::HelloClient { volume, session: volume, ..Default::default() };
            let (requests, replies) = (SimOutlet::default(), SimOutlet::default());
            let client = primary.shard.client_connected(&hello, Rc::new(replies.clone()));
            self.connection = Some(Connection { server, client, requests, replies, held: None });
            unsent.extend(self.open.keys());
        }
        let Some(connection) = &self.connection else { return };
        while let Some(Frame::Reply { id, reply }) = connection.replies.take() {
            if let Reply::Done(_) = reply {
                self.served_at = now;
                self.written_bytes += self.open.remove(&id).map_or(0, |_| self.data.len() as u64);
            } else {
                unsent.push(id);
            }
        }
        while self.open.len() < self.depth && now >= self.next_at {
            (self.last_number, self.next_at) = (self.last_number + 1, now + self.pause);
            let bytes = self.data.len() as u64;
            let extent =
                Extent::new(self.last_number * bytes % SEGMENT_BYTES, bytes, SEGMENT_BYTES);
            let extent = extent.expect("the size divides the segment");
            // Each write differs, so that transfers cannot deduplicate the data.
            self.data[..8].copy_from_slice(&self.last_number.to_le_bytes());
            let data = Payload::new(extent, self.data.clone().into());
            self.open.insert(self.last_number, (now, Action::Write { extent, data }));
            unsent.push(self.last_number);
        }
        for id in unsent {
            let Some((_, action)) = self.open.get(&id) else { continue };
            let request = Request {
                segment: self.segment,
                epoch: record.epoch,
                token: record.token,
                op: OpId { session: SessionId(self.segment.volume.0), number: id },
                lowest_open: self.open.keys().next().copied().unwrap_or(id),
                action: action.clone(),
            };
            connection.requests.send(&Frame::Request { id, request });
        }
    }

    /// Carries one packet to the primary, if it reads the connection and has bandwidth left. Returns whether one was sent.
    pub(super) fn carry(&mut self, cluster: &mut Cluster) -> bool {
        let Some(connection) = &mut self.connection else { return false };
        let Some(server) = cluster.servers.get_mut(&connection.server) else { return false };
        let mut sent = 0;
        if connection.held.is_none() {
            (sent, connection.held) =
                connection.requests.transmit(PACKET_BYTES.min(server.ingress));
            server.ingress -= sent;
        }
        if let Some(frame) = connection.held.take_if(|frame| !server.shard.holds_back(frame)) {
            server.shard.client_frame(&connection.client, frame);
        }
        sent > 0
    }
}
