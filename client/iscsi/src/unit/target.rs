//! The sessions of an active target and the order of their commands, as a pure state machine.
//!
//! A command waits until its session has memory for it, its data has arrived, and all earlier overlapping writes have
//! started. Until then it can be dropped. A started write cannot, so whatever must follow it is [deferred](Deferred).
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::{Bytes, BytesMut};

use super::{
    UnitStatus,
    session::{ANSWER_MAX, Arrival, Ending, Phase, Session, SessionId, UNSENT_BYTES_MAX},
    task::{Task, TaskId, Ticket},
};
use crate::{
    scsi::{Change, Disk, Extent, Failure, Operation, Response, Sense, Step, record::Slots},
    transport::{
        Inbox, Link, LoginFailure, Violation, WINDOW,
        pdu::{FINAL, Header, NO_TAG, Pdu, field, opcode},
    },
};

pub(super) const SESSIONS_MAX: usize = 128;
/// How many immediate commands, which bypass the window, and how many deferred responses a session may have.
const EXTRAS_MAX: u32 = WINDOW;

/// I/O whose result must be passed to [`Target::finish`]. Jobs must take their range locks in order.
#[derive(Debug)]
pub(super) enum Job {
    Volume(Operation),
    /// Durably writes a record of the reservations to the state volume.
    Store {
        offset: u64,
        data: Bytes,
    },
}

/// A command that has started.
struct Started {
    ticket: Ticket,
    /// Whether it changes the volume or the reservations.
    is_write: bool,
    /// Whether its own initiator has aborted it, and expects no status.
    is_aborted: bool,
}

/// A response that is sent when the `awaited` commands have finished.
struct Deferred {
    session: SessionId,
    awaited: Vec<TaskId>,
    reply: Reply,
}

enum Reply {
    /// The status GOOD for a command that has changed the reservations.
    Good(TaskId),
    Pdu(Header),
}

pub(super) struct Target {
    name: String,
    disk: Disk,
    slots: Slots,
    sessions: BTreeMap<SessionId, Session>,
    /// The commands that have not started, in the order of their arrival.
    waiting: VecDeque<Task>,
    started: BTreeMap<TaskId, Started>,
    /// The command whose change of the reservations is being stored.
    storing: Option<(TaskId, Change)>,
    deferred: Vec<Deferred>,
    jobs: VecDeque<(TaskId, Job)>,
    last_id: u64,
    now: Duration,
}

impl Target {
    pub(super) fn new(name: String, disk: Disk, slots: Slots) -> Self {
        Self {
            name,
            disk,
            slots,
            sessions: BTreeMap::new(),
            waiting: VecDeque::new(),
            started: BTreeMap::new(),
            storing: None,
            deferred: Vec::new(),
            jobs: VecDeque::new(),
            last_id: 0,
            now: Duration::ZERO,
        }
    }

    fn session(&mut self, id: SessionId) -> &mut Session {
        self.sessions.get_mut(&id).expect("a session outlasts its commands")
    }

    fn select(&self, is_wanted: impl Fn(&Session) -> bool) -> Vec<SessionId> {
        self.sessions.iter().filter(|(_, session)| is_wanted(session)).map(|(&id, _)| id).collect()
    }

    /// The started writes of the sessions that `is_wanted` selects.
    fn writes_of(&self, is_wanted: impl Fn(SessionId, &Session) -> bool) -> Vec<TaskId> {
        let is_selected = |Started { ticket, is_write, .. }: &Started| {
            *is_write && is_wanted(ticket.session, &self.sessions[&ticket.session])
        };
        self.started.iter().filter(|(_, task)| is_selected(task)).map(|(&id, _)| id).collect()
    }

    /// Returns the output of a session, or `None` if its connection must be closed.
    pub(super) fn link(&mut self, id: SessionId) -> Option<&mut Link> {
        self.sessions
            .get_mut(&id)
            .filter(|session| !session.is_closed())
            .map(|session| &mut session.link)
    }

