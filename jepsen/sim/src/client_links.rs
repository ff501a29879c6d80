//! Carries the connections of the clients' sessions over the simulated network.

use std::collections::BTreeMap;

use tidewater_proto::{
    entry::Payload,
    frame::Frame,
    geometry::Extent,
    ids::{SegmentId, ServerId},
    peer::{Action, Reply, Request},
    rpc::{self, PathFault, hello::Who},
};

use crate::{
    machines::Connection,
    mutant::Mutant,
    net::{Site, size},
    world::{Event, World},
};

/// The width of the window of operation numbers under [`Mutant::NumberPerTry`].
const RENUMBERED_WINDOW: u64 = 256;

#[derive(Debug)]
pub(crate) enum Step {
    Accepted,
    Refused,
    /// The reply to a `Hello` arrives. A probe has no identity.
    Welcomed(Option<Box<rpc::HelloClient>>),
}

/// The connection that carries a session's requests to one server.
struct Established {
    connection: Connection,
    /// The segment of each unanswered request, and the extent of a read.
    requests: BTreeMap<u64, (SegmentId, Option<Extent>)>,
}

#[derive(Default)]
pub(crate) struct ClientLinks {
    servers: BTreeMap<ServerId, Established>,
    /// The last operation number that [`Mutant::NumberPerTry`] has assigned.
    last_number: u64,
}

impl ClientLinks {
    pub(crate) fn segment_of(&self, server: ServerId, request: u64) -> Option<SegmentId> {
        Some(self.servers.get(&server)?.requests.get(&request)?.0)
    }

    fn established(&mut self, connection: Connection) -> Option<&mut Established> {
        self.servers.get_mut(&connection.server).filter(|known| known.connection == connection)
    }
}

impl World {
    pub(crate) fn client_dials(&mut self, client: u32, connection: Connection) {
        let step = match self.dial(Site::Client(client), connection.server) {
            Ok(()) => Step::Accepted,
            Err(PathFault::Refused) => Step::Refused,
            Err(_) => return,
        };
        let round_trip = 2 * self.net.delay(Site::Client(client), &mut self.random);
        self.queue.put(round_trip, Event::Handshake { client, connection, step });
    }

    pub(crate) fn client_sends(&mut self, client: u32, connection: Connection, frame: Frame) {
        match frame {
            Frame::Hello(ref hello) => {
                let identity = match &hello.who {
                    Some(Who::Client(identity)) => Some(Box::new(identity.clone())),
                    _ => None,
                };
                let took = self.exchange(Site::Client(client), connection.server, size(&frame));
                if let Some(took) = took {
                    let is_corrupt = self.corrupts_exchange(
                        Site::Client(client),
                        connection.server,
                        size(&frame),
                    );
                    let step = if is_corrupt { Step::Refused } else { Step::Welcomed(identity) };
                    self.queue.put(took, Event::Handshake { client, connection, step });
                }
            }
            Frame::Request { id, request } => self.send_request(client, connection, id, request),
            other => self.fail(format!("client {client} sends {other:?}")),
        }
    }

    pub(crate) fn handshake_step(&mut self, client: u32, connection: Connection, step: Step) {
        let server = connection.server;
        match step {
            _ if !self.machines.is_open(connection) => {}
            Step::Accepted => self.machines.accept(connection),
            Step::Refused => self.machines.reset(connection),
            Step::Welcomed(_) if !self.servers[&server].is_up() => self.machines.reset(connection),
            Step::Welcomed(None) => self.machines.welcome(connection),
            Step::Welcomed(Some(identity)) => {
                self.open_client(client, server, &identity);
                let established = Established { connection, requests: BTreeMap::new() };
                self.clients[client as usize].links.servers.insert(server, established);
                self.machines.welcome(connection);
            }
        }
    }

    fn send_request(
        &mut self,
        client: u32,
        connection: Connection,
        id: u64,
        mut request: Request<Payload>,
    ) {
        let links = &mut self.clients[client as usize].links;
        let Some(established) = links.established(connection) else { return };
        let read = if let Action::Read { extent } = request.action { Some(extent) } else { None };
        established.requests.insert(id, (request.segment, read));
        if self.mutant == Some(Mutant::NumberPerTry) && request.op.number > 0 {
            links.last_number += 1;
            request.op.number = links.last_number;
            request.lowest_open = links.last_number.saturating_sub(RENUMBERED_WINDOW);
        }
        if self.cloned.enabled {
            self.aim_at_replacement(connection.server, request.segment.index, &request.action);
        }
        self.tally.tries += 1;
        self.send((Site::Client(client), connection.server), true, Frame::Request { id, request });
    }

    /// Delivers a reply to a client.
    pub(crate) fn client_hears(&mut self, client: u32, server: ServerId, frame: Frame) {
        let Frame::Reply { id, mut reply } = frame else {
            return self.fail(format!("client {client} received a frame other than a reply"));
        };
        let links = &mut self.clients[client as usize].links;
        let Some(established) = links.servers.get_mut(&server) else { return };
        let connection = established.connection;
        let request = established.requests.remove(&id);
        if let (Reply::Located(located), Some((segment, _))) = (&mut reply, request) {
            self.observe_locations(server, segment.index, located);
        }
        let read = request.and_then(|(_, read)| read);
        if self.mutant == Some(Mutant::UncheckedSums)
            && let (Reply::Data(payload), Some(extent)) = (&mut reply, read)
        {
            *payload = Payload::new(extent, payload.data.clone());
        }
        self.machines.deliver(connection, Frame::Reply { id, reply });
    }

    pub(crate) fn client_closes(&mut self, client: u32, connection: Connection) {
        if self.clients[client as usize].links.established(connection).is_some() {
            self.break_link((Site::Client(client), connection.server), false);
        }
    }

    /// Reports to the session that its connection to `server` has ended.
    pub(crate) fn client_loses(&mut self, client: u32, server: ServerId) {
        if let Some(lost) = self.clients[client as usize].links.servers.remove(&server) {
            self.machines.reset(lost.connection);
        }
    }
}
