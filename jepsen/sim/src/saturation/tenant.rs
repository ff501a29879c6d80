//! A volume of one segment, and a production session that writes to it at a fixed depth.

use std::{collections::BTreeMap, rc::Rc, time::Duration};

use tidewater_chunkserver::shard::{Client, Outlet as _, SimOutlet};
use tidewater_client::{
    Open,
    simulation::{HostedSession, MetaRequest},
    split::Part,
};
use tidewater_meta::sim::{Command, Done};
use tidewater_proto::{
    entry::Payload,
    frame::Frame,
    geometry::Extent,
    ids::{Revision, SegmentId, ServerId},
    peer::{Action, HELD_NOTICE, Refusal, Reply},
    record::SegmentRecord,
    rpc::{self, hello::Who},
};

use super::cluster::{Cluster, SEGMENT_BYTES};
use crate::{
    bandwidth::{PACKET_BYTES, Receipt},
    client_calls::{attach_reply, find_reply, hear_client, list_reply},
    machines::{Answer, Connection, Machines, Output},
    queue::{MS, Micros},
    random::Random,
};

/// The interval between a shard's notices that it holds a request back, as in production.
const HELD_NOTICE_INTERVAL: Micros = 200 * MS;
/// A deep queue on a slow link can take longer than the default timeout to drain.
const IO_TIMEOUT: Duration = Duration::from_mins(10);

/// A connection that carries requests.
struct Link {
    client: Client,
    requests: SimOutlet,
    replies: SimOutlet,
    receipt: Receipt,
    /// A request that has arrived, but that the shard holds back.
    held: Option<Frame>,
    /// When that request arrived, or the shard last sent a notice about it.
    noticed_at: Micros,
}

pub(super) struct Tenant {
    /// The number of the tenant's machine.
    number: u32,
    pub(super) segment: SegmentId,
    /// The requests to keep open.
    pub(super) depth: usize,
    /// The least time between two new requests.
    pause: Micros,
    data: Vec<u8>,
    session: Option<Rc<HostedSession>>,
    links: BTreeMap<Connection, Link>,
    /// The record that the session's watch has received.
    announced: Revision,
    /// The start time of each open request.
    open: BTreeMap<u64, Micros>,
    last_run: u64,
    next_at: Micros,
    pub(super) written_bytes: u64,
    /// When a request last succeeded.
    served_at: Micros,
}

pub(super) fn primary(record: &SegmentRecord) -> ServerId {
    record.member(record.primary).expect("the primary is a member").server
}

impl Tenant {
    /// Starts to attach the volume that the cluster has created as its `number`th.
    pub(super) fn new(
        number: u32,
        segment: SegmentId,
        (bytes, depth, pause): (u64, usize, Micros),
        machines: &mut Machines,
        random: &mut Random,
    ) -> Self {
        let options = Open::shared().io_timeout(IO_TIMEOUT);
        machines.attach(number, &format!("v{number}"), options, number.into());
        Self {
            number,
            segment,
            depth,
            pause,
            // Transfers must not be able to compress the data.
            data: (0..bytes / 8).flat_map(|_| random.bits().to_le_bytes()).collect(),
            session: None,
            links: BTreeMap::new(),
            announced: Revision(0),
            open: BTreeMap::new(),
            last_run: 0,
            next_at: 0,
            written_bytes: 0,
            served_at: 0,
        }
    }

    /// Changes the load. Requests can only become smaller.
    pub(super) fn set_load(&mut self, (bytes, depth, pause): (u64, usize, Micros)) {
        self.data.truncate(bytes as usize);
        self.depth = depth;
        self.pause = pause;
    }

    /// How long the oldest open request has waited.
    pub(super) fn waited(&self, now: Micros) -> Micros {
        self.open.values().next().map_or(0, |since| now - since)
    }

    /// How long requests have been open without any succeeding.
    pub(super) fn stalled(&self, now: Micros) -> Micros {
        self.waited(now).min(now - self.served_at)
    }

    /// Delivers route updates and server replies to the session, and submits writes up to the queue depth.
    pub(super) fn step(&mut self, cluster: &Cluster, machines: &mut Machines) {
        let now = cluster.now();
        let record = &cluster.records[&self.segment];
        if std::mem::replace(&mut self.announced, record.revision) != record.revision {
            machines.announce(self.number, record);
        }
        self.links.retain(|connection, _| cluster.servers.contains_key(&connection.server));
        for (&connection, link) in &mut self.links {
            if link.held.is_some() && now >= link.noticed_at + HELD_NOTICE_INTERVAL {
                link.noticed_at = now;
                let reply = Reply::Refused(Refusal::Busy);
                link.replies.send(&Frame::Reply { id: HELD_NOTICE, reply });
            }
            while let Some(frame) = link.replies.take() {
                machines.deliver(connection, frame);
            }
        }
        let Some(session) = &self.session else { return };
        while self.open.len() < self.depth && now >= self.next_at {
            self.last_run += 1;
            self.next_at = now + self.pause;
            let run = self.last_run;
            let bytes = self.data.len() as u64;
            let extent = Extent::new(run * bytes % SEGMENT_BYTES, bytes, SEGMENT_BYTES);
            let extent = extent.expect("the size divides the segment");
            // Each write differs, so that transfers cannot deduplicate the data.
            self.data[..8].copy_from_slice(&run.to_le_bytes());
            let data = Payload::new(extent, self.data.clone().into());
            let part = Part { segment: self.segment.index, extent, at: 0 };
            let reply = session.request(part, Action::Write { extent, data }, false);
            let task = async move { Output::Done { run, result: reply.await } };
            machines.spawn(self.number, Box::pin(task));
            self.open.insert(run, now);
        }
    }