    pub(super) fn take_job(&mut self) -> Option<(TaskId, Job)> {
        self.jobs.pop_front()
    }

    pub(super) fn grow(&mut self, size_bytes: u64) {
        self.disk.grow(size_bytes);
    }

    pub(super) fn status(&self) -> UnitStatus {
        let open = self.sessions.values().filter(|session| session.is_open());
        UnitStatus {
            sessions: open.map(|session| session.status_at(self.now)).collect(),
            reservation: self.disk.holder().map(|nexus| nexus.initiator.to_string()),
        }
    }

    /// Sets the time, and enforces the time limits. It must precede the input, which may have waited during a pause.
    pub(super) fn tick(&mut self, now: Duration) {
        // The times in NOPs have whole milliseconds.
        let now = Duration::from_millis(now.as_millis() as u64);
        self.now = now;
        let is_overdue = |task: &&Task| task.requested_at().is_some_and(|at| now > at + ANSWER_MAX);
        let overdue = self
            .waiting
            .iter()
            .filter(is_overdue)
            .map(|task| (task.ticket.session, Ending::Overdue));
        // A write without memory holds up the overlapping writes of all sessions.
        let is_stuck = |task: &&Task| {
            task.ticket.buffer_bytes.is_none()
                && task.command.changes().is_some()
                && now > task.arrived_at + ANSWER_MAX
                && self.sessions[&task.ticket.session].link.unsent_bytes() > 0
        };
        let stuck = self.waiting.iter().filter(is_stuck);
        let stuck: Vec<_> = stuck.map(|task| (task.ticket.session, Ending::Backlog)).collect();
        let silent = self
            .sessions
            .iter_mut()
            .filter_map(|(&id, session)| Some((id, session.tick(now).err()?)));
        for (id, ending) in overdue.chain(stuck).chain(silent).collect::<Vec<_>>() {
            self.close(id, &ending);
        }
    }

    /// Registers a session. Its login completes when no earlier session of the initiator can deliver a stale write.
    pub(super) fn join(&mut self, arrival: Arrival) -> SessionId {
        let mut new = Session::new(arrival, self.now);
        for id in self.select(|old| old.nexus == new.nexus) {
            self.close(id, &Ending::Replaced);
        }
        self.advance();
        if self.sessions.len() >= SESSIONS_MAX {
            if let Phase::Joining(completion) = std::mem::replace(&mut new.phase, Phase::Leaving) {
                completion.refuse(LoginFailure::Full, &mut new.link);
            }
            self.log_ending(&new, &Ending::Full);
        } else {
            // Some initiators choose a new ISID when they reconnect.
            let is_sibling =
                |old: &&mut Session| !old.is_closed() && old.nexus.initiator == new.nexus.initiator;
            for old in self.sessions.values_mut().filter(is_sibling) {
                old.is_multipath = true;
                new.is_multipath = true;
                if old.is_open() {
                    old.start_probe(self.now);
                }
            }
        }
        self.last_id += 1;
        self.sessions.insert(SessionId(self.last_id), new);
        SessionId(self.last_id)
    }

    fn log_ending(&self, session: &Session, reason: &Ending) {
        let initiator = &*session.nexus.initiator;
        tracing::info!(target = self.name, initiator, address = %session.status.address, %reason, "iSCSI session ended");
    }

    /// Ends a session, with the commands that have not started. Its connection still sends the remaining responses.
    fn leave(&mut self, id: SessionId, reason: &Ending) {
        let session = &self.sessions[&id];
        if matches!(session.phase, Phase::Leaving | Phase::Closed) {
            return;
        }
        if session.is_open() {
            self.disk.disconnect(&session.nexus);
        }
        self.log_ending(session, reason);
        self.session(id).phase = Phase::Leaving;
        self.drop_waiting(None, |ticket| ticket.session == id);
    }

    /// Ends a session, and sends nothing more.
    pub(super) fn close(&mut self, id: SessionId, reason: &Ending) {
        if self.sessions.contains_key(&id) {
            self.leave(id, reason);
            let session = self.session(id);
            session.phase = Phase::Closed;
            session.link.discard();
        }
    }

