//! A simulated client: drives the production retry state machine, operation window and request splitter.

use std::{collections::BTreeMap, rc::Rc, sync::Arc};

use tidewater_client::{
    Kind, Outcome, Window,
    retry::{Action, Class, End, Event as RetryEvent, Retry},
    split::Part,
};
use tidewater_proto::{
    entry::Payload,
    frame::Frame,
    geometry::Extent,
    ids::{Epoch, OpId, ServerId, SessionId, Token},
    peer::{Action as Ask, Refusal, Reply, Request},
    record::{Route, SegmentRecord},
    rpc,
};

use crate::{
    application::Process,
    clone::Ended,
    meta::{Call, VOLUME_ID, segment},
    mutant::Mutant,
    net::Site,
    queue::{MS, Micros, SECOND},
    watchdog::Watchdog,
    world::{Event, World},
};

/// Deadline for a request, including all retries.
pub(crate) const IO_TIMEOUT: Micros = 12 * SECOND;
/// Timeout of a single attempt, as in production.
const TRY_TIMEOUT: Micros = 525 * MS;
/// Timeout of a metadata lookup, as in production.
const LOOKUP_TIMEOUT: Micros = 600 * MS;
const PLACE_TIMEOUT: Micros = 5 * SECOND;
const CHECK_TIMEOUT: Micros = SECOND;

/// A reply from the metadata cluster.
#[derive(Clone, Debug)]
pub(crate) enum Answer {
    /// The segment's record, or `None` if the segment does not exist.
    Segment(Option<Arc<SegmentRecord>>),
    /// The attachment's token; none if it has ended.
    Attachment(Option<Token>),
    /// The attachment has ended before it was ready.
    NotAttached { request: String },
    /// An attachment is ready.
    Attached { request: String, session: SessionId, token: Token, records: Vec<Arc<SegmentRecord>> },
}

/// Final result of one request.
#[derive(Clone, Debug)]
pub(crate) enum PartDone {
    Reply(Reply),
    Hole,
    Failed(Kind, Outcome),
}

/// State of one request to one segment, across all its attempts.
struct Run {
    process: usize,
    part: Part,
    retry: Retry,
    number: u64,
    ask: Ask<Payload>,
    deadline: Micros,
    answer: Option<Reply>,
}

/// A request that was sent and waits for its reply.
struct Try {
    run: u64,
    server: ServerId,
    /// The attempt has timed out. Its result is buffered until the retry logic chooses to keep waiting.
    late: bool,
    /// Result that arrived while `late` was set.
    missed: Option<TryEnd>,
}

/// How a try ended.
enum TryEnd {
    Reply(Reply),
    ConnectionLost,
}

/// Liveness tracking for a connection.
#[derive(Clone, Copy, Debug, Default)]
struct Heard {
    frames: u64,
    /// Frame count and time at the first timeout since the last received frame.
    silent_since: Option<(u64, Micros)>,
}

/// Client state for one attachment.
pub(crate) struct Session {
    pub(crate) id: SessionId,
    pub(crate) token: Token,
    pub(crate) fenced: bool,
    pub(crate) watchdog: Watchdog,
    window: Window,
    routes: BTreeMap<u32, Rc<Route>>,
    runs: BTreeMap<u64, Run>,
    tries: BTreeMap<u64, Try>,
    /// Pending metadata calls: maps each call id to the request that waits for it.
    asks: BTreeMap<u64, u64>,
    /// Requests waiting for a connection, by server.
    connecting: BTreeMap<ServerId, Vec<(u64, Epoch)>>,
    heard: BTreeMap<ServerId, Heard>,
}

/// A client process.
pub(crate) struct Client {
    pub(crate) session: Option<Session>,
    /// Pending attach: request id, process number in the history, and start time.
    pub(crate) attaching: Option<(String, u64, Micros)>,
    pub(crate) exclusive: bool,
    /// Earliest time at which the client may take the volume over.
    pub(crate) takes_over_at: Micros,
    pub(crate) processes: Vec<Process>,
    /// Counter that gives requests, attempts and metadata calls unique ids.
    numbers: u64,
}

