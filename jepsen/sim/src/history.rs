//! Records client operations in the format that the checkers read.

use tidewater_jepsen::history::{Event, Kind, Op, Process, RegisterValue, Stage, Value};

use crate::queue::Micros;

/// An operation of an application on registers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Operation {
    pub(crate) op: Op,
    pub(crate) register: u64,
    pub(crate) span: u64,
    /// The argument: none for a read, one value for a write, two for a compare-and-write.
    pub(crate) value: Value,
    pub(crate) session: Option<u64>,
}

/// The events of one round.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) events: Vec<Event>,
    exclusive: bool,
    processes: u64,
    values: RegisterValue,
}

impl History {
    /// Creates an empty history. `exclusive` is the clients' attachment mode.
    pub(crate) fn new(exclusive: bool) -> Self {
        Self { exclusive, ..Self::default() }
    }

    /// Stops recording attaches, so that the checkers do not take their return for a fence of the whole volume.
    pub(crate) fn omit_attaches(&mut self) {
        self.exclusive = false;
    }

    /// Records an attach event. Shared attachments fence no other client, so they are not recorded.
    pub(crate) fn attach(
        &mut self,
        now: Micros,
        process: u64,
        kind: Kind,
        session: Option<u64>,
        token: Option<i64>,
    ) {
        if self.exclusive {
            let value = token.map_or(Value::None, Value::One);
            let attach = Operation { op: Op::Attach, register: 0, span: 1, value, session };
            self.add(now, process, kind, &attach, None, None);
        }
    }

    /// Allocates an unused process number.
    pub(crate) fn process(&mut self) -> u64 {
        self.processes += 1;
        self.processes
    }

    /// Allocates a unique value to write.
    pub(crate) fn value(&mut self) -> RegisterValue {
        self.values += 1;
        self.values
    }

    pub(crate) fn add(
        &mut self,
        now: Micros,
        process: u64,
        kind: Kind,
        operation: &Operation,
        found: Option<Value>,
        error: Option<String>,
    ) {
        let Operation { op, register, span, value, session } = operation;
        self.events.push(Event {
            time: now * 1_000,
            process: Process::Client(process),
            kind,
            op: *op,
            block: (*op != Op::Attach).then_some(*register),
            span: *span as u32,
            value: found.unwrap_or_else(|| value.clone()),
            session: *session,
            error,
        });
    }

    pub(crate) fn stage(&mut self, now: Micros, stage: Stage) {
        self.events.push(Event::nemesis(now * 1_000, Op::Stage, stage.name()));
    }

    pub(crate) fn fault(&mut self, now: Micros, what: &str) {
        self.events.push(Event::nemesis(now * 1_000, Op::Fault, what));
    }

    /// Starts a new round, seeding the history with the current attachments and register values.
    pub(crate) fn begin(
        &mut self,
        now: Micros,
        registers: &[RegisterValue],
        attached: &[(u64, i64)],
    ) {
        self.events.clear();
        for &(session, token) in attached {
            let process = self.process();
            self.attach(now, process, Kind::Invoke, None, None);
            self.attach(now, process, Kind::Ok, Some(session), Some(token));
        }
        for (register, &value) in (0..).zip(registers).filter(|(_, value)| **value != 0) {
            let process = self.process();
            let write = Operation {
                op: Op::Write,
                register,
                span: 1,
                value: Value::One(value),
                session: None,
            };
            self.add(now, process, Kind::Invoke, &write, None, None);
            self.add(now, process, Kind::Ok, &write, None, None);
        }
    }
}
