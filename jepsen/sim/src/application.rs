//! The simulated workload: logical processes that attach the volume and then read, write and
//! compare-and-write registers, one operation at a time.

use std::{rc::Rc, time::Duration};

use tidewater_client::{
    Kind as Why, Open as Options, Outcome,
    simulation::HostedSession,
    split::{Cut, Part, parts},
};
use tidewater_jepsen::history::{Event as Line, Kind, Op, RegisterValue, UNWRITTEN, Value};
use tidewater_proto::{
    entry::Payload,
    peer::{Action as Ask, Reply},
};

use crate::{
    client::{IO_TIMEOUT, PartDone},
    content::SEGMENT_BYTES,
    history::Operation,
    lasting::CANARY,
    meta::{Call, VOLUME},
    net::Site,
    overwrites::OVERWRITER,
    queue::{MS, Micros, SECOND},
    snapshot::{READER, WRITER},
    world::{Event, World},
};

/// Mean time between two operations of a process.
const THINK: Micros = 380 * MS;
/// Polling interval of a process whose client is not attached.
const LOOK_AGAIN: Micros = 100 * MS;

/// An operation in flight.
struct Open {
    operation: Operation,
    left: usize,
    done: usize,
    /// Buffer that collects the parts of a read.
    data: Vec<u8>,
    differs: bool,
    failed: Option<(Why, Outcome)>,
}

/// A logical process, with at most one operation in flight.
pub(crate) struct Process {
    /// Process number in the history. Changes after each operation of unknown outcome.
    number: u64,
    open: Option<Open>,
    /// End of the pause after the latest operation.
    wakes_at: Micros,
    /// Last observed register and value, which the next compare-and-write expects.
    seen: Option<(u64, RegisterValue)>,
    /// Values returned by the latest read. Used to collect the final reads.
    pub(crate) found: Vec<RegisterValue>,
}

impl Process {
    pub(crate) fn new(number: u64) -> Self {
        Self { number, open: None, wakes_at: 0, seen: None, found: Vec::new() }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.open.is_none()
    }
}

impl World {
    /// Starts an idle process's next operation, or attaches its client first.
    pub(crate) fn wake(&mut self, client: u32, process: usize) {
        if !self.working || !self.clients[client as usize].processes[process].is_idle() {
            return;
        }
        if !self.clients[client as usize].is_attached() {
            self.attach(client);
            self.queue.put(LOOK_AGAIN, Event::Wake { client, process });
            return;
        }
        let mut operation = self.draw(client, process);
        if self.cloned.enabled {
            operation = self.widen(operation);
        }
        if self.erasure.enabled {
            operation = self.let_chunks_cool(operation);
        }
        if self.direct.enabled {
            operation = self.favour_reads(operation);
        }
        let mut registers = operation.register..operation.register + operation.span;
        if registers.any(|register| self.overwrites.erases(self.settings.layout.offset(register))) {
            operation.op = Op::Read;
            operation.value = Value::None;
        }
        self.start_operation(client, process, operation);
    }

    /// Draws a random operation on the register window that this process owns.
    fn draw_alone(&mut self, client: u32, process: usize) -> Operation {
        let layout = self.settings.layout;
        let before: usize = self.settings.processes[..client as usize].iter().sum();
        let start = (before + process) as u64 * layout.window();
        let half = layout.window() / 2;
        let first = self.random.within(0..layout.window());
        let span = 1 + self.random.within(0..layout.window() - first);
        let (op, first, span) = match self.random.within(0..100) {
            0..45 => (Op::Read, first, span),
            45..80 => (Op::Write, first, span),
            80..85 => (Op::Zero, first, span),
            85..90 => (Op::Discard, first, span),
            at => (Op::Discard, at % 2 * half, half),
        };
        let value = match op {
            Op::Read => Value::None,
            Op::Write => Value::One(self.history.value()),
            _ => Value::One(UNWRITTEN),
        };
        let session = self.clients[client as usize].session.as_ref().map(|s| s.id().0);
        Operation { op, register: start + first, span, value, session }
    }

    fn draw(&mut self, client: u32, process: usize) -> Operation {
        use crate::content::Layout;
        if self.settings.alone {
            return self.draw_alone(client, process);
        }
        let layout = self.settings.layout;
        let window = self.random.within(0..layout.registers() / layout.window());
        let first = self.random.within(0..layout.window());
        let span = 1 + self.random.within(0..layout.window() - first);
        let register = window * layout.window() + first;
        let session = self.clients[client as usize].session.as_ref().map(|s| s.id().0);
        let seen = self.clients[client as usize].processes[process].seen;
        let (op, value) = match self.random.within(0..100) {
            0..45 => (Op::Read, Value::None),
            45..70 if layout == Layout::Blocks => {
                let (register, from) = seen.unwrap_or((register, UNWRITTEN));
                let value = Value::Many(vec![from, self.history.value()]);
                return Operation { op: Op::Cas, register, span: 1, value, session };
            }
            _ => (Op::Write, Value::One(self.history.value())),
        };
        Operation { op, register, span, value, session }
    }