fn class(ask: &Ask<Payload>) -> Class {
    match ask {
        Ask::Read { .. }
        | Ask::Extents { .. }
        | Ask::ReadSnapshot { .. }
        | Ask::MapSnapshot { .. } => Class::Read,
        Ask::Write { .. } | Ask::Compare { .. } | Ask::CopyUp { .. } => Class::Write,
        Ask::Zero { .. } => Class::Zero,
        Ask::Flush { .. } => Class::Flush,
    }
}

/// INV-SUM: bytes count as an answer only if they match their checksums.
fn judge(reply: &Reply, read: Option<Extent>, verifies: bool) -> RetryEvent {
    match (reply, read) {
        (Reply::Data(payload), Some(extent)) => {
            let whole = payload.data.len() as u64 == extent.len();
            let sound = whole && (!verifies || payload.verify(extent).is_ok());
            if sound { RetryEvent::Answered } else { RetryEvent::Damaged }
        }
        (Reply::PartlyInherited(partial), _) => {
            judge(&Reply::Data(partial.1.clone()), read, verifies)
        }
        (Reply::Inherited, _) => RetryEvent::Answered,
        (Reply::Data(_), None) | (_, Some(_)) => RetryEvent::Damaged,
        (_, None) => RetryEvent::Answered,
    }
}

impl Session {
    pub(crate) fn new(id: SessionId, token: Token, records: &[Arc<SegmentRecord>]) -> Self {
        let route = |r: &Arc<SegmentRecord>| (r.segment.index, Rc::new(Route::from(r.as_ref())));
        Self {
            id,
            token,
            fenced: false,
            watchdog: Watchdog::default(),
            window: Window::new(),
            routes: records.iter().map(route).collect(),
            runs: BTreeMap::new(),
            tries: BTreeMap::new(),
            asks: BTreeMap::new(),
            connecting: BTreeMap::new(),
            heard: BTreeMap::new(),
        }
    }

    fn learn(&mut self, route: Route) {
        let index = route.segment.index;
        let newer = self.routes.get(&index).is_none_or(|known| route.epoch > known.epoch);
        if newer {
            self.routes.insert(index, Rc::new(route));
        }
    }

    /// Whether any request is in flight.
    pub(crate) fn is_busy(&self) -> bool {
        !self.runs.is_empty()
    }

    /// The start, the segment and the known primary of each request in flight.
    pub(crate) fn waits(&self) -> impl Iterator<Item = (Micros, u32, Option<ServerId>)> {
        self.runs.values().map(|Run { deadline, part, .. }| {
            let primary = self.route(part.segment).map(|route| route.primary);
            (deadline.saturating_sub(IO_TIMEOUT), part.segment, primary)
        })
    }

    /// The segment of the attempt `id`, unless its request has ended or was sent again.
    pub(crate) fn segment_of(&self, id: u64) -> Option<u32> {
        Some(self.runs.get(&self.tries.get(&id)?.run)?.part.segment)
    }

    /// The number of frames that the present connection to `server` has delivered.
    pub(crate) fn frames_from(&self, server: ServerId) -> u64 {
        self.heard.get(&server).map_or(0, |heard| heard.frames)
    }

    /// The servers in the known route of a segment.
    pub(crate) fn servers_of(&self, index: u32) -> Vec<ServerId> {
        self.route(index).map(|route| route.servers.clone()).unwrap_or_default()
    }

    pub(crate) fn uses(&self, server: ServerId) -> bool {
        self.routes.values().any(|route| route.servers.contains(&server))
    }

    fn route(&self, index: u32) -> Option<Rc<Route>> {
        self.routes.get(&index).cloned()
    }
}

impl Client {
    pub(crate) fn new(exclusive: bool, processes: Vec<Process>) -> Self {
        Self { session: None, attaching: None, exclusive, takes_over_at: 0, processes, numbers: 0 }
    }

    pub(crate) fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// Whether the client has a session that is not fenced.
    pub(crate) fn is_attached(&self) -> bool {
        self.session.as_ref().is_some_and(|session| !session.fenced)
    }
}

impl World {
    pub(crate) fn session(&mut self, client: u32) -> Option<&mut Session> {
        self.clients[client as usize].session.as_mut()
    }

    /// Starts one request of an operation; false if the session's window is full.
    pub(crate) fn start_run(
        &mut self,
        client: u32,
        process: usize,
        part: Part,
        ask: Ask<Payload>,
    ) -> bool {
        self.start_run_until(client, process, part, ask, self.queue.now() + IO_TIMEOUT)
    }