    /// Handles an output of the session. Only its requests take time and bandwidth.
    pub(super) fn take_output(
        &mut self,
        output: Output,
        cluster: &mut Cluster,
        machines: &Machines,
    ) -> Result<(), String> {
        match output {
            Output::Dial(connection) => machines.accept(connection),
            Output::Frame(connection, Frame::Hello(hello)) => {
                self.greet(connection, &hello, cluster, machines);
            }
            Output::Frame(connection, frame) => {
                if let Some(link) = self.links.get(&connection) {
                    link.requests.send(&frame);
                }
            }
            Output::Closed(connection) => {
                if let Some(link) = self.links.remove(&connection)
                    && let Some(server) = cluster.servers.get_mut(&connection.server)
                {
                    server.shard.client_gone(&link.client);
                }
            }
            Output::Call { ask, request, .. } => machines.answer(ask, self.call(request, cluster)?),
            Output::Attached(opened) => {
                self.session = Some(opened.map_err(|error| error.to_string())?);
            }
            Output::DiskRead(_) => unreachable!("tenants have no access to disks"),
            Output::Done { run, result } => {
                result.map_err(|error| format!("INV-LOAD: {}: {error}", self.segment))?;
                self.open.remove(&run);
                self.served_at = cluster.now();
                self.written_bytes += self.data.len() as u64;
            }
        }
        Ok(())
    }

    fn greet(
        &mut self,
        connection: Connection,
        hello: &rpc::Hello,
        cluster: &mut Cluster,
        machines: &Machines,
    ) {
        let Some(server) = cluster.servers.get_mut(&connection.server) else { return };
        if let Some(Who::Client(identity)) = &hello.who {
            let replies = SimOutlet::default();
            let client = server.shard.client_connected(identity, Rc::new(replies.clone()));
            let requests = SimOutlet::default();
            let link = Link {
                client,
                requests,
                replies,
                receipt: Receipt::default(),
                held: None,
                noticed_at: 0,
            };
            self.links.insert(connection, link);
        }
        machines.welcome(connection);
    }

    fn call(&self, request: MetaRequest, cluster: &mut Cluster) -> Result<Answer, String> {
        let now = cluster.now();
        let meta = &mut cluster.meta;
        Ok(match request {
            MetaRequest::Attach(attach) => {
                let command = Command::attach(&attach.volume, false, attach.request, String::new());
                let Ok(Done::Session(session)) = meta.apply(now / MS, &command) else {
                    return Err(format!("cannot attach {}", attach.volume));
                };
                attach_reply(meta, self.segment.volume, SEGMENT_BYTES, session)
            }
            MetaRequest::ListSegments(_) => Ok(list_reply(meta.record(self.segment))),
            MetaRequest::FindSegment(_) => Ok(find_reply(meta.record(self.segment))),
            MetaRequest::SendHeartbeats(beats) => Ok(hear_client(meta, &beats, now)),
            other => return Err(format!("the session of {} calls {other:?}", self.segment)),
        })
    }

    /// Carries one packet to each server that reads its connection and has bandwidth left. Returns whether any was sent.
    pub(super) fn carry(&mut self, cluster: &mut Cluster) -> bool {
        let now = cluster.now();
        let mut has_sent = false;
        for (connection, link) in &mut self.links {
            let Some(server) = cluster.servers.get_mut(&connection.server) else { continue };
            if link.held.is_none() {
                let (sent, frame) = link.requests.transmit(PACKET_BYTES.min(server.ingress));
                server.ingress -= sent;
                has_sent |= sent > 0;
                if let Some((received, is_first)) = link.receipt.add(sent, frame.is_some())
                    && let Some(notice) =
                        server.shard.client_progress(&link.client, received, is_first)
                {
                    link.replies.send(&notice);
                }
                link.held = frame;
                link.noticed_at = now;
            }
            if let Some(frame) = link.held.take_if(|frame| !server.shard.holds_back(frame)) {
                server.shard.client_frame(&link.client, frame);
            }
        }
        has_sent
    }
}