    /// Starts the final read of the window that begins at `register`.
    pub(crate) fn read_finally(&mut self, client: u32, process: usize, register: u64) {
        let session = self.clients[client as usize].session.as_ref().map(|s| s.id().0);
        let span = self.settings.layout.window();
        let read = Operation { op: Op::Read, register, span, value: Value::None, session };
        self.start_operation(client, process, read);
    }

    fn start_operation(&mut self, client: u32, process: usize, operation: Operation) {
        let now = self.queue.now();
        let layout = self.settings.layout;
        let register = operation.register;
        let span = operation.span;
        let exact = (layout.offset(register), span * layout.bytes());
        let (offset, len) = match operation.op {
            Op::Write | Op::Discard if self.cloned.enabled && !self.snapshots.enabled => {
                self.whole_chunks(register, span).unwrap_or(exact)
            }
            Op::Discard => layout.discarded(register, span),
            // A write of an entire chunk needs no thaw. It would erase a link of the snapshot chain.
            Op::Write if self.erasure.enabled && !self.snapshots.enabled => {
                layout.discarded(register, span)
            }
            _ => exact,
        };
        let clears = matches!(operation.op, Op::Zero | Op::Discard);
        let cut = if clears { Cut::Segments } else { Cut::Chunks };
        let parts: Vec<Part> = parts(offset, len, SEGMENT_BYTES, cut).collect();
        let fill = |value: RegisterValue| {
            let mut data = vec![0; (layout.offset(register) - offset) as usize];
            data.extend(layout.fill(register, span, value));
            data.resize(len as usize, 0);
            data
        };
        let (data, expect) = match &operation.value {
            Value::One(value) => (fill(*value), Vec::new()),
            Value::Many(pair) => (fill(pair[1]), fill(pair[0])),
            Value::None | Value::Text(_) => (vec![0; len as usize], Vec::new()),
        };
        let own = &mut self.clients[client as usize].processes[process];
        self.history.add(now, own.number, Kind::Invoke, &operation, None, None);
        let op = operation.op;
        own.open = Some(Open {
            operation,
            left: parts.len(),
            done: 0,
            data: data.clone(),
            differs: false,
            failed: None,
        });
        for part in parts {
            let extent = part.extent;
            let place = part.at as usize..(part.at + extent.len()) as usize;
            let payload = |bytes: &[u8]| Payload::new(extent, bytes[place.clone()].to_vec().into());
            let ask = match op {
                Op::Write => Ask::Write { extent, data: payload(&data) },
                Op::Cas => Ask::Compare { extent, expect: payload(&expect), data: payload(&data) },
                Op::Zero | Op::Discard => Ask::Zero { extent, discard: op == Op::Discard },
                _ => Ask::Read { extent },
            };
            if !self.start_run(client, process, part, ask) {
                let busy = PartDone::Failed(Why::Busy, Outcome::NotApplied);
                self.part_done(client, process, part, busy);
            }
        }
    }

    /// Records the result of one request, and completes the operation after its last request.
    pub(crate) fn part_done(&mut self, client: u32, process: usize, part: Part, done: PartDone) {
        if process == CANARY {
            return self.canary_done(part, done);
        }
        if process == OVERWRITER {
            return self.overwrite_done(done);
        }
        if [WRITER, READER].contains(&process) {
            return self.link_done(process, done);
        }
        let own = &mut self.clients[client as usize].processes[process];
        let Some(open) = &mut own.open else { return };
        let at = part.at as usize;
        let place = at..at + part.extent.len() as usize;
        let reads = open.operation.op == Op::Read;
        let clears = matches!(open.operation.op, Op::Zero | Op::Discard);
        match done {
            PartDone::Reply(Reply::Data(payload)) if reads => {
                open.data[place].copy_from_slice(&payload.data);
            }
            PartDone::Hole if reads => open.data[place].fill(0),
            PartDone::Reply(Reply::Done(_)) if !reads => open.done += 1,
            // A segment that was never written to.
            PartDone::Hole if clears => open.done += 1,
            PartDone::Reply(Reply::Differs) if open.operation.op == Op::Cas => open.differs = true,
            PartDone::Failed(why, outcome) => {
                let known = open.failed.is_some_and(|(_, known)| known == Outcome::Unknown);
                if !known {
                    open.failed = Some((why, outcome));
                }
            }
            PartDone::Reply(_) | PartDone::Hole => {
                open.failed = Some((Why::Corrupt, Outcome::Unknown));
            }
        }
        open.left -= 1;
        if open.left == 0 {
            self.operation_done(client, process);
        }
    }