    /// Closes the sessions of `initiator`, or all sessions, and returns their started writes.
    pub(super) fn close_all(&mut self, initiator: Option<&str>, reason: &Ending) -> Vec<TaskId> {
        let is_affected =
            |session: &Session| initiator.is_none_or(|name| *name == *session.nexus.initiator);
        for id in self.select(is_affected) {
            self.close(id, reason);
        }
        self.writes_of(|_, session| is_affected(session))
    }

    pub(super) fn has_finished(&self, tasks: &[TaskId]) -> bool {
        !tasks.iter().any(|task| self.started.contains_key(task))
    }

    /// Drops the selected commands that have not started, and returns whether there were any. Except in the session `quiet`,
    /// they end with the status TASK ABORTED.
    fn drop_waiting(
        &mut self,
        quiet: Option<SessionId>,
        is_affected: impl Fn(&Ticket) -> bool,
    ) -> bool {
        let before = self.waiting.len();
        self.waiting.retain(|Task { ticket, .. }| {
            let Some(session) =
                self.sessions.get_mut(&ticket.session).filter(|_| is_affected(ticket))
            else {
                return true;
            };
            let has_status = session.is_open() && quiet != Some(ticket.session);
            session.finish(ticket, has_status.then_some(Err(Failure::Aborted)));
            false
        });
        self.waiting.len() < before
    }

    /// Handles the input that has just arrived in a session's `inbox`.
    pub(super) fn receive(&mut self, id: SessionId, inbox: &mut Inbox) {
        while self.link(id).is_some() {
            self.session(id).heard_at = self.now;
            let handled = match inbox.next(|header| self.buffer_for(id, header)) {
                Ok(None) => return,
                Ok(Some(pdu)) => self.handle(id, pdu),
                Err(violation) => Err(violation),
            };
            if let Err(violation) = handled {
                self.close(id, &violation.into());
            } else if self.session(id).link.unsent_bytes() > UNSENT_BYTES_MAX {
                self.close(id, &Ending::Backlog);
            }
        }
    }

    /// Lets the data of a write arrive in one buffer, if the session has room for all of it.
    fn buffer_for(&mut self, id: SessionId, header: &Header) -> BytesMut {
        match header.opcode() {
            opcode::COMMAND if header.data_bytes() > 0 => {
                let bytes = header.get(field::EXPECTED_LENGTH) as usize;
                let is_exact = self
                    .disk
                    .decode(0, header.cdb(), bytes as u64)
                    .is_ok_and(|command| command.data_out_bytes() == bytes as u64);
                let fits = is_exact && self.session(id).has_room_for(bytes);
                BytesMut::with_capacity(if fits { bytes } else { 0 })
            }
            opcode::DATA_OUT => {
                let task = self.waiting.iter_mut().find(|task| task.awaits(id, header));
                task.map(Task::spare_buffer).unwrap_or_default()
            }
            _ => BytesMut::new(),
        }
    }

    fn handle(&mut self, id: SessionId, pdu: Pdu) -> Result<(), Violation> {
        let header = pdu.header;
        let session = self.sessions.get_mut(&id).expect("the session has a link");
        match (&session.phase, header.opcode()) {
            (Phase::Joining(_), _) => {
                return Err(Violation("a request before its login had completed"));
            }
            (Phase::Leaving | Phase::Closed, _) => {}
            (_, opcode::DATA_OUT) => self.receive_data(id, pdu)?,
            (_, opcode::LOGIN) => return Err(Violation("a second login")),
            (_, code) if code > opcode::LOGOUT => session.link.reject(&header),
            _ if !session.link.accept(&header)? => {}
            (_, opcode::NOP_OUT) => session.receive_nop(pdu, self.now),
            (_, opcode::TEXT) => session.answer_text(&pdu, &self.name)?,
            (_, opcode::COMMAND) => self.receive_command(id, pdu)?,
            (_, opcode::MANAGEMENT) => self.manage(id, &header)?,
            _ => self.log_out(id, &header),
        }
        Ok(())
    }

