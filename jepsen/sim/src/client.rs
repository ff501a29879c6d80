//! A simulated client: passes the workload's requests to a production session, and the session's outputs to the world.

use std::{collections::BTreeMap, rc::Rc, time::Duration};

use tidewater_client::{
    BlockError, Kind, Outcome,
    simulation::{HostedSession, MetaRequest},
    split::Part,
};
use tidewater_proto::{
    entry::Payload,
    peer::{Action as Ask, Reply},
};
use tokio::time::timeout;

use crate::{
    application::Process,
    client_calls::Caller,
    client_links::ClientLinks,
    direct::CURRENT_RUN,
    machines::Output,
    meta::Call,
    net::Site,
    queue::{Micros, SECOND},
    world::World,
};

/// Deadline for a request, including all retries.
pub(crate) const IO_TIMEOUT: Micros = 12 * SECOND;

/// Final result of one request.
#[derive(Clone, Debug)]
pub(crate) enum PartDone {
    Reply(Reply),
    Hole,
    Failed(Kind, Outcome),
}

/// One request to one segment.
pub(crate) struct Run {
    pub(crate) process: usize,
    pub(crate) part: Part,
    pub(crate) ask: Ask<Payload>,
    /// When the first request for this part began. A clone may need several.
    pub(crate) began: Micros,
}

/// A client process.
#[derive(Default)]
pub(crate) struct Client {
    pub(crate) session: Option<Rc<HostedSession>>,
    /// The history's process number for the pending attach.
    pub(crate) attaching: Option<u64>,
    /// Earliest time at which the client may take the volume over.
    pub(crate) takes_over_at: Micros,
    pub(crate) processes: Vec<Process>,
    pub(crate) links: ClientLinks,
    /// The requests in flight, each with the time at which the session received it.
    runs: BTreeMap<u64, (Micros, Run)>,
    last_run: u64,
}

impl Client {
    pub(crate) fn new(processes: Vec<Process>) -> Self {
        Self { processes, ..Self::default() }
    }

    /// Whether the client has a session that is not fenced.
    pub(crate) fn is_attached(&self) -> bool {
        self.session.as_ref().is_some_and(|session| !session.is_fenced())
    }

    /// The range of a request in flight.
    pub(crate) fn part_of(&self, run: u64) -> Part {
        self.runs[&run].1.part
    }

    /// When each request in flight began.
    pub(crate) fn waits(&self) -> impl Iterator<Item = Micros> {
        self.runs.values().map(|&(since, _)| since)
    }
}

impl World {
    /// Starts one request of an operation. Returns false if the client has no session.
    pub(crate) fn start_run(
        &mut self,
        client: u32,
        process: usize,
        part: Part,
        ask: Ask<Payload>,
    ) -> bool {
        self.submit(client, Run { process, part, ask, began: self.queue.now() })
    }

    /// Passes a request to the client's session. Returns false if there is none.
    pub(crate) fn submit(&mut self, client: u32, request: Run) -> bool {
        let now = self.queue.now();
        let own = &mut self.clients[client as usize];
        let Some(session) = &own.session else { return false };
        // Zeroing a clone's inherited data places the segment.
        let places = self.cloned.enabled && matches!(request.ask, Ask::Zero { .. });
        let reply = session.request(request.part, request.ask.clone(), places);
        // The session times out each request by itself. A part's further requests share the deadline of its first.
        let time_left = (request.began < now)
            .then(|| Duration::from_micros((request.began + IO_TIMEOUT).saturating_sub(now)));
        own.last_run += 1;
        let run = own.last_run;
        own.runs.insert(run, (now, request));
        let task = async move {
            let expired = Err(BlockError {
                kind: Kind::TimedOut,
                outcome: Outcome::Unknown,
                offset: 0,
                len: 0,
                tries: 0,
            });
            let result = match time_left {
                Some(limit) => timeout(limit, reply).await.unwrap_or(expired),
                None => reply.await,
            };
            Output::Done { run, result }
        };
        self.machines.spawn(client, Box::pin(CURRENT_RUN.scope(run, task)));
        true
    }

    pub(crate) fn take_output(&mut self, client: u32, output: Output) {
        match output {
            Output::Dial(connection) => self.client_dials(client, connection),
            Output::Frame(connection, frame) => self.client_sends(client, connection, frame),
            Output::Closed(connection) => self.client_closes(client, connection),
            Output::Call { ask, request, is_repeated } => {
                if let MetaRequest::SendHeartbeats(heartbeats) = &request {
                    self.observe_client_heartbeat(client, heartbeats, is_repeated);
                }
                self.call(Site::Client(client), Call::Client(Caller { client, ask }, request));
            }
            Output::DiskRead(read) => self.begin_disk_read(client, read),
            Output::Attached(opened) => self.attach_ended(client, opened.ok()),
            Output::Done { run, result } => self.finish_run(client, run, result),
        }
    }

    fn finish_run(&mut self, client: u32, number: u64, result: Result<Option<Reply>, BlockError>) {
        let runs = &mut self.clients[client as usize].runs;
        let (_, run) = runs.remove(&number).expect("a request ends once");
        let Run { process, part, .. } = run;
        let done = match result {
            Ok(Some(reply)) => PartDone::Reply(reply),
            Ok(None) => PartDone::Hole,
            Err(error) => {
                self.check_request_error(&error);
                PartDone::Failed(error.kind, error.outcome)
            }
        };
        self.check_direct_read(client, number, &done);
        let done = if self.cloned.enabled {
            self.follow_inheritance(client, run, done)
        } else {
            Some(done)
        };
        if let Some(done) = done {
            self.part_done(client, process, part, done);
        }
    }

    /// Ends the client's session with all its requests and connections, but leaves its attachment.
    pub(crate) fn drop_session(&mut self, client: u32) {
        let own = &mut self.clients[client as usize];
        own.session = None;
        own.runs.clear();
        self.machines.kill(client);
        for server in self.servers.keys().copied().collect::<Vec<_>>() {
            self.break_link((Site::Client(client), server), false);
        }
    }
}