    fn operation_done(&mut self, client: u32, process: usize) {
        let now = self.queue.now();
        let layout = self.settings.layout;
        let own = &mut self.clients[client as usize].processes[process];
        let Some(open) = own.open.take() else { return };
        let operation = &open.operation;
        let register = open.operation.register;
        let mut add = |kind, found, error| {
            self.history.add(now, own.number, kind, operation, found, error);
        };
        self.tally.operations += 1;
        let mut lost = false;
        match (open.failed, operation.op) {
            (None, Op::Read) => {
                let values = layout.values(register, &open.data);
                own.seen = Some((register, values[0]));
                own.found.clone_from(&values);
                let found =
                    if values.len() == 1 { Value::One(values[0]) } else { Value::Many(values) };
                add(Kind::Ok, Some(found), None);
            }
            (None, _) if open.differs => {
                own.seen = None;
                add(Kind::Fail, None, Some(Line::DIFFERS.to_owned()));
            }
            (None, _) => {
                if let Value::Many(pair) = &operation.value {
                    own.seen = Some((register, pair[1]));
                }
                self.tally.acknowledged += 1;
                add(Kind::Ok, None, None);
            }
            (Some((why, outcome)), op) => {
                let unknown = op != Op::Read && (outcome == Outcome::Unknown || open.done > 0);
                let kind = if unknown { Kind::Info } else { Kind::Fail };
                add(kind, None, Some(format!("{why:?}")));
                lost = unknown;
                own.seen = None;
                self.tally.failed += 1;
                self.trace.line(now, || format!("{op:?} fails: {why:?}, {outcome:?}"));
            }
        }
        if lost {
            own.number = self.history.process();
        }
        // A rush starts operations during the pause, which then continues.
        if !self.erasure.enabled || own.wakes_at <= now {
            let think = self.direct.burst_think_time(now).unwrap_or(THINK);
            own.wakes_at = now + self.random.until_next(think);
            self.queue.put_at(own.wakes_at, Event::Wake { client, process });
        }
    }

    /// Lets every attach return as if all segments were inactive. Each client must then fence the segments itself, and a
    /// stale read or a late write of its rival makes the history fail to be linearizable.
    pub fn attach_early(&mut self) {
        self.settings.attaches_early = true;
        self.history.omit_attaches();
    }

    /// Starts an attach, unless the client is busy or its takeover is not due yet.
    pub(crate) fn attach(&mut self, client: u32) {
        let now = self.queue.now();
        let own = &self.clients[client as usize];
        let is_busy = own.attaching.is_some() || own.waits().next().is_some();
        if is_busy || now < own.takes_over_at {
            return;
        }
        self.drop_session(client);
        let process = self.history.process();
        self.history.attach(now, process, Kind::Invoke, None, None);
        self.clients[client as usize].attaching = Some(process);
        let options = if self.settings.exclusive {
            Options::exclusive().take_over()
        } else {
            Options::shared()
        };
        let options = options.io_timeout(Duration::from_micros(IO_TIMEOUT));
        self.machines.attach(client, VOLUME, options, self.random.bits());
    }

    /// Records the result of an attach. It fails if it times out, or another client takes over before it is ready.
    pub(crate) fn attach_ended(&mut self, client: u32, session: Option<Rc<HostedSession>>) {
        let now = self.queue.now();
        let own = &mut self.clients[client as usize];
        let process = own.attaching.take().expect("an attach ends once");
        let Some(session) = session else {
            // Two clients that try again at once would keep taking the volume from each other.
            own.takes_over_at = now + self.random.within(SECOND..5 * SECOND);
            return self.history.attach(now, process, Kind::Info, None, None);
        };
        let token = session.token().0 as i64;
        self.history.attach(now, process, Kind::Ok, Some(session.id().0), Some(token));
        if !self.settings.attaches_early {
            self.direct.checker.attached(session.token());
        }
        own.session = Some(session);
        // Earliest time at which this client takes the volume back after being fenced.
        let lasts = self.random.within(10 * SECOND..60 * SECOND);
        if self.settings.exclusive {
            own.takes_over_at = now + lasts;
        }
        self.tally.attached += 1;
    }

    /// Crashes a client. The outcome of its in-flight writes stays unknown.
    pub(crate) fn crash_client(&mut self, client: u32) {
        let now = self.queue.now();
        let own = &mut self.clients[client as usize];
        let Some(session) = own.session.as_ref().map(|session| session.id()) else { return };
        let mut open = Vec::new();
        for process in 0..own.processes.len() {
            let state = &mut own.processes[process];
            state.seen = None;
            if let Some(lost) = state.open.take() {
                let kind = if lost.operation.op == Op::Read { Kind::Fail } else { Kind::Info };
                let error = Some("client ended".to_owned());
                self.history.add(now, state.number, kind, &lost.operation, None, error);
                state.number = self.history.process();
                open.push(process);
            }
        }
        self.drop_session(client);
        for process in open {
            self.queue.put(SECOND, Event::Wake { client, process });
        }
        // An operator usually detaches the dead client, which raises the fencing token.
        if self.random.chance(700) {
            self.call(Site::Meta, Call::Detach { session });
        }
    }
}