    fn receive_command(
        &mut self,
        id: SessionId,
        Pdu { header, data }: Pdu,
    ) -> Result<(), Violation> {
        let ticket = Ticket::new(id, &header);
        let decoded =
            self.disk.decode(header.address(), header.cdb(), ticket.offered_bytes() as u64);
        let session = self.session(id);
        let immediate_bytes_max = if session.parameters.has_immediate_data {
            session.parameters.first_burst_bytes
        } else {
            0
        };
        if data.len() > immediate_bytes_max.min(ticket.offered_bytes()) {
            return Err(Violation("too much data with a command"));
        }
        if header.is_immediate() && session.link.tasks >= EXTRAS_MAX {
            return Err(Violation("too many immediate commands"));
        }
        session.link.tasks += 1;
        session.status.commands += 1;
        match decoded {
            Err(sense) => session.finish(&ticket, Some(Err(sense.into()))),
            Ok(command) if ticket.has_wrong_direction(&command) => {
                session.finish(&ticket, Some(Err(Sense::INVALID_TRANSFER.into())));
            }
            Ok(command) => {
                self.last_id += 1;
                self.waiting.push_back(Task::new(
                    TaskId(self.last_id),
                    ticket,
                    command,
                    data,
                    self.now,
                ));
                self.dispatch();
            }
        }
        Ok(())
    }

    fn receive_data(&mut self, id: SessionId, pdu: Pdu) -> Result<(), Violation> {
        if pdu.header.get(field::TRANSFER_TAG) == NO_TAG {
            return Err(Violation("unsolicited data"));
        }
        // The data of an aborted command may still be under way.
        let Some(index) = self.waiting.iter().position(|task| task.awaits(id, &pdu.header)) else {
            return Ok(());
        };
        let task = &mut self.waiting[index];
        if task.receive(pdu)? {
            let session = self.sessions.get_mut(&id).expect("the session has a task");
            if task.is_misnumbered {
                session.finish(&task.ticket, Some(Err(Sense::DATA_LOST_IN_TRANSIT.into())));
                self.waiting.remove(index);
            } else {
                task.solicit(&mut session.link, &session.parameters, self.now);
            }
            self.dispatch();
        }
        Ok(())
    }

    /// Admits and starts the waiting commands whose turn has come.
    fn dispatch(&mut self) {
        for session in self.sessions.values_mut() {
            session.is_blocked = false;
        }
        // A write must not overtake an earlier one, which may be an abandoned copy of an older write to the same blocks.
        let mut earlier_writes: Vec<Extent> = Vec::new();
        let mut index = 0;
        while let Some(task) = self.waiting.get_mut(index) {
            let session =
                self.sessions.get_mut(&task.ticket.session).expect("the session has a task");
            if task.ticket.buffer_bytes.is_none() {
                session.admit(task, self.now);
            }
            let changes = task.command.changes();
            let must_follow =
                |own: Extent| earlier_writes.iter().any(|earlier| earlier.overlaps(own));
            let is_held = self.storing.is_some() || session.may_be_stale(task.arrived_at);
            if task.is_ready() && !is_held && !changes.is_some_and(must_follow) {
                let task = self.waiting.remove(index).expect("the index is valid");
                self.start(task);
            } else {
                earlier_writes.extend(changes);
                index += 1;
            }
        }
    }