    pub(crate) fn start_run_until(
        &mut self,
        client: u32,
        process: usize,
        part: Part,
        ask: Ask<Payload>,
        deadline: Micros,
    ) -> bool {
        let class = match class(&ask) {
            // Zeroing a clone's inherited data places the segment.
            Class::Zero if self.cloned.enabled => Class::Write,
            class => class,
        };
        let run = self.clients[client as usize].number();
        let Some(session) = self.session(client) else { return false };
        let number = if class.is_numbered() { session.window.open() } else { Some(0) };
        let Some(number) = number else { return false };
        let (retry, action) = Retry::new(class, session.route(part.segment));
        let state = Run { process, part, retry, number, ask, deadline, answer: None };
        session.runs.insert(run, state);
        self.act(client, run, action);
        true
    }

    /// Performs an action chosen by the retry state machine.
    fn act(&mut self, client: u32, run: u64, action: Action) {
        let Some(session) = self.session(client) else { return };
        let Some(state) = session.runs.get(&run) else { return };
        let segment = state.part.segment;
        match action {
            Action::Send { server, epoch } => {
                if self.net.is_up((Site::Client(client), server)) {
                    self.send_try(client, run, server, epoch);
                } else {
                    self.await_link(client, run, server, epoch);
                }
            }
            Action::Wait => self.wait_on(client, run),
            Action::RefreshMap { fresh: true } => {
                let ask = self.ask(client, run, LOOKUP_TIMEOUT);
                self.call(Site::Client(client), Call::Find { client, ask, segment });
            }
            Action::RefreshMap { fresh: false } => {
                let ask = self.ask(client, run, LOOKUP_TIMEOUT);
                self.call(Site::Client(client), Call::List { client, ask, segment });
            }
            Action::Place => {
                let ask = self.ask(client, run, PLACE_TIMEOUT);
                self.call(Site::Client(client), Call::Ensure { client, ask, segment, checks: 0 });
            }
            Action::CheckToken(wanted) => self.check_token(client, run, wanted),
            Action::Pause { ms } => self.queue.put(ms * MS, Event::Paused { client, run }),
            Action::Finish(end) => self.finish_run(client, run, end),
        }
    }

    fn ask(&mut self, client: u32, run: u64, timeout: Micros) -> u64 {
        let ask = self.clients[client as usize].number();
        if let Some(session) = self.session(client) {
            session.asks.insert(ask, run);
        }
        self.queue.put(timeout, Event::AskTimedOut { client, ask });
        ask
    }

    fn check_token(&mut self, client: u32, run: u64, wanted: Token) {
        let Some(session) = self.session(client) else { return };
        if session.fenced {
            self.happened(client, run, RetryEvent::Detached);
        } else if session.token >= wanted {
            self.happened(client, run, RetryEvent::TokenRaised);
        } else {
            let id = session.id;
            let ask = self.ask(client, run, CHECK_TIMEOUT);
            self.call(Site::Client(client), Call::Attachment { client, ask, session: id });
        }
    }

    /// Feeds an event to a request's retry state machine and performs the resulting action.
    pub(crate) fn happened(&mut self, client: u32, run: u64, event: RetryEvent) {
        let jitter = self.random.bits();
        let now = self.queue.now();
        let Some(session) = self.session(client) else { return };
        let Some(state) = session.runs.get_mut(&run) else { return };
        let mut action = state.retry.step(event, jitter);
        if !matches!(action, Action::Finish(_)) && now >= state.deadline {
            action = state.retry.step(RetryEvent::Expired, 0);
        }
        self.act(client, run, action);
    }

    fn await_link(&mut self, client: u32, run: u64, server: ServerId, epoch: Epoch) {
        let Some(session) = self.session(client) else { return };
        let waiting = session.connecting.entry(server).or_default();
        waiting.push((run, epoch));
        if waiting.len() == 1 {
            let id = session.id;
            let way = self.net.delay(Site::Client(client), &mut self.random);
            self.queue.put(2 * way, Event::ClientConnect { client, session: id, server });
        }
    }

    /// Completes a connection attempt and, on success, sends the waiting requests.
    pub(crate) fn client_connects(&mut self, client: u32, id: SessionId, server: ServerId) {
        let block_maps = client >= self.cloned.released_clients;
        let Some(session) = self.session(client).filter(|session| session.id == id) else { return };
        let hello = rpc::HelloClient {
            session: session.id.0,
            volume: VOLUME_ID.0,
            block_maps,
            ..rpc::HelloClient::default()
        };
        match self.client_connect(client, server, &hello) {
            Err(after) => self.queue.put(after, Event::ClientUnconnected { client, server }),
            Ok(()) => {
                let Some(session) = self.session(client) else { return };
                session.heard.insert(server, Heard::default());
                for (run, epoch) in session.connecting.remove(&server).unwrap_or_default() {
                    self.send_try(client, run, server, epoch);
                }
            }
        }
    }

    /// Reports a failed connection attempt to the requests that waited for it.
    pub(crate) fn client_unconnected(&mut self, client: u32, server: ServerId) {
        let Some(session) = self.session(client) else { return };
        for (run, _) in session.connecting.remove(&server).unwrap_or_default() {
            self.happened(client, run, RetryEvent::ConnectionLost { sent: false });
        }
    }

    fn send_try(&mut self, client: u32, run: u64, server: ServerId, epoch: Epoch) {
        let id = self.clients[client as usize].number();
        let fresh_number = self.mutant == Some(Mutant::NumberPerTry);
        let Some(session) = self.session(client) else { return };
        session.tries.retain(|_, before| before.run != run);
        session.tries.insert(id, Try { run, server, late: false, missed: None });
        let Some(state) = session.runs.get_mut(&run) else { return };
        if fresh_number && state.number > 0 && state.retry.tries() > 1 {
            session.window.close(state.number);
            state.number = session.window.open().expect("one was closed");
        }
        let request = Request {
            segment: segment(state.part.segment),
            epoch,
            token: session.token,
            op: OpId { session: session.id, number: state.number },
            lowest_open: session.window.lowest_open(),
            action: state.ask.clone(),
        };
        if self.cloned.enabled {
            self.aim_at_replacement(server, request.segment.index, &request.action);
        }
        self.queue.put(TRY_TIMEOUT, Event::TryTimedOut { client, id });
        self.send((Site::Client(client), server), true, Frame::Request { id, request });
    }

    /// Resumes waiting for an attempt that had timed out.
    fn wait_on(&mut self, client: u32, run: u64) {
        let Some(session) = self.session(client) else { return };
        let found = session.tries.iter_mut().find(|(_, sent)| sent.run == run);
        let Some((&id, sent)) = found else { return };
        sent.late = false;
        match sent.missed.take() {
            Some(end) => {
                session.tries.remove(&id);
                self.try_ended(client, run, end);
            }
            None => self.queue.put(TRY_TIMEOUT, Event::TryTimedOut { client, id }),
        }
    }

    /// Delivers a reply to a client.
    pub(crate) fn client_hears(&mut self, client: u32, server: ServerId, frame: Frame) {
        let Frame::Reply { id, reply } = frame else {
            self.fail(format!("client {client} received a frame other than a reply"));
            return;
        };
        let Some(session) = self.session(client) else { return };
        session.heard.entry(server).or_default().frames += 1;
        match session.tries.get_mut(&id) {
            Some(sent) if sent.late => sent.missed = Some(TryEnd::Reply(reply)),
            Some(&mut Try { run, .. }) => {
                session.tries.remove(&id);
                self.try_ended(client, run, TryEnd::Reply(reply));
            }
            None => {}
        }
    }

    /// Handles an attempt's reply or the loss of its connection.
    fn try_ended(&mut self, client: u32, run: u64, end: TryEnd) {
        let verifies = self.mutant != Some(Mutant::UncheckedSums);
        let Some(session) = self.session(client) else { return };
        let event = match end {
            TryEnd::ConnectionLost => RetryEvent::ConnectionLost { sent: true },
            TryEnd::Reply(Reply::Refused(refusal)) => {
                if let Refusal::WrongEpoch(route) = &refusal {
                    session.learn(route.clone());
                }
                RetryEvent::Refused(refusal)
            }
            TryEnd::Reply(reply) => {
                let Some(state) = session.runs.get_mut(&run) else { return };
                let read = match &state.ask {
                    Ask::Read { extent } | Ask::ReadSnapshot { extent, .. } => Some(*extent),
                    _ => None,
                };
                let event = judge(&reply, read, verifies);
                state.answer = Some(reply);
                event
            }
        };
        self.happened(client, run, event);
    }