    fn start(&mut self, task: Task) {
        let id = task.id;
        let (ticket, command, data) = task.into_parts();
        let session = self.sessions.get_mut(&ticket.session).expect("the session has a task");
        let step = match self.disk.start(&session.nexus, command, data) {
            Ok(Step::Done(data)) => return session.finish(&ticket, Some(Ok(data))),
            Err(failure) => return session.finish(&ticket, Some(Err(failure))),
            Ok(step) => step,
        };
        let mut started = Started { ticket, is_write: true, is_aborted: false };
        match step {
            Step::Run(operation) => {
                match &operation {
                    Operation::Read(extent) => session.status.read_bytes += extent.len,
                    Operation::Write { data, .. } => {
                        session.status.written_bytes += data.len() as u64;
                    }
                    _ => {}
                }
                started.is_write = command.changes().is_some();
                self.jobs.push_back((id, Job::Volume(operation)));
            }
            Step::Store(change) => {
                let (offset, data) = self.slots.encode(&change.next);
                self.jobs.push_back((id, Job::Store { offset, data }));
                self.storing = Some((id, change));
            }
            Step::Reserved | Step::Done(_) => {
                self.confirm_reservation(started.ticket.session, id, &[]);
            }
        }
        self.started.insert(id, started);
    }

    /// Answers the command `id` when the sessions that may no longer write, and the `aborted` ones, have finished their writes.
    fn confirm_reservation(&mut self, session: SessionId, id: TaskId, aborted: &[SessionId]) {
        let mut awaited = self.writes_of(|other, Session { nexus, .. }| {
            aborted.contains(&other) || !self.disk.allows_write(nexus)
        });
        awaited.retain(|&task| task != id);
        self.deferred.push(Deferred { session, awaited, reply: Reply::Good(id) });
    }

    /// Takes the result of a job. Call [`Self::advance`] after a batch of results.
    pub(super) fn finish(&mut self, id: TaskId, response: Response) {
        match self.storing.take_if(|(storing, _)| *storing == id) {
            Some((_, change)) if response.is_ok() => {
                let aborted = self.select(|session| change.aborted.contains(&session.nexus));
                self.slots.advance();
                self.disk.commit(change);
                self.drop_waiting(None, |ticket| aborted.contains(&ticket.session));
                self.confirm_reservation(self.started[&id].ticket.session, id, &aborted);
            }
            _ => self.respond(id, response),
        }
    }

    fn respond(&mut self, id: TaskId, response: Response) {
        let Started { ticket, is_aborted, .. } =
            self.started.remove(&id).expect("a command finishes once");
        self.session(ticket.session).finish(&ticket, (!is_aborted).then_some(response));
    }

    /// Does everything that finished commands, sent bytes and ended sessions have made possible.
    pub(super) fn advance(&mut self) {
        self.dispatch();
        while let Some(index) =
            self.deferred.iter().position(|deferred| self.has_finished(&deferred.awaited))
        {
            let Deferred { session, reply, .. } = self.deferred.remove(index);
            match reply {
                Reply::Good(id) => self.respond(id, Ok(Bytes::new())),
                Reply::Pdu(header) => {
                    if let Some(link) = self.link(session) {
                        link.send_status(header, Bytes::new());
                    }
                }
            }
            self.dispatch();
        }
        for id in self.select(|session| !session.is_open()) {
            let session = &self.sessions[&id];
            let has_deferred = self.deferred.iter().any(|deferred| deferred.session == id);
            match session.phase {
                Phase::Joining(_) if self.is_settled(&session.nexus.initiator) => self.open(id),
                Phase::Leaving if !has_deferred && session.link.unsent_bytes() == 0 => {
                    self.session(id).phase = Phase::Closed;
                }
                _ => {}
            }
            // A session counts against the limit until its commands have finished, so reconnecting cannot accumulate work.
            if self.sessions[&id].is_closed() && self.sessions[&id].link.tasks == 0 {
                self.sessions.remove(&id);
                self.deferred.retain(|deferred| deferred.session != id);
            }
        }
    }

    /// Whether no write is running in a session that `initiator` has ended, or may have abandoned.
    fn is_settled(&self, initiator: &str) -> bool {
        let is_doubtful = |session: &Session| !session.is_open() || session.is_probed();
        self.writes_of(|_, session| *session.nexus.initiator == *initiator && is_doubtful(session))
            .is_empty()
    }