    /// Fails the attempts that were in flight on a closed connection.
    pub(crate) fn client_loses(&mut self, client: u32, server: ServerId) {
        let Some(session) = self.session(client) else { return };
        session.heard.remove(&server);
        let there = session.tries.values_mut().filter(|t| t.server == server);
        for sent in there.filter(|t| t.late) {
            sent.missed.get_or_insert(TryEnd::ConnectionLost);
        }
        let heard = |_: &u64, t: &mut Try| t.server == server && !t.late;
        let lost: Vec<_> = session.tries.extract_if(.., heard).collect();
        for (_, Try { run, .. }) in lost {
            self.try_ended(client, run, TryEnd::ConnectionLost);
        }
    }

    /// Handles an attempt's timeout, and closes the connection if it has stayed silent.
    pub(crate) fn try_timed_out(&mut self, client: u32, id: u64) {
        let now = self.queue.now();
        let Some(session) = self.session(client) else { return };
        let Some(sent) = session.tries.get_mut(&id) else { return };
        sent.late = true;
        let (run, server) = (sent.run, sent.server);
        let heard = session.heard.entry(server).or_default();
        let dead = match heard.silent_since {
            Some((frames, since)) if frames == heard.frames => now >= since + TRY_TIMEOUT,
            _ => {
                heard.silent_since = Some((heard.frames, now));
                false
            }
        };
        self.happened(client, run, RetryEvent::TryTimedOut);
        if dead {
            self.break_link((Site::Client(client), server), false);
        }
    }

    /// The metadata cluster did not answer in time.
    pub(crate) fn ask_timed_out(&mut self, client: u32, ask: u64) {
        let Some(session) = self.session(client) else { return };
        if let Some(run) = session.asks.remove(&ask) {
            self.happened(client, run, RetryEvent::MapUnavailable);
        }
    }

    /// Delivers a metadata reply to a client.
    pub(crate) fn answered(&mut self, client: u32, ask: u64, answer: Answer) {
        if let Answer::Attached { request, session, token, records } = answer {
            self.attached(client, &request, session, token, &records);
            return;
        }
        if let Answer::NotAttached { request } = answer {
            self.not_attached(client, &request);
            return;
        }
        let Some(session) = self.session(client) else { return };
        let Some(run) = session.asks.remove(&ask) else { return };
        let event = match answer {
            Answer::Segment(Some(record)) => {
                session.learn(Route::from(record.as_ref()));
                let route = session.route(record.segment.index);
                route.map_or(RetryEvent::MapUnavailable, RetryEvent::Routed)
            }
            Answer::Segment(None) => RetryEvent::Absent,
            Answer::Attachment(None) => {
                session.fenced = true;
                RetryEvent::Detached
            }
            Answer::Attachment(Some(token)) if token > session.token => {
                session.token = token;
                RetryEvent::TokenRaised
            }
            Answer::Attachment(Some(_)) | Answer::Attached { .. } | Answer::NotAttached { .. } => {
                RetryEvent::MapUnavailable
            }
        };
        self.happened(client, run, event);
    }

    /// Delivers a route update from the client's watch.
    pub(crate) fn routed(&mut self, client: u32, route: Route) {
        if let Some(session) = self.session(client) {
            session.learn(route);
        }
    }

    fn finish_run(&mut self, client: u32, run: u64, end: End) {
        let Some(session) = self.session(client) else { return };
        let Some(state) = session.runs.remove(&run) else { return };
        session.tries.retain(|_, sent| sent.run != run);
        if state.number > 0 {
            session.window.close(state.number);
        }
        let done = match (end, state.answer) {
            (End::Answered, Some(reply)) => PartDone::Reply(reply),
            (End::Hole, _) => PartDone::Hole,
            (End::Failed { kind, outcome }, _) => PartDone::Failed(kind, outcome),
            (End::Answered, None) => unreachable!("an answered request has an answer"),
        };
        if matches!(done, PartDone::Failed(Kind::Fenced, _)) {
            session.fenced = true;
        }
        self.tally.tries += u64::from(state.retry.tries());
        let Run { process, part, ask, deadline, .. } = state;
        let done = if self.cloned.enabled {
            self.follow_inheritance(Ended { client, process, part, ask, deadline }, done)
        } else {
            Some(done)
        };
        if let Some(done) = done {
            self.part_done(client, process, part, done);
        }
    }
}