    fn open(&mut self, id: SessionId) {
        let session = self.sessions.get_mut(&id).expect("the session is joining");
        session.open(id, self.now);
        self.disk.connect(&session.nexus);
        let initiator = &*session.nexus.initiator;
        tracing::info!(target = self.name, initiator, address = %session.status.address, "iSCSI session began");
    }

    fn log_out(&mut self, id: SessionId, request: &Header) {
        const FOR_RECOVERY: u8 = 2;
        const RECOVERY_UNSUPPORTED: u8 = 2;
        let reply = Header::new(opcode::LOGOUT_RESPONSE, FINAL, request.tag());
        if request.flags() & !FINAL == FOR_RECOVERY {
            return self
                .session(id)
                .link
                .send_status(reply.with_response(RECOVERY_UNSUPPORTED), Bytes::new());
        }
        self.leave(id, &Ending::Logout);
        self.abort(id, |ticket| ticket.session == id);
        let awaited = self.writes_of(|other, _| other == id);
        self.deferred.push(Deferred { session: id, awaited, reply: Reply::Pdu(reply) });
    }

    /// Aborts the selected commands for `sender`. Returns the writes among them that have started, or `None` if nothing matches.
    fn abort(
        &mut self,
        sender: SessionId,
        is_affected: impl Fn(&Ticket) -> bool,
    ) -> Option<Vec<TaskId>> {
        let mut writes = self.drop_waiting(Some(sender), &is_affected).then(Vec::new);
        for (&id, task) in self.started.iter_mut().filter(|(_, task)| is_affected(&task.ticket)) {
            // Other initiators get the true result.
            task.is_aborted |= task.ticket.session == sender;
            writes.get_or_insert_default().extend(task.is_write.then_some(id));
        }
        writes
    }

    /// Handles a task management request.
    fn manage(&mut self, id: SessionId, request: &Header) -> Result<(), Violation> {
        const ABORT_TASK: u8 = 1;
        const ABORT_TASK_SET: u8 = 2;
        const CLEAR_TASK_SET: u8 = 4;
        const UNIT_RESET: u8 = 5;
        const WARM_RESET: u8 = 6;
        const COLD_RESET: u8 = 7;
        const COMPLETE: u8 = 0;
        const NO_SUCH_TASK: u8 = 1;
        const NO_SUCH_UNIT: u8 = 2;
        const UNSUPPORTED: u8 = 5;
        if self.deferred.iter().filter(|deferred| deferred.session == id).count()
            > EXTRAS_MAX as usize
        {
            return Err(Violation("too many task management requests"));
        }
        let function = request.flags() & !FINAL;
        let (code, awaited) = match function {
            ABORT_TASK..=UNIT_RESET if request.address() != 0 => (NO_SUCH_UNIT, None),
            ABORT_TASK => {
                let tag = request.get(field::REFERENCED_TAG);
                let number = request.get(field::REFERENCED_CMD_SN);
                let writes = self.abort(id, |ticket| ticket.session == id && ticket.tag == tag);
                let exists = writes.is_some()
                    || self.session(id).link.cancel_overtaken(request, |other| other == number);
                (if exists { COMPLETE } else { NO_SUCH_TASK }, writes)
            }
            ABORT_TASK_SET | CLEAR_TASK_SET | UNIT_RESET | WARM_RESET | COLD_RESET => {
                self.session(id).link.cancel_overtaken(request, |_| true);
                if function >= UNIT_RESET {
                    self.disk.reset();
                }
                (
                    COMPLETE,
                    self.abort(id, |ticket| function != ABORT_TASK_SET || ticket.session == id),
                )
            }
            _ => (UNSUPPORTED, None),
        };
        if function == COLD_RESET {
            for other in self.select(Session::is_open) {
                self.leave(other, &Ending::Reset);
            }
        }
        let reply =
            Header::new(opcode::MANAGEMENT_RESPONSE, FINAL, request.tag()).with_response(code);
        self.deferred.push(Deferred {
            session: id,
            awaited: awaited.unwrap_or_default(),
            reply: Reply::Pdu(reply),
        });
        Ok(())
    }
}
